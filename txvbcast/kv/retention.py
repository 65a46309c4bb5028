"""Keep compacted key events on this node until the responses that may need them are complete.

The results of a transaction are read from the key history after it was applied, and a native client fetches large ones
with a second request. A compaction in between must not fail that transaction.

Once the events are released, a request for such results fails, or reports them as ``forgotten``. Below
``DISCARDED_VALUES_LEVEL``, a compaction only makes the values unreadable.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from txvbcast.kv.manager import KeyValueManager
from txvbcast.runtime.steps import run

#: Clients have this many poll intervals to request their results. Intervals are counted instead of seconds, so that a
#: pause of the node does not use them up.
GRACE_POLLS: Final = 10
POLL_INTERVAL_S: Final = 1.0


class ResultRetention:
    """Decides when one store's compacted events leave memory. The limits of the key history also apply to them.

    :param clock: an IReactorTime provider.
    """

    def __init__(self, kv: KeyValueManager, clock: Any) -> None:
        self._kv = kv
        self._clock = clock
        self._responses: set[object] = set()
        self._releasing: Deferred[None] | None = None
        kv.on_compacted = self._start

    @contextmanager
    def responding(self) -> Iterator[None]:
        """Keep compacted events readable while the block builds a response, however long that takes."""
        response = object()
        self._responses.add(response)
        try:
            yield
        finally:
            self._responses.remove(response)

    def stop(self) -> None:
        """Cancel the timer, and let the store release compacted events at once from now on."""
        self._kv.on_compacted = None
        if self._releasing is not None:
            self._releasing.cancel()

    def _start(self) -> None:
        if self._releasing is None:
            self._releasing = Deferred.fromCoroutine(self._release())
            self._releasing.addErrback(lambda failure: failure.trap(CancelledError))

    async def _release(self) -> None:
        while position := self._kv.unreleased_end:
            for _ in range(GRACE_POLLS):
                await deferLater(self._clock, POLL_INTERVAL_S)
            begun = set(self._responses)  # later responses must not postpone the release forever
            while not begun.isdisjoint(self._responses):
                await deferLater(self._clock, POLL_INTERVAL_S)
            await run(self._kv.release_compacted(position), self._clock)
        self._releasing = None
