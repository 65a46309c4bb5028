"""Build HTTP/1.1 requests for the JSON gateway, and parse its responses."""

from twisted.trial.unittest import TestCase

from tests.api.grpc.in_memory_port import Side
from txvbcast.api.etcd.limits import Limits

Response = tuple[int, str, bytes]


def parse_responses(data: bytes) -> list[Response]:
    """Parse HTTP/1.1 responses into status, content type and body. The last one may be incomplete."""
    found = []
    while data:
        head, _, data = data.partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        fields = dict(line.lower().split(": ", 1) for line in lines)
        if "content-length" in fields:
            size = int(fields["content-length"])
            body, data = data[:size], data[size:]
        else:
            body, data = unchunked(data)
        found.append((int(first.split()[1]), fields["content-type"], body))
    return found


def unchunked(data: bytes) -> tuple[bytes, bytes]:
    """Decode a chunked body. Return it, and the bytes that follow it."""
    body, size = b"", 1
    while data and size:
        line, _, data = data.partition(b"\r\n")
        size = int(line, 16)
        body, data = body + data[:size], data[size + 2 :]
    return body, data


def request(path: str, body: bytes = b"", verb: str = "POST", **fields: str) -> bytes:
    """Serialize an HTTP/1.1 request."""
    head = "".join(f"{name.replace('_', '-')}: {value}\r\n" for name, value in fields.items())
    return f"{verb} {path} HTTP/1.1\r\nHost: node\r\nContent-Length: {len(body)}\r\n{head}\r\n".encode() + body


class Http1Case(TestCase):
    """Base class that sends requests over HTTP/1.1."""

    def setUp(self) -> None:
        self.side = Side(Limits(message_bytes_max=3000))

    def fetch(self, path: str, body: bytes = b"", verb: str = "POST", **fields: str) -> Response:
        [response] = parse_responses(self.side.feed(request(path, body, verb, **fields)))
        return response

    def begin(self, path: str, **fields: str) -> None:
        """Send a request that gets no immediate response."""
        self.assertEqual(self.side.feed(request(path, b"{}", **fields)), b"")

    def end(self) -> bytes:
        """Return the body of the response to the request from :meth:`begin`."""
        [response] = parse_responses(self.side.drain())
        return response[2]
