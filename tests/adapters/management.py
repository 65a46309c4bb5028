"""An HTTPS server for mocks of management APIs, and a base class for testing the adapters that poll them."""

import contextlib
import os
import ssl
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar

import attrs
from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial import unittest

from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.security.certified import directory
from txvbcast.adapters import BUILT_IN, smbios
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.watcher.platforms import management_adapters

UUID = "00112233-4455-6677-8899-aabbccddeeff"
SWAPPED_UUID = "33221100-5544-7766-8899-aabbccddeeff"
OTHER_UUID = "99999999-4455-6677-8899-aabbccddeeff"


@attrs.frozen
class Reply:
    body: str = ""
    status: int = 200
    headers: dict[str, str] = attrs.field(factory=dict)
    repeats: int = 1


#: A function from a request's path, headers and body to its reply.
Responder = Callable[[str, Any, str], Reply]


class _Handler(BaseHTTPRequestHandler):
    server: HttpsServer

    def handle(self) -> None:
        with contextlib.suppress(OSError):  # the client may reject the certificate or hang up
            super().handle()

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        self.server.paths.append(self.path)
        reply = self.server.respond(self.path, self.headers, body)
        content = reply.body.encode()
        self.send_response(reply.status)
        for name, value in {"Content-Length": str(len(content) * reply.repeats), **reply.headers}.items():
            self.send_header(name, value)
        self.end_headers()
        for _ in range(reply.repeats):
            self.wfile.write(content)
            self.server.bodies_sent += 1

    do_POST = do_GET

    def log_message(self, *_: Any) -> None:
        pass


class HttpsServer(ThreadingHTTPServer):
    """A loopback server that runs in threads until the end of a test.

    :ivar paths: the requested paths, in order.
    """

    def __init__(
        self, test: unittest.TestCase, certs: CertDirectory, respond: Responder, host: str = "127.0.0.1"
    ) -> None:
        super().__init__((host, 0), _Handler)
        self.respond = respond
        self.paths: list[str] = []
        self.bodies_sent = 0
        self.url = f"https://{host}:{self.server_port}"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certs.files("node1").certificate, certs.files("node1").key)
        self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)


class ManagementCase(unittest.TestCase):
    """A test of one adapter, on a machine whose SMBIOS UUID is :data:`UUID`."""

    plugin: ClassVar[str]
    secret_option: ClassVar[str] = "token_file"
    timeout = 300

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.certs = directory(self.folder / "certs", "0123456789abcdef0123456789abcdef")
        self.secret_file, self.uuid_file = self.folder / "secret", self.folder / "product_uuid"
        self.uuid_file.write_text(f"{UUID.upper()}\n")
        self.patch(smbios, "SYS_PATH", self.folder / "sys" / "product_uuid")
        self.patch(os, "environ", {**os.environ, "RUNTIME_DIRECTORY": str(self.folder)})
        self.addCleanup(self._disconnected)
        self.options: dict[str, object] = {
            self.secret_option: str(self.secret_file),
            "ca_file": str(self.certs.ca),
            "interval": "20ms",
            "timeout": "100s",
        }

    def make(self, **options: object) -> Any:
        return BUILT_IN[self.plugin].make({**self.options, **options}, adapter_context(reactor))

    def start(self, **options: object) -> RecordingSink:
        """Start an adapter, which becomes the subject of the other methods."""
        return self._start(self.make(**options))

    def watch(self, vm: str) -> RecordingSink:
        """Like :meth:`start`, but with the adapter that a watcher runs."""
        return self._start(management_adapters(self.plugin, self.options, [vm], reactor).by_guest[vm])

    def _start(self, adapter: Any) -> RecordingSink:
        self.adapter, self.sink = adapter, RecordingSink()
        self.addCleanup(self.adapter.stop)
        self.adapter.start(self.sink)
        return self.sink

    async def _disconnected(self) -> None:
        while any("Client" in repr(each) for each in [*reactor.getReaders(), *reactor.getWriters()]):
            await deferLater(reactor, 0.01)
        await deferLater(reactor, 0)

    async def polled(self) -> None:
        """Wait until a poll that starts after this call has succeeded and been reported."""
        await self.sink.until_called("connected", len(self.sink.of("connected")) + 2)
        await deferLater(reactor, 0)

    async def problem(self) -> str:
        """Wait for the next failure, and return its description."""
        await self.sink.until_called("lost", len(self.sink.of("lost")) + 1)
        await deferLater(reactor, 0)
        return str(self.sink.of("lost")[-1][0])

    async def absences(self) -> list[str]:
        """Return the kinds of the VM changes that are in progress after the next poll."""
        await self.polled()
        kinds = {source_id: kind for kind, _, source_id, *_ in self.sink.of("begin")}
        return [kinds[source_id] for source_id in self.sink.in_progress()]
