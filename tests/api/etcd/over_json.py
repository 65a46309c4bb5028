"""Send requests as JSON over HTTP/1.1, in the format of etcd's gateway."""

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import attrs

from tests.api.etcd.requests import Document

#: The timeout for each response.
TIMEOUT_S = 30.0


@attrs.frozen
class Response:
    """A server's response.

    :ivar status: the HTTP status, or the name of the gRPC status code.
    :ivar kind: the content type, or empty for gRPC.
    :ivar document: the decoded response or error, or the raw text if it is not JSON.
    """

    status: int | str
    kind: str
    document: Any

    @property
    def is_error(self) -> bool:
        """Whether the request failed."""
        return self.status not in (200, "OK")


class JsonConnection:
    """An HTTP/1.1 connection to one server.

    :param address: HOST:PORT.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
        self._failure: OSError | None = None

    def send(self, path: str, body: Document) -> None:
        """Start a call. :meth:`receive` returns its response."""
        self.send_verbatim("POST", path, json.dumps(body))

    def send_verbatim(self, method: str, path: str, text: str) -> None:
        """Start a call with an arbitrary HTTP method and raw body."""
        self._failure = None
        try:
            self._connection.request(method, f"/v3/{path}", text.encode())
        except OSError as error:
            self._failure = error

    def receive(self) -> Response:
        """Wait for the response to the last request."""
        try:
            if self._failure is not None:
                raise self._failure
            response = self._connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            return Response("no response", "", f"{type(error).__name__} from {self._address}")
        try:
            document = json.loads(text)
        except ValueError:
            document = text
        if response.status != 200 and isinstance(document, dict) and document.get("error") == document.get("message"):
            document.pop(
                "error", None
            )  # etcd's own builds repeat the message there, as txvbcast does, but not Debian's
        return Response(response.status, response.headers.get("Content-Type", ""), document)

    def watch(self, bodies: Sequence[Document]) -> JsonStream:
        """Open a watch stream."""
        return JsonStream(self._address, bodies)

    def close(self) -> None:
        self._connection.close()


class JsonStream:
    """A watch stream over HTTP/1.1. Iterating over it blocks for each response, until the stream ends."""

    def __init__(self, address: str, bodies: Sequence[Document]) -> None:
        self._connection = http.client.HTTPConnection(address)
        self._connection.request("POST", "/v3/watch", "".join(map(json.dumps, bodies)).encode())
        self._socket = self._connection.sock

    def send(self, body: Document) -> None:
        """Reject further requests, because the server needs the whole body before it responds.

        :raises NotImplementedError: always.
        """
        raise NotImplementedError("over HTTP/1.1 all requests of a stream are sent at once")

    def __iter__(self) -> Iterator[Document]:
        with contextlib.closing(self._connection), self._connection.getresponse() as response:
            while line := response.readline():
                document = json.loads(line)
                yield document.get("result", document)

    def close(self) -> None:
        """Close the stream, which also unblocks its reader."""
        with contextlib.suppress(OSError):  # the server has already closed it
            self._socket.shutdown(socket.SHUT_RDWR)
