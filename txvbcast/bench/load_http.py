"""A load generator for the HTTP API: ``PUT /v1/kv/KEY``."""

import itertools
import json
import re
from collections.abc import Iterable

from txvbcast.bench.connections import LoadConnection, run_over_connections
from txvbcast.bench.load import KEYS_PER_SLOT, LoadResult, LoadSpec, values_of
from txvbcast.wire.problems import TYPE_PREFIX

#: Maximum size of response headers, far above what a node sends.
HEADERS_BYTES_MAX = 1 << 16

_LENGTH = re.compile(rb"\r\ncontent-length: *([0-9]{1,9})\r\n", re.IGNORECASE)
_VERSION = re.compile(rb"\r\nvbcast-version: *([0-9]{1,20})\r\n", re.IGNORECASE)


class HttpConnection(LoadConnection):
    """An HTTP connection with one outstanding transaction at a time.

    A node handles a connection's requests sequentially, so each outstanding transaction needs its own connection.

    :param requests: the encoded requests to cycle through.
    """

    def __init__(self, requests: Iterable[bytes]) -> None:
        super().__init__(1)
        self._requests = itertools.cycle(requests)
        self._received = b""
        self._is_tried = False

    def on_open(self) -> None:
        """Send one request, to ensure that the node has accepted this connection before more are opened."""
        self.write(next(self._requests))

    def write_slots(self, slots: Iterable[int]) -> None:
        """Send the next request, unless ``slots`` is empty. An HTTP connection has only one request outstanding."""
        for _ in slots:
            self.write(next(self._requests))

    def data_received(self, data: bytes) -> None:
        """Buffer the data, and handle the response once it is complete."""
        self._received += data
        headers_end = self._received.find(b"\r\n\r\n")
        if headers_end < 0:
            if len(self._received) > HEADERS_BYTES_MAX:
                self.give_up("not-understood", "the response headers are too long")
            return
        length = _LENGTH.search(self._received, 0, headers_end + 2)
        if length is None:
            self.give_up("not-understood", "the response has no Content-Length")
            return
        end = headers_end + 4 + int(length[1])
        if len(self._received) < end:
            return
        response, self._received = self._received[:end], self._received[end:]
        self._on_response(response, headers_end)

    def _on_response(self, response: bytes, headers_end: int) -> None:
        if not self._is_tried:
            self._is_tried = True
            self.opened()
        elif response[9:12] == b"200" and _VERSION.search(response, 0, headers_end + 2):
            self.answered((0,))
        else:
            self.answered((), ((0, *_problem(response[9:12], response[headers_end + 4 :])),))


def http_requests(spec: LoadSpec, target: str, name: str) -> list[bytes]:
    """Return the requests for the connection ``name``, one for each of its keys.

    A PUT costs the node as much as the same transaction through POST /v1/tx, but needs no base64.
    """
    query = "" if spec.mode == "broadcast" else f"?mode={spec.mode}"
    head = f"{query} HTTP/1.1\r\nHost: {target}\r\nContent-Length: {spec.payload_bytes}\r\n\r\n"
    value = values_of(spec)
    return [f"PUT /v1/kv/bench/{name}/{key}{head}".encode() + value for key in range(KEYS_PER_SLOT)]


def _problem(status: bytes, body: bytes) -> tuple[str, str]:
    """Return the error kind and detail of a response that does not report a commit."""
    try:
        document = json.loads(body)
    except ValueError:
        document = None
    if not isinstance(document, dict) or "type" not in document:
        return f"status-{status.decode('latin-1')}", "not a response from a txvbcast node"
    return str(document["type"]).removeprefix(TYPE_PREFIX), str(document.get("detail"))


def run_load(spec: LoadSpec) -> LoadResult:
    """Run the HTTP load that ``spec`` describes.

    :raises LoadFailed: if the load cannot be generated.
    """
    return run_over_connections(
        spec, spec.outstanding, lambda target, name, _: HttpConnection(http_requests(spec, target, name))
    )
