"""Keep the listings of native clients between their pages, so that they outlast the key history.

A kept listing is only a cache. Each request names its key range and its history position, so any node can also answer
it from the key history, as after a failover. That node then keeps the rest of the listing.

Most listings finish before the first poll, and are never pinned. The others are pinned once the store has changed,
because writers have to record their changes for a listing until then. From then on, the limit of
:mod:`txvbcast.kv.pinned_ranges` applies.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Any, Final

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import LoopingCall

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.pinned_ranges import PinnedRange, PinnedRanges, Priority
from txvbcast.kv.reader import KvReader, Row, next_page
from txvbcast.runtime.randomness import fresh_random
from txvbcast.runtime.steps import Steps, run
from txvbcast.wire.client_messages import KeySpan
from txvbcast.wire.key_names import key_of

#: The number of listings that a store keeps, a rough choice. Further ones depend on the key history. Each one slows
#: down the writers a little until it is pinned, and then takes up to 16 bytes per key.
LISTINGS_MAX: Final = 128
#: A listing expires after this many polls without a request, which leaves its client time to reconnect. Polls are
#: counted instead of seconds, so that a pause of the node does not use them up.
IDLE_POLLS: Final = 30
POLL_INTERVAL_S: Final = 1.0

#: A user and the ID of one of that user's listings.
type _Name = tuple[str, int]
#: The keys of a page, or None if they can no longer be read; whether more follow; and the listing's ID, or 0.
type Page = tuple[Sequence[Row] | None, bool, int]


@attrs.define(eq=False)
class _KeptListing:
    """A listing with its latest page, which a client requests again if the response was lost.

    :ivar source: the end of its range, its history position, and the store's ``jump_seq``.
    :ivar key: the key from which the page was requested.
    :ivar rows: the keys after the page.
    :ivar left: their number.
    """

    source: tuple[bytes | None, int, int]
    revision: int
    key: bytes
    page: Sequence[Row]
    rows: Iterator[Row]
    left: int
    idle_polls: int = 0
    pinned: PinnedRange | None = None
    pinning: Deferred[None] | None = None

    @property
    def next_key(self) -> bytes:
        """The key from which the next page is requested."""
        return key_of(self.page[-1][0]) + b"\0"

    def advance(self) -> None:
        """Replace the page with the next one."""
        self.key, self.page = self.next_key, next_page(self.rows)
        self.left -= len(self.page)
        if not self.left:
            self.rows = iter(())
        self._update_pinned()

    def use(self, pinned: PinnedRange, steps: Steps[None]) -> None:
        """Read the further pages from ``pinned``. A page that overtakes the ``steps`` that fill it runs them itself."""
        self.pinned, self.rows = pinned, chain.from_iterable(pinned for _ in chain([None], steps, [None]))
        self._update_pinned()

    def _update_pinned(self) -> None:
        if self.pinned is not None:
            self.pinned.page = self.page
            self.pinned.priority = Priority.LISTING if self.left else Priority.FINISHED_LISTING


class PagedListings:
    """The listings that one key-value store keeps. They belong to users, and survive the loss of a connection.

    :param clock: an IReactorTime provider.
    """

    def __init__(self, kv: KeyValueManager, pins: PinnedRanges, clock: Any) -> None:
        self._kv = kv
        self._pins = pins
        self._clock = clock
        self._kept: dict[_Name, _KeptListing] = {}
        self._is_stopped = False
        self._polls = LoopingCall(self._poll)
        self._polls.clock = clock

    def page(self, reader: KvReader, user: str, span: KeySpan, position: int) -> Steps[Page]:
        """Return the first keys of a range at a history position, and keep the listing if it has more.

        The caller must have checked that ``user`` may read the range.
        """
        listing_id, source = span.listing or 0, (span.end, position, self._kv.store.jump_seq)
        while (kept := self._kept.get((user, listing_id))) and kept.source == source:
            kept.idle_polls = 0
            if kept.left and kept.next_key <= span.key:
                kept.advance()
            if kept.key == span.key:
                return kept.page, bool(kept.left), listing_id
            if not kept.left or span.key < kept.next_key:
                break
            yield  # another node has sent some pages
        revision = reader.revision_at(position)
        if revision is None or span.revision and span.revision != revision:  # a recovery has reused the position
            return None, False, 0
        found = yield from reader.range_at(span.key, span.end, position)
        rows = iter(found)
        page = next_page(rows)
        if left := len(found) - len(page):
            kept = _KeptListing(source, revision, span.key, page, rows, left)
            return page, True, self._keep((user, listing_id or fresh_random()), kept)
        return page, False, 0

    def stop(self) -> None:
        """Release all listings and cancel the timers, and keep no listing from now on."""
        self._is_stopped = True
        for name in tuple(self._kept):
            self._release(name)

    def _keep(self, name: _Name, kept: _KeptListing) -> int:
        """Keep a listing if there is room, and if its name is unused. Return its ID, or 0 if it is not kept."""
        if self._is_stopped or name in self._kept:
            return 0
        if len(self._kept) >= LISTINGS_MAX:
            finished = next((other for other, each in self._kept.items() if not each.left), None)
            if finished is None:
                return 0
            self._release(finished)
        self._kept[name] = kept
        if not self._polls.running:
            self._polls.start(POLL_INTERVAL_S, now=False)
        return name[1]

    def _release(self, name: _Name) -> None:
        kept = self._kept.pop(name)
        kept.page, kept.rows = (), iter(())  # the traceback of the cancellation refers to the listing
        if kept.pinning is not None:
            kept.pinning.cancel()
        if not self._kept:
            self._polls.stop()

    def _poll(self) -> None:
        for name, kept in tuple(self._kept.items()):
            kept.idle_polls += 1
            if kept.idle_polls > IDLE_POLLS:
                self._release(name)
            elif kept.pinning is None and kept.revision != self._kv.store.revision:
                kept.pinning = Deferred.fromCoroutine(self._pin(name, kept))
                kept.pinning.addErrback(lambda failure: failure.trap(CancelledError))

    async def _pin(self, name: _Name, kept: _KeptListing) -> None:
        """Pin the rest of a listing, and count it towards the limit until this coroutine is cancelled."""
        pinned, steps = self._pins.pin(kept.rows, kept.revision)
        kept.use(pinned, steps)
        try:
            await run(steps, self._clock)
            with self._pins.sending(pinned, partial(self._release, name)):
                await Deferred()
        finally:
            steps.close()
            pinned.clear()
