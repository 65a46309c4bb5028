"""Clients that keep a connection and a stream open on one port, to show when a credential's access ends."""

import base64
import contextlib
import http.client
import json
import ssl
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs
import grpc

from txvbcast.api.etcd.proto.messages import PutRequest, WatchCreateRequest, WatchRequest, WatchResponse
from txvbcast.client import Credentials, Unreachable, blocking
from txvbcast.config import ListenConfig
from txvbcast.errors import Forbidden, SubmissionError
from txvbcast.security.credentials import CredentialFiles

WAIT_S: Final = 30.0
KEY: Final = "withdrawal"
_KEY_B64: Final = base64.b64encode(KEY.encode()).decode()


@attrs.frozen
class Secret:
    """A credential. ``files`` always names the CA; its certificate is presented unless there is a token or password."""

    files: CredentialFiles
    token: str = ""
    login: str = ""  # NAME:PASSWORD

    @property
    def headers(self) -> dict[str, str]:
        if self.login:
            return {"Authorization": f"Basic {base64.b64encode(self.login.encode()).decode()}"}
        return {"Authorization": f"Bearer {self.token}"} if self.token else {}

    def connect(self, address: Any) -> http.client.HTTPSConnection:
        """Return an HTTP connection that never reconnects."""
        context = ssl.create_default_context(cafile=self.files.ca)
        context.check_hostname = False
        if not self.headers:
            context.load_cert_chain(self.files.certificate, self.files.key)
        connection = http.client.HTTPSConnection(address.host, address.port, timeout=WAIT_S, context=context)
        connection.connect()
        connection.auto_open = 0
        return connection

    def ask(self, listen: ListenConfig, method: str, path: str) -> tuple[int, bytes]:
        """Send a request to the HTTP port on a new connection. Return the status and the body."""
        with contextlib.closing(self.connect(listen.http)) as connection:
            connection.request(method, path, headers=self.headers)
            response = connection.getresponse()
            return response.status, response.read()

    def log_in(self, listen: ListenConfig) -> Secret:
        """Exchange a password for a session."""
        status, body = self.ask(listen, "POST", "/page/session")
        assert status == 200, body
        return Secret(self.files, json.loads(body)["token"])


class OpenAccess(contextlib.ExitStack):
    """A client of one port. Creating it connects, and opens a stream if the node allows that."""

    def __init__(self, listen: ListenConfig, secret: Secret) -> None:
        super().__init__()

    def is_served(self) -> bool:
        """Return whether the node serves a request on the connection that was opened at the start."""
        raise NotImplementedError

    def stream_ends(self) -> bool:
        """Return whether the node ends the stream within :data:`WAIT_S`."""
        raise NotImplementedError


class Http(OpenAccess):
    port, watch, put = "http", ("GET", f"/v1/kv?watch=1&key={KEY}", ""), ("PUT", f"/v1/kv/{KEY}", "")

    def __init__(self, listen: ListenConfig, secret: Secret) -> None:
        super().__init__(listen, secret)
        self._headers = secret.headers
        self._requests, streaming = (secret.connect(getattr(listen, self.port)) for _ in range(2))
        self.callback(self._requests.close)
        self.callback(streaming.close)
        streaming.request(*self.watch, headers=self._headers)
        self._stream = self.enter_context(streaming.getresponse())

    def is_served(self) -> bool:
        try:
            self._requests.request(*self.put, headers=self._headers)
            response = self._requests.getresponse()
            response.read()
        except ConnectionError, ssl.SSLError, http.client.HTTPException:
            return False
        return response.status == 200

    def stream_ends(self) -> bool:
        until_s = time.monotonic() + WAIT_S
        try:
            while (data := self._stream.read1(4096)) and b'"canceled":true' not in data:  # etcd cancels one watch
                if time.monotonic() > until_s:
                    return False
        except TimeoutError:
            return False
        except OSError, http.client.HTTPException:
            pass
        return True


class Gateway(Http):
    port = "etcd"
    watch = ("POST", "/v3/watch", json.dumps({"create_request": {"key": _KEY_B64}}))
    put = ("POST", "/v3/kv/put", json.dumps({"key": _KEY_B64}))


class Viewer(Http):
    """A dashboard that has failed over, with the viewer token that ``secret.token`` holds."""

    def __init__(self, listen: ListenConfig, secret: Secret) -> None:
        self.watch = ("GET", f"/page/live?pass={secret.token}", "")
        self.put = ("GET", f"/page/live?follow=0&pass={secret.token}", "")
        super().__init__(listen, _Anonymous(secret.files))


class _Anonymous(Secret):
    @property
    def headers(self) -> dict[str, str]:
        return {"Accept": "text/event-stream"}


class Grpc(OpenAccess):
    def __init__(self, listen: ListenConfig, secret: Secret) -> None:
        super().__init__(listen, secret)
        files = (secret.files.ca,) if secret.token else (secret.files.ca, secret.files.key, secret.files.certificate)
        credentials = grpc.ssl_channel_credentials(*(each.read_bytes() for each in files))
        options = {"grpc.default_authority": "localhost", "grpc.use_local_subchannel_pool": 1}
        options["grpc.enable_http_proxy"] = 0
        self._channel = self.enter_context(grpc.secure_channel(str(listen.etcd), credentials, tuple(options.items())))
        self._metadata = (("token", secret.token),) if secret.token else ()
        watch = self._channel.stream_stream("/etcdserverpb.Watch/Watch", None, WatchResponse.FromString)
        request = WatchRequest(create_request=WatchCreateRequest(key=KEY.encode())).SerializeToString()
        self._stream = watch(iter([request]), 2 * WAIT_S, self._metadata)
        with contextlib.suppress(grpc.RpcError):
            next(self._stream)

    def is_served(self) -> bool:
        put = self._channel.unary_unary("/etcdserverpb.KV/Put", PutRequest.SerializeToString)
        return put.future(PutRequest(key=KEY.encode()), WAIT_S, self._metadata).exception() is None

    def stream_ends(self) -> bool:
        try:
            return any(response.canceled for response in self._stream)
        except grpc.RpcError as error:
            return error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED


class Native(OpenAccess):
    """The Python client. It reconnects by itself, to any node, and its watches are repeated requests."""

    def __init__(self, listen: ListenConfig, secret: Secret) -> None:
        super().__init__(listen, secret)
        files = secret.files
        tls = Credentials(files.ca, token=secret.token) if secret.token else Credentials(cert=files.certificate)
        self._client = None
        with contextlib.suppress(Unreachable):
            self._client = self.enter_context(blocking.connect(str(listen.client), tls=tls, timeout=WAIT_S))
        self._timeout_s = WAIT_S

    def is_served(self) -> bool:
        if self._client is None:
            return False
        try:
            self._client.put(KEY, b"", timeout=self._timeout_s)
        except Forbidden, SubmissionError:
            return False
        return True

    def stream_ends(self) -> bool:
        self._timeout_s = 0.3  # a client that every node rejects waits for the whole timeout
        return not self.is_served()


PORTS: Final[Mapping[str, Callable[[ListenConfig, Secret], OpenAccess]]] = {
    "native": Native,
    "http": Http,
    "grpc": Grpc,
    "gateway": Gateway,
}
