"""Requests as JSON over HTTP/1.1, as etcd's gateway takes them."""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator, Sequence
from typing import Any

import attrs

from tests.api.etcd.requests import Document

#: No answer may take longer.
TIMEOUT_S = 30.0


@attrs.frozen
class Answer:
    """What came back.

    :ivar status: of HTTP, or the name of gRPC's code.
    :ivar document: the answer, or what is said of the error; as text if it is no JSON.
    """

    status: int | str
    kind: str
    document: Any

    @property
    def is_error(self) -> bool:
        """Whether the request was refused."""
        return self.status not in (200, "OK")


class JsonConnection:
    """One client of a server.

    :param address: HOST:PORT.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
        self._failure: OSError | None = None

    def send(self, path: str, body: Document) -> None:
        """Begin a call; :meth:`receive` ends it."""
        self.send_verbatim("POST", path, json.dumps(body))

    def send_verbatim(self, method: str, path: str, text: str) -> None:
        """The same with any text."""
        self._failure = None
        try:
            self._connection.request(method, f"/v3/{path}", text.encode())
        except OSError as error:
            self._failure = error

    def receive(self) -> Answer:
        """The answer to what was sent last."""
        try:
            if self._failure is not None:
                raise self._failure
            response = self._connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            return Answer("no answer", "", f"{type(error).__name__} from {self._address}")
        try:
            document = json.loads(text)
        except ValueError:
            document = text
        return Answer(response.status, response.headers.get("Content-Type", ""), document)

    def watch(self, bodies: Sequence[Document]) -> JsonStream:
        """Open a stream of watches."""
        return JsonStream(self._address, bodies)

    def close(self) -> None:
        """End it."""
        self._connection.close()


class JsonStream:
    """The answers to one body with requests for watches: iterating waits for the next, and ends with the stream."""

    def __init__(self, address: str, bodies: Sequence[Document]) -> None:
        self._connection = http.client.HTTPConnection(address)
        self._connection.request("POST", "/v3/watch", "".join(map(json.dumps, bodies)).encode())
        self._socket = self._connection.sock

    def send(self, body: Document) -> None:
        """Refuse one more request.

        :raises NotImplementedError: always: the server wants the whole body before it answers.
        """
        raise NotImplementedError("over HTTP/1.1 all requests of a stream are sent at once")

    def __iter__(self) -> Iterator[Document]:
        with contextlib.closing(self._connection), self._connection.getresponse() as response:
            while line := response.readline():
                document = json.loads(line)
                yield document.get("result", document)

    def close(self) -> None:
        """End the stream, also for who waits for the next answer."""
        with contextlib.suppress(OSError):  # the server has ended it
            self._socket.shutdown(socket.SHUT_RDWR)
