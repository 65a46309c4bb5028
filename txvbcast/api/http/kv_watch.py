"""Stream key changes as server-sent events, one event per log entry."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.web.server import Request

from txvbcast.api.http.kv_json import key_event_json
from txvbcast.api.http.sse import ServerSentEvents, gap
from txvbcast.api.interfaces import ApiHost
from txvbcast.errors import SubmissionError
from txvbcast.kv.change_feed import CHANGES_AT_ONCE, EntryPart, parts
from txvbcast.kv.manager import KeyValueManager

#: The delay before a failed read barrier is retried.
RETRY_S: Final = 0.25


def frame(part: EntryPart) -> bytes:
    """Encode some or all of a log entry's key changes as a server-sent event.

    Only an entry's last event has an ID. A client that reconnects in the middle of an entry therefore receives the
    whole entry again.
    """
    document = {"kind": "change", "seq": part.seq, "changes": [key_event_json(change) for change in part.changes]}
    if part.is_last:
        return b"id: %d\nevent: change\ndata: %s\n\n" % (part.seq, msgspec.json.encode(document))
    return b"event: change\ndata: %s\n\n" % msgspec.json.encode({**document, "more": True})


class KeyWatch(ServerSentEvents):
    """A stream of the changes to the keys that start with ``prefix``.

    Changes are read from the key history, so a slow client misses nothing while the history still covers its position.
    Otherwise it receives a gap event, and continues from the oldest available entry.  A client that starts beyond the
    end of the cluster's log receives the same gap event.

    :param first: the seq of the first entry to send, 0 for the oldest available entry, or None for the next new one.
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
        self._begun = False  # whether a part of the next entry has been sent
        self._check: Deferred[None] | None = None
        self._is_beyond_log = False
        if first is None:
            self._seek_after(max(kv.store.watched_after, kv.store.history.last_seq))
        else:
            self._seek_after(first - 1 if first else kv.store.watched_after)

    def _begin(self) -> None:
        """Send the watch's starting position, so that the client can resume even if no change has arrived yet."""
        self._send_position()
        if self._seen > self._node.applied:
            self._check = Deferred.fromCoroutine(self._check_start())
            self._check.addErrback(lambda failure: failure.trap(CancelledError))

    async def _check_start(self) -> None:
        """Check a watch whose start position is beyond the last entry that this node has applied.

        After a read barrier, either this node has caught up, or the position is beyond the end of the cluster's log, as
        after a restore from a backup. In that case the client receives a gap event.
        """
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
        """Resume the watch in a later reactor turn, so that it never sees a partially applied log entry."""
        if self._call is None and self._may_write():
            self._call = self._clock.callLater(0.0, self._resume)

    def _resume(self) -> None:
        self._call = None
        self._pump()

    def _seek_after(self, seq: int) -> None:
        """Move the watch's position to just after the entry ``seq``."""
        self._seen = seq
        self._position = self._kv.store.history.position_after_entry(seq)

    def _pump(self) -> None:
        if not self._may_write() or self._call is not None:
            return
        store: Any = self._kv.store
        known = store.watched_after
        if self._seen < known or self._is_beyond_log:
            self._request.write(gap(self._seen + 1, known + 1))
            self._begun = self._is_beyond_log = False
            self._seek_after(known)
            self._send_position()
        begin = self._position
        for part in parts(store.history, begin, self._prefix):
            self._send_part(part)
            if not self._may_write():
                return
            if self._position - begin >= CHANGES_AT_ONCE:
                self._wake()
                return
        if not self._follow and (self._check is None or self._check.called):
            self._send_position()
            self.close()

    def _send_part(self, part: EntryPart) -> None:
        self._position = part.place
        if part.seq <= self._seen:
            return  # the client asked only for later entries
        if part.changes or self._begun and part.is_last:
            self._request.write(frame(part))
            self._begun = not part.is_last
        if part.is_last:
            self._seen = part.seq

    def _send_keep_alive(self) -> None:
        """Send the current position, so that the client can resume from there even if its keys rarely change."""
        if self._may_write():
            self._send_position()

    def _send_position(self) -> None:
        self._request.write(b"id: %d\n\n" % self._seen)

    def _stop(self) -> None:
        super()._stop()
        if self._check is not None:
            self._check.cancel()
        if self._call is not None:
            self._call.cancel()
            self._call = None
