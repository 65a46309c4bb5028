"""HTTP/1.1 requests with a body size limit, and checks of the ``Origin`` and ``Host`` headers."""

import ipaddress
import re
from collections.abc import Iterable
from io import BytesIO
from typing import Any, Final, override

from twisted.web.server import Request

#: An oversized body is read and discarded up to this many extra bytes, so that the client receives the error response.
#: Beyond that, the response is sent immediately and the connection is closed.
EXCESS_BYTES_MAX: Final = 4 << 20

_HOST: Final = re.compile(r"(\[(?P<address>[0-9a-f:.]+)\]|(?P<name>[^\[\]:]+))(:[0-9]*)?", re.ASCII)


def other_site(origin: str | None, host: str) -> str | None:
    """Return the origin of a cross-site request, or None if the request is not cross-site.

    :param origin: the ``Origin`` header, in which a browser names the site that made the request.
    :param host: the ``Host`` header, including the port.
    """
    if origin is None:
        return None
    own = re.fullmatch(r"https?://(.+)", origin.lower())
    return None if own is not None and own[1] == host.lower() else origin


def is_own_name(host: str, names: Iterable[str]) -> bool:
    """Return whether the ``Host`` header ``host`` is an IP address, localhost, or one of ``names``.

    This prevents DNS rebinding, in which another site points its own name at this node.
    """
    called = _HOST.fullmatch(host.lower())
    if called is None:
        return False
    name = (called["address"] or called["name"]).removesuffix(".")
    if called["address"] or name == "localhost" or _is_address(name):
        return True
    return any(name == own.lower() or own == f"*.{name.partition('.')[2]}" for own in names)


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


class BoundedRequest(Request):
    """A request whose body is limited to its site's ``body_bytes_max``.

    :ivar received_bytes: the number of body bytes received so far, or the declared size of a body that is not read.
    :ivar is_cut_off: whether the request was already rejected as far too large, and must not be processed.
    """

    is_cut_off = False
    received_bytes = 0

    def too_large(self) -> tuple[bytes, bytes]:
        """Return the content type and body of the response to an oversized request."""
        raise NotImplementedError

    @property
    def is_too_large(self) -> bool:
        """Whether the body exceeded the size limit."""
        return self.received_bytes > self.bytes_max

    @property
    def bytes_max(self) -> int:
        """The maximum size of the body."""
        channel: Any = self.channel
        return int(channel.site.body_bytes_max)

    def field(self, name: str) -> str | None:
        """Return a request header, or None if it is absent.  It is decoded as Latin-1, so any bytes are accepted."""
        value = self.getHeader(name.encode())
        return None if value is None else value.decode("latin-1")

    @override
    def gotLength(self, length: int | None) -> None:
        """Reserve memory for the request body, or reject a body that is far too large.

        ``length`` is None for a chunked body.
        """
        self.content = BytesIO()
        if length is not None and length > self.bytes_max + EXCESS_BYTES_MAX:
            self.received_bytes = length
            self._cut_off_client()
        elif length != 0:
            channel: Any = self.channel
            channel.reserve_budget(self.bytes_max if length is None else min(length, self.bytes_max))

    @override
    def handleContentChunk(self, data: bytes) -> None:
        """Store body data up to the size limit, and only count the rest."""
        self.received_bytes += len(data)
        if self.received_bytes <= self.bytes_max:
            super().handleContentChunk(data)  # type: ignore[no-untyped-call]
        elif self.received_bytes > self.bytes_max + EXCESS_BYTES_MAX:
            self._cut_off_client()

    def _cut_off_client(self) -> None:
        if self.is_cut_off:
            return
        self.is_cut_off = True
        kind, body = self.too_large()
        self.channel.write(
            b"HTTP/1.1 413 Content Too Large\r\nConnection: close\r\nContent-Type: %b\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (kind, len(body), body)
        )
        self.channel.loseConnection()
