"""Server-sent events of the key-value store: the changes of some keys, entry by entry of the log."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.web.server import Request

from txvbcast.api.http.kv_json import changed
from txvbcast.api.http.sse import ServerSentEvents, gap
from txvbcast.api.interfaces import ApiHost
from txvbcast.errors import SubmissionError
from txvbcast.kv.change_feed import CHANGES_AT_ONCE, EntryPart, parts
from txvbcast.kv.manager import KeyValueManager

#: The pause before a failed read barrier is tried again.
RETRY_S: Final = 0.25


def frame(part: EntryPart) -> bytes:
    """What an entry of the log has changed, as its lines on the stream.

    Only the last part of an entry has an id: whoever comes back before it begins with the entry anew.
    """
    document = {"kind": "change", "seq": part.seq, "changes": [changed(change) for change in part.changes]}
    if part.is_last:
        return b"id: %d\nevent: change\ndata: %s\n\n" % (part.seq, msgspec.json.encode(document))
    return b"event: change\ndata: %s\n\n" % msgspec.json.encode({**document, "more": True})


class KeyWatch(ServerSentEvents):
    """Writes the changes of the keys that start with ``prefix`` to one request.

    They come from the history of the store, so a client that reads slowly misses nothing as long as that goes back to
    where it is.  Else it hears from where on all is known, and goes on there.
    A client that starts beyond the end of the cluster's log gets the same gap event.

    :param first: the first entry of the log that the client wants to hear of; 0: the first that is known, None: the
        next one.
    """

    def __init__(
        self,
        request: Request,
        node: ApiHost,
        kv: KeyValueManager,
        prefix: str,
        first: int | None,
        keep_alive_s: float,
        clock: IReactorTime,
    ) -> None:
        super().__init__(request, keep_alive_s, clock)
        self._node = node
        self._kv = kv
        self._prefix = prefix.encode()
        self._clock = clock
        self._call: IDelayedCall | None = None
        self._begun = False  # a part of the next entry was told
        self._check: Deferred[None] | None = None
        self._is_beyond_log = False
        if first is None:
            self._go_behind(max(kv.store.watched_after, kv.store.history.last_seq))
        else:
            self._go_behind(first - 1 if first else kv.store.watched_after)

    def _begin(self) -> None:
        """The client knows from the beginning where to go on."""
        self._show_place()
        if self._seen > self._node.applied:
            self._check = Deferred.fromCoroutine(self._check_start())
            self._check.addErrback(lambda failure: failure.trap(CancelledError))

    async def _check_start(self) -> None:
        """Find out whether this node is lagging, or the client's position is from a log that the cluster has lost."""
        while self._seen > self._node.applied and not self._is_beyond_log:
            try:
                await self._node.read_barrier()
            except SubmissionError:
                if not self._follow:
                    break
                await deferLater(self._clock, RETRY_S)
            else:
                self._is_beyond_log = self._seen > self._node.applied
        self._wake()

    def _subscribe(self) -> Callable[[], None]:
        return self._kv.subscribe(self._wake)

    def _wake(self) -> None:
        """Go on in a turn of its own: an entry that is being performed is complete by then."""
        if self._call is None and self._may_write():
            self._call = self._clock.callLater(0.0, self._go_on)

    def _go_on(self) -> None:
        self._call = None
        self._pump()

    def _go_behind(self, seq: int) -> None:
        """Tell next what comes behind that entry."""
        self._seen = seq
        self._place = self._kv.store.history.position_after_entry(seq)

    def _pump(self) -> None:
        if not self._may_write() or self._call is not None:
            return
        store: Any = self._kv.store
        known = store.watched_after
        if self._seen < known or self._is_beyond_log:
            self._request.write(gap(self._seen + 1, known + 1))
            self._begun = self._is_beyond_log = False
            self._go_behind(known)
            self._show_place()
        begin = self._place
        for part in parts(store.history, begin, self._prefix):
            self._tell(part)
            if not self._may_write():
                return
            if self._place - begin >= CHANGES_AT_ONCE:
                self._wake()
                return
        if not self._follow and (self._check is None or self._check.called):
            self._show_place()
            self.close()

    def _tell(self, part: EntryPart) -> None:
        self._place = part.place
        if part.seq <= self._seen:
            return  # the client wants only later ones
        if part.changes or self._begun and part.is_last:
            self._request.write(frame(part))
            self._begun = not part.is_last
        if part.is_last:
            self._seen = part.seq

    def _show_life(self) -> None:
        """Say how far all is told: whoever comes back goes on there, however rarely its own keys change."""
        if self._may_write():
            self._show_place()

    def _show_place(self) -> None:
        self._request.write(b"id: %d\n\n" % self._seen)

    def _stop(self) -> None:
        super()._stop()
        if self._check is not None:
            self._check.cancel()
        if self._call is not None:
            self._call.cancel()
            self._call = None
