"""Write a key listing in chunks, so that a large one neither blocks the reactor nor exhausts memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPullProducer
from twisted.web.server import Request
from zope.interface import implementer

from txvbcast.api.http.parsing import bytes_field

#: A chunk is written as soon as it reaches this size.
CHUNK_BYTES = 1 << 16


def chunks(items: Iterable[tuple[str, bytes, int]], applied: int, keys_only: bool = False) -> Iterator[bytes]:
    """Yield the JSON object ``{"items": [...], "applied": N}`` in chunks."""
    chunk = bytearray(b'{"items":[')
    for number, (key, value, version) in enumerate(items):
        chunk += b",\n" if number else b"\n"
        chunk += msgspec.json.encode(
            {"key": key, **({} if keys_only else bytes_field("value", value)), "version": version}
        )
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    chunk += b'\n],"applied":%d}\n' % applied
    yield bytes(chunk)


@implementer(IPullProducer)
class ListingProducer:
    """A producer that writes ``chunks`` to a response as fast as the client reads.  ``done`` fires at the end."""

    def __init__(self, request: Request, chunks: Iterator[bytes]) -> None:
        self._request = request
        self._chunks = chunks
        self.done: Deferred[None] = Deferred()
        request.setHeader(b"Content-Type", b"application/json")
        request.registerProducer(self, False)

    def resumeProducing(self) -> None:
        """Write the next chunk."""
        chunk = next(self._chunks, None)
        if chunk is not None:
            self._request.write(chunk)
            return
        self._request.unregisterProducer()
        self.done.callback(None)

    def stopProducing(self) -> None:
        """Discard the remaining chunks, because the client has disconnected."""
        self._chunks = iter(())
