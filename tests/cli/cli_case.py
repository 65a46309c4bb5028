"""Run ``vbcast`` against a fake node behind a real HTTP server."""

import io
import json
import os
import sys
from typing import Any
from unittest import mock

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessDone, ProcessTerminated
from twisted.internet.protocol import Factory, ProcessProtocol, Protocol
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests import ROOT
from tests.api.fake_node import FakeNode
from tests.patience import WAIT_S
from tests.polling import until
from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits
from txvbcast.cli import main as cli
from txvbcast.wire.messages import LEVEL


class Child(ProcessProtocol):
    """A ``vbcast`` child process, with its captured output and a Deferred for its exit code."""

    def __init__(self) -> None:
        self.out = b""
        self.err = b""
        self.done: Deferred[int] = Deferred()

    def outReceived(self, data: bytes) -> None:
        self.out += data

    def errReceived(self, data: bytes) -> None:
        self.err += data

    def processEnded(self, reason: Failure) -> None:
        value = reason.value
        assert isinstance(value, ProcessDone | ProcessTerminated)
        self.done.callback(-value.signal if value.signal else value.exitCode)


class Canned(Protocol):
    """A server that sends a fixed response, if any, and then closes the connection if ``closes`` is set."""

    answer: bytes | None = None
    closes = True

    def dataReceived(self, data: bytes) -> None:
        answer, self.answer = self.answer, None
        if answer is not None:
            self.transport.write(answer)
            if self.closes:
                # Half-close only: otherwise the rest of the request would reset the connection before the client reads
                # the response.
                self.transport.loseWriteConnection()
        elif self.closes:
            self.transport.loseConnection()


class CliCase(unittest.TestCase):
    """A test case with a fake node, and helpers that run ``vbcast`` in a thread or as a process."""

    timeout = 30

    def setUp(self) -> None:
        self.node = FakeNode()
        limits = HttpLimits(payload_bytes_max=4096)
        self.keys_service = self.node.service(reactor)
        http = HttpApi(self.node, 1, reactor, self.keys_service, limits=limits)
        self.url = f"http://127.0.0.1:{self.listen(http.site)}"
        self.addCleanup(http.close)
        self.patience = self.patch(http_client, "GRACE_S", WAIT_S)  # wait for each response even on a slow machine

    def listen(self, factory: Any) -> int:
        port = reactor.listenTCP(0, factory, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        number: int = port.getHost().port
        return number

    def canned(self, answer: bytes | None, closes: bool = True) -> str:
        transports = []

        async def disconnect() -> None:
            for transport in transports:
                transport.abortConnection()
            await until(lambda: all(transport.disconnected for transport in transports))

        self.addCleanup(disconnect)
        made = {"connectionMade": lambda protocol: transports.append(protocol.transport)}
        kind = type("Canned", (Canned,), {"answer": answer, "closes": closes, **made})
        return f"http://127.0.0.1:{self.listen(Factory.forProtocol(kind))}"

    def answering(self, document: str, status: str = "200 OK") -> str:
        head = f"HTTP/1.1 {status}\r\nContent-Length: {len(document)}\r\n\r\n"
        return self.canned((head + document).encode())

    async def run_here(self, *words: str, stdin: bytes = b"", node: str | None = None) -> tuple[int, bytes, str]:
        """Run ``vbcast`` in a thread, and return its exit code, stdout and stderr."""
        out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
        environment = {"VBCAST_NODE": node or self.url}
        with (
            mock.patch.multiple(sys, stdout=out, stderr=err, stdin=io.TextIOWrapper(io.BytesIO(stdin))),
            mock.patch.dict(os.environ, environment),
        ):
            code = await deferToThread(cli.main, words)
            out.flush()
            err.flush()
        return code, out.buffer.getvalue(), err.buffer.getvalue().decode()

    async def text(self, *words: str, **options: Any) -> str:
        """Run a command, assert that it succeeds, and return its output."""
        code, out, err = await self.run_here(*words, **options)
        self.assertEqual((code, err), (0, ""), words)
        return out.decode()

    async def to_json(self, *words: str, code: int = 0, **options: Any) -> Any:
        """Run a command with ``--json``, assert that it prints exactly one JSON object, and return that object."""
        got, out, err = await self.run_here("--json", *words, **options)
        self.assertEqual((got, bool(err)), (code, code != 0), (words, out, err))
        self.assertEqual(out.count(b"\n"), 1)
        document = json.loads(out)
        self.assertIsInstance(document, dict)
        return document

    async def fails(self, code: int, *words: str, says: str = "", **options: Any) -> str:
        """Assert that a command fails with ``code`` and the message ``says``, also in JSON. Return its stderr."""
        got, out, err = await self.run_here(*words, **options)
        self.assertEqual((got, out), (code, b""), (words, err))
        self.assertIn(says, err)
        self.assertNotIn("Traceback", err)
        if code != ExitCode.USAGE:
            document = await self.to_json(*words, code=code, **options)
            self.assertIn(says, document["detail"])
            self.assertTrue(document["type"].startswith("urn:txvbcast:error:"))
        return err

    def start(self, *words: str, **environment: str) -> Child:
        """Start ``vbcast`` as a process, with a minimal environment plus the given variables."""
        child = Child()
        known = {"VBCAST_NODE": self.url, "PYTHONPATH": str(ROOT), **environment}
        command = [sys.executable, "-m", "txvbcast.cli.main", *words]
        process = reactor.spawnProcess(child, sys.executable, command, known, str(ROOT))

        def stop() -> None:
            if not child.done.called:
                process.signalProcess("KILL")

        self.addCleanup(stop)
        return child


class StoreCase(CliCase):
    """A test case whose node has the latest feature level, and lists its store in its status."""

    def setUp(self) -> None:
        super().setUp()
        self.node.kv.on_level(LEVEL, 1)
        status = self.node.status
        self.patch(self.node, "status", lambda *given, **named: {**status(), "kv_stores": [self.node.kv.to_json()]})
