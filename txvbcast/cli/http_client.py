"""A plain blocking client of a node's HTTP interface; every failure becomes a :class:`CommandError` with its exit
code."""

from __future__ import annotations

import base64
import http.client
import json
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import quote, urlencode, urlsplit

import attrs

from txvbcast.api.listeners.local_socket import dial
from txvbcast.cli.exit_codes import CODES, TYPE_PREFIX, CommandError, ExitCode, Interrupted
from txvbcast.wire.bodies import CLIENTS, PEERS

if TYPE_CHECKING:
    from txvbcast.security.client_credentials import ClientCredentials

DEFAULT_NODE = "http://127.0.0.1:8412"
#: Waiting for a connection, and for an answer that needs no other node.
SHORT_S = 5.0
#: What an answer may be late beyond the time that the node was given for it.
GRACE_S = 0.2
#: The least that is waited for an answer, when the request has taken all the time.
MOMENT_S = 0.01
#: A stream of events shows a sign of life every 15 s.
STREAM_SILENCE_S = 40.0
#: So much is read at once of what is no text.
CHUNK_BYTES = 1 << 18
DEFAULT_PORT = 80
_DEFAULT_PORTS = {"http": DEFAULT_PORT, "https": 443}

_RIGHT_PORT = "--node needs the address of a node's port for HTTP (listen.http)"
_QUOTED_CHARS_MAX = 60
_CUT_SHORT = (http.client.RemoteDisconnected, http.client.IncompleteRead)

Value = TypeVar("Value")


@attrs.frozen
class ApiResponse:
    """A successful answer: its headers (names in lower case) and its body."""

    url: str
    headers: Mapping[str, str]
    content: bytes
    changes: bool

    def to_json(self) -> dict[str, Any]:
        """The JSON object in the body.

        :raises CommandError: there is none.
        """
        try:
            document = json.loads(self.content)
        except (ValueError, RecursionError):
            document = None
        if not isinstance(document, dict):
            raise self.not_understood("it is not a JSON object")
        return document

    def field(self, name: str, kind: type[Value]) -> Value:
        """A member of the JSON object.

        :raises CommandError: it is missing or of another type.
        """
        value = self.to_json().get(name)
        if not isinstance(value, kind):
            raise self.not_understood(f"its field {name!r} is missing or not of the type {kind.__name__}")
        return value

    def objects(self, name: str) -> list[dict[str, Any]]:
        """A member of the JSON object that is a list of objects.

        :raises CommandError: it is missing or something else.
        """
        values = self.field(name, list)
        if not all(isinstance(value, dict) for value in values):
            raise self.not_understood(f"its field {name!r} holds what is not a JSON object")
        return values

    def header_number(self, name: str) -> int:
        """The number in a header.

        :raises CommandError: it is missing or no number.
        """
        text = self.headers.get(name.lower(), "")
        if not (text.isascii() and text.isdigit()):
            raise self.not_understood(f"its header {name} is missing or no number")
        return int(text)

    def not_understood(self, why: str) -> CommandError:
        """The failure for an answer that is not what it should be."""
        return CommandError(
            "not-understood",
            f"the answer of {self.url} is not understood: {why}; is it a node of this version of txvbcast?",
            code=ExitCode.UNKNOWN if self.changes else None,
        )


