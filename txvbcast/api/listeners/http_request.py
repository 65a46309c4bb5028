"""Requests of HTTP/1.1 whose bodies are bounded; and from whose page they come."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable
from io import BytesIO
from typing import Any, Final

from twisted.web.server import Request

#: A body that is too large is still read to its end, so that the client reads the answer, up to this
#: many bytes more; past that it is answered at once and cut off.
EXCESS_BYTES_MAX: Final = 4 << 20

_HOST: Final = re.compile(r"(\[(?P<address>[0-9a-f:.]+)\]|(?P<name>[^\[\]:]+))(:[0-9]*)?", re.ASCII)


def other_site(origin: str | None, host: str) -> str | None:
    """The site whose page has sent a request, if it is not of this node.

    :param origin: the header field of that name, with which browsers name the site of the page that writes.
    :param host: the name by which the client knows this node, and the port.
    """
    if origin is None:
        return None
    own = re.fullmatch(r"https?://(.+)", origin.lower())
    return None if own is not None and own[1] == host.lower() else origin


def is_own_name(host: str, names: Iterable[str]) -> bool:
    """Whether a client may know this node by ``host``, the field ``Host``: by an address, or by one of ``names``.

    A page of another site can have its own name lead here, and the browser then takes this node for that site.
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
    """A request whose body is bounded by its site's ``body_bytes_max``.

    :ivar received_bytes: of the body.
    :ivar is_cut_off: its client is answered and the connection ends: there is nothing to process.
    """

    is_cut_off = False
    received_bytes = 0

    def too_large(self) -> tuple[bytes, bytes]:
        """What a client is told whose body is too large: content type and body."""
        raise NotImplementedError

    @property
    def is_too_large(self) -> bool:
        """Whether the body had more bytes than are kept."""
        return self.received_bytes > self.bytes_max

    @property
    def bytes_max(self) -> int:
        """What a body may have."""
        channel: Any = self.channel
        return int(channel.site.body_bytes_max)

    def field(self, name: str) -> str | None:
        """A field of the header; what bytes it has does not matter."""
        value = self.getHeader(name.encode())
        return None if value is None else value.decode("latin-1")

    def gotLength(self, length: int | None) -> None:
        """Called when the headers are read; ``length`` is None for a chunked body."""
        self.content = BytesIO()
        if length is not None and length > self.bytes_max + EXCESS_BYTES_MAX:
            self._cut_off_client()
        elif length != 0:
            channel: Any = self.channel
            channel.make_room(self.bytes_max if length is None else min(length, self.bytes_max))

    def handleContentChunk(self, data: bytes) -> None:
        """Keep what fits, count the rest."""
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
