"""Write large responses as fast as the client reads them, within the node's memory budget."""

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IPullProducer
from twisted.web.server import Request
from zope.interface import implementer

from txvbcast.api.http.site import abort_connection
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share


def budget_of(request: Any) -> ResponseBudget:
    """Return the response budget of the node that has received ``request``."""
    budget: ResponseBudget = request.site.responses
    return budget


async def within_budget(request: Any, size_bytes: int, build: Callable[[], Awaitable[bytes]]) -> bytes | None:
    """Build a response once there is memory for it, and keep that memory charged until the client has read it.

    :param size_bytes: an estimate of the response's size. A small response never waits.
    :param build: sets the status and the headers, and returns the body.
    :returns: the body if it has not been written yet, for the route to return.
    """
    budget = budget_of(request)
    if size_bytes <= SMALL_BYTES:
        return await build()
    share = Share(partial(abort_connection, request))
    try:
        await budget.admit(share)
        budget.charge(share, size_bytes)
        body = await build()
        budget.hold(share, len(body) - size_bytes)
        written = in_pieces(request, body, share)
        del body  # after a disconnect, a traceback keeps this frame until the next garbage collection
        return await written
    finally:
        budget.release(share)


async def stream_within_budget(request: Any, part_bytes: int, parts: Iterator[bytes]) -> None:
    """Write a response whose parts are built one at a time, as fast as the client reads.

    :param part_bytes: an estimate of the largest part's size, which is charged to the budget throughout.
    """
    budget, share = budget_of(request), Share(partial(abort_connection, request))
    try:
        await budget.admit(share)
        budget.hold(share, part_bytes)
        await ChunkProducer(request, (piece for part in parts for piece in _pieces(part, share))).done
    finally:
        budget.release(share)


def in_pieces(request: Request, body: bytes, share: Share | None = None) -> Deferred[bytes | None]:
    """Write a large body piece by piece, so that the transport does not buffer a copy of it.

    :param share: where to record the client's progress.
    :returns: a Deferred that fires with the result for the route: the body if it is small, or None once it is written.
    """
    if len(body) <= SMALL_BYTES:
        return succeed(body)
    return ChunkProducer(request, _pieces(body, share)).done.addCallback(lambda _: None)


def _pieces(body: bytes, share: Share | None) -> Iterator[bytes]:
    for begin in range(0, len(body), SMALL_BYTES):
        if share is not None:
            share.has_progressed = True
        yield body[begin : begin + SMALL_BYTES]


@implementer(IPullProducer)
class ChunkProducer:
    """A producer that writes ``chunks`` to a response as fast as the client reads.  ``done`` fires at the end."""

    def __init__(self, request: Request, chunks: Iterator[bytes]) -> None:
        self._request = request
        self._chunks = chunks
        self.done: Deferred[None] = Deferred()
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