class Api:
    """One node's HTTP interface.

    A node on this machine is reached by its own socket, unless the user says who he is.

    :param credentials: for https: whom to believe, and what to show.
    :raises ValueError: ``url`` is not of the form http://HOST[:PORT] or https://HOST[:PORT].
    """

    def __init__(self, url: str, credentials: ClientCredentials | None = None) -> None:
        try:
            parts = urlsplit(url)
            host, port = parts.hostname, parts.port
        except ValueError as error:
            raise ValueError(f"{url!r}: {error}; expected http://HOST:PORT") from error
        extra = parts.path.strip("/") or parts.query or parts.fragment or parts.username or parts.password
        if parts.scheme not in _DEFAULT_PORTS or not host or extra:
            raise ValueError(f"expected http://HOST:PORT, got {url!r}")
        self.url = f"{parts.scheme}://{parts.netloc}"
        self._has_tls = parts.scheme == "https"
        self._credentials = credentials if self._has_tls else None
        self._host = host
        self._port = _DEFAULT_PORTS[parts.scheme] if port is None else port
        self._keeps = False
        self._kept: http.client.HTTPConnection | None = None
        self._login = ""

    def logged_in(self, name: str, password: str) -> Api:
        """The same node, which is told with each request that a user with this password asks.

        :raises CommandError: the password would not be encrypted.
        """
        if not self._has_tls:
            raise CommandError(
                "bad-request",
                "a password is sent with TLS alone: give the certificate of the cluster's authority with --ca FILE or "
                "$VBCAST_CA",
            )
        api = Api(self.url, self._credentials)
        api._login = f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"
        return api

    def beside(self, address: str) -> Api:
        """Another node of the same cluster, with the same credentials.

        :raises ValueError: ``address`` is not HOST:PORT.
        """
        return Api(f"http{'s' * self._has_tls}://{address}", self._credentials)

    @contextmanager
    def keeping(self) -> Iterator[Api]:
        """The same node over one connection for many requests: one for each would use up the ports of this machine.

        Only one thread may use it.
        """
        api = Api(self.url, self._credentials)
        api._keeps = True
        try:
            yield api
        finally:
            if api._kept is not None:
                api._kept.close()

    def answers(self, wait_s: float) -> bool:
        """Whether it says anything within so many seconds."""
        try:
            connection = self.connect(wait_s)
        except CommandError:
            return False
        try:
            connection.request("GET", "/healthz")
            connection.getresponse()
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()
        return True

    def get(self, path: str, query: Mapping[str, Any] | None = None, wait_s: float | None = None) -> ApiResponse:
        """Read something; ``wait_s`` is how long the node may take over it, None for what needs no other node.

        :raises CommandError: the node cannot be reached, or says no.
        """
        return self._call("GET", path, query, None, wait_s, changes=False)

    def send(
        self,
        method: str,
        path: str,
        query: Mapping[str, Any] | None = None,
        body: Mapping[str, Any] | bytes | None = None,
        wait_s: float | None = None,
        changes: bool = True,
    ) -> ApiResponse:
        """Have something done; once the request has left, a lost connection is an unknown outcome.

        :param changes: False if it only asks: then nothing can have happened.
        :raises CommandError: the node cannot be reached, says no, or cannot say.
        """
        content = json.dumps(body).encode() if isinstance(body, Mapping) else body
        return self._call(method, path, query, content, wait_s, changes)

    def events(self, query: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """The events of the node, until the node ends the stream.

        :raises CommandError: the node cannot be reached or does not give a sign of life any more.
        """
        for line in self.lines("/v1/events", query, STREAM_SILENCE_S):
            if line.startswith(b"data: "):
                yield ApiResponse(self.url, {}, line[6:], changes=False).to_json()

    def lines(self, path: str, query: Mapping[str, Any], silence_s: float) -> Iterator[bytes]:
        """Read something line by line, as it comes; ``silence_s`` is how long nothing may come.

        :raises CommandError: the node cannot be reached, says no, or does not go on.
        """
        return self._stream(path, query, silence_s, iter)

    def pieces(self, path: str, silence_s: float) -> Iterator[bytes]:
        """The same in pieces, as they come."""
        return self._stream(path, {}, silence_s, lambda response: iter(partial(response.read1, CHUNK_BYTES), b""))

    def _stream(
        self,
        path: str,
        query: Mapping[str, Any],
        silence_s: float,
        read: Callable[[http.client.HTTPResponse], Iterator[bytes]],
    ) -> Iterator[bytes]:
        connection = self.connect(SHORT_S)
        try:
            connection.request("GET", _target(path, query), headers=self._headers())
            _wait(connection, silence_s)
            response = connection.getresponse()
            if response.status != 200:
                raise self._problem(response.status, response.read(), changes=False)
            yield from read(response)
        except (OSError, http.client.HTTPException) as error:
            raise self._lost(error, changes=False) from error
        finally:
            connection.close()

    def _call(
        self,
        method: str,
        path: str,
        query: Mapping[str, Any] | None,
        body: bytes | None,
        wait_s: float | None,
        changes: bool,
    ) -> ApiResponse:
        until_s = time.monotonic() + (SHORT_S if wait_s is None else wait_s) + GRACE_S
        connection = self._kept or self.connect(min(SHORT_S, until_s - time.monotonic()))
        self._kept = None
        try:
            with suppress(BrokenPipeError, ConnectionResetError):
                # a node that will not have the body answers before it has read it
                connection.request(method, _target(path, query), body, self._headers())
            _wait(connection, max(MOMENT_S, until_s - time.monotonic()))
            response = connection.getresponse()
            content = response.read()
            if self._keeps and connection.sock is not None:
                self._kept = connection
        except (OSError, http.client.HTTPException) as error:
            raise self._lost(error, changes) from error
        except KeyboardInterrupt:
            if not changes:
                raise
            raise Interrupted from None
        finally:
            if self._kept is None:
                connection.close()
        if not 200 <= response.status < 300:
            raise self._problem(response.status, content, changes)
        headers = {name.lower(): value for name, value in response.getheaders()}
        return ApiResponse(self.url, headers, content, changes)

    def _headers(self) -> dict[str, str]:
        if self._login:
            return {"Authorization": self._login}
        token = "" if self._credentials is None else self._credentials.token
        return {"Authorization": f"Bearer {token}"} if token else {}

    def connect(self, timeout_s: float) -> http.client.HTTPConnection:
        """A new connection, whose other end is known to be a node if there are credentials.

        :raises CommandError: there can be none.
        """
        if not self._login and (self._credentials is None or not self._credentials.names_somebody):
            own = dial(self._host, self._port, timeout_s)
            if own is not None:
                connection = http.client.HTTPConnection(self._host, self._port, timeout=timeout_s)
                connection.sock = own
                return connection
        return self._connect_by_tcp(timeout_s)

    def _connect_by_tcp(self, timeout_s: float) -> http.client.HTTPConnection:
        credentials = self._credentials
        if self._has_tls and credentials is None:
            raise CommandError(
                "unreachable",
                f"{self.url} cannot be believed without the certificate of the cluster's authority: give it with --ca "
                "FILE or $VBCAST_CA, and yours with --cert FILE or $VBCAST_CERT",
            )
        connection = http.client.HTTPConnection(self._host, self._port, timeout=timeout_s)
        if credentials is not None:
            connection = http.client.HTTPSConnection(
                self._host, self._port, timeout=timeout_s, context=credentials.context
            )
        try:
            _look_up(self._host, timeout_s)
            connection.connect()
            if isinstance(connection.sock, ssl.SSLSocket) and credentials is not None:
                credentials.check(connection.sock)
        except (OSError, UnicodeError) as error:
            connection.close()
            raise CommandError(
                "unreachable",
                f"cannot reach {self.url}: {_reason(error)}; is the node running, and is this its HTTP address?",
            ) from error
        return connection

    def _lost(self, error: Exception, changes: bool) -> CommandError:
        """The failure for a connection that was there and brought no answer."""
        if isinstance(error, http.client.HTTPException) and not isinstance(error, _CUT_SHORT):
            return CommandError(
                "not-understood", f"what answers at {self.url} does not speak HTTP: {_spoken(str(error))}"
            )
        if isinstance(error, ssl.SSLError):  # TLS 1.3 tells a client so late that its certificate is refused
            return CommandError("unreachable", f"{self.url} has ended the connection: {_reason(error)}")
        if isinstance(error, TimeoutError):
            why = f"{self.url} took the request and did not answer in time; is the node frozen?"
        else:
            why = f"{self.url} took the request and closed the connection: {_reason(error)}"
        return (
            CommandError("outcome-unknown", f"{why}; it may have happened")
            if changes
            else CommandError("unreachable", why)
        )

    def _problem(self, status: int, content: bytes, changes: bool) -> CommandError:
        """The failure that a problem document speaks of."""
        try:
            document = json.loads(content)
            kind = str(document["type"]).removeprefix(TYPE_PREFIX)
            detail = str(document["detail"])
        except (ValueError, TypeError, KeyError, RecursionError):
            if CLIENTS.port.encode() in content:
                return CommandError("not-understood", f"{self.url} is {CLIENTS.port}; {_RIGHT_PORT}")
            return CommandError(
                "not-understood", f"{self.url} answered with HTTP status {status}, not as a node does; is it one?"
            )
        code = CODES.get(kind, _code_of(status, changes))
        facts = {name: value for name, value in document.items() if name != "detail"}
        return CommandError(kind, detail, facts, code)


def _look_up(host: str, timeout_s: float) -> None:
    """Find the address of a name, in a thread: nothing else bounds how long name servers may take.

    :raises TimeoutError: none has answered.
    """
    with suppress(OSError):
        socket.getaddrinfo(host, None, flags=socket.AI_NUMERICHOST)
        return
    found = threading.Event()

    def look() -> None:
        with suppress(OSError, UnicodeError):  # whoever connects is told
            socket.getaddrinfo(host, None)
        found.set()

    threading.Thread(target=look, daemon=True).start()
    if not found.wait(timeout_s):
        raise TimeoutError(f"no name server has said in time where {host} is")


def _spoken(beginning: str) -> str:
    """What port it is that has answered with ``beginning``, in Latin-1, to a request over HTTP."""
    if beginning.startswith("\0"):  # the length of a frame; a node says Hello to whoever connects
        return f"it is {PEERS.port}; {_RIGHT_PORT}"
    return f"it says {ascii(beginning[:_QUOTED_CHARS_MAX])}; {_RIGHT_PORT}"


def _code_of(status: int, changes: bool) -> ExitCode:
    """The exit code for a kind of problem that this version does not know."""
    if status < 500:
        return ExitCode.REFUSED
    return ExitCode.UNKNOWN if changes else ExitCode.UNREACHABLE


def _target(path: str, query: Mapping[str, Any] | None) -> str:
    given = {name: value for name, value in (query or {}).items() if value is not None}
    return f"{path}?{urlencode(given, quote_via=quote)}" if given else path


def _wait(connection: http.client.HTTPConnection, timeout_s: float) -> None:
    if connection.sock is not None:
        connection.sock.settimeout(timeout_s)


def _reason(error: Exception) -> str:
    if isinstance(error, ssl.SSLError):
        from txvbcast.security.tls_errors import explain  # is loaded already where TLS is used

        return explain(error)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror
    return str(error) or type(error).__name__
