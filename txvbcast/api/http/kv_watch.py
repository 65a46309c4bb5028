"""Stream key changes as server-sent events, one event per log entry."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.web.server import Request

from txvbcast.api.http.kv_json import key_event_json
from txvbcast.api.http.problems import problem_from
from txvbcast.api.http.site import abort_connection
from txvbcast.api.http.sse import ServerSentEvents, gap
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.api.listeners.send_queue import SendQueue
from txvbcast.api.listeners.watch_memory import MemoryGate
from txvbcast.errors import NoQuorum, SubmissionError
from txvbcast.events import Event
from txvbcast.kv.versions import VersionOf
from txvbcast.kv.watches.cursor import ENTRY, Batch, Cursor
from txvbcast.kv.watches.engine import Watches
from txvbcast.kv.watches.subscription import Watch
from txvbcast.node.interfaces import AdminNode
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

#: The delay before a failed read barrier is retried.
RETRY_S: Final = 0.25


def frame(seq: int, changes: Sequence[KeyEvent], is_last: bool, version_of: VersionOf) -> bytes:
    """Encode some or all of a log entry's key changes as a server-sent event.

    Only an entry's last event has an ID. A client that reconnects in the middle of an entry therefore receives the
    whole entry again.
    """
    document = {"kind": "change", "seq": seq, "changes": [key_event_json(each, version_of) for each in changes]}
    if is_last:
        return b"id: %d\nevent: change\ndata: %s\n\n" % (seq, msgspec.json.encode(document))
    return b"event: change\ndata: %s\n\n" % msgspec.json.encode({**document, "more": True})


class KeyWatch(ServerSentEvents):
    """A stream of the changes to the keys in ``key_range``.

    Changes are read from the key history, so a slow client misses nothing while the history still covers its position.
    Otherwise it receives a gap event, and continues from the oldest available entry.  A client that starts beyond the
    end of a recovered cluster's log receives the same gap event. If the node loses its quorum, the stream ends with
    an error event. Implements :class:`txvbcast.kv.watches.subscription.WatchSink`.

    :param first: the seq of the first entry to send, 0 for the oldest available entry, or None for the next new one.
    """

    def __init__(
        self,
        request: Request,
        node: AdminNode,
        watches: Watches,
        key_range: KeyRange,
        first: int | None,
        keep_alive_s: float,
        clock: IReactorTime,
        budget: ResponseBudget,
    ) -> None:
        super().__init__(request, keep_alive_s, clock)
        self._node = node
        self._budget = budget
        self._queue = SendQueue(
            budget, lambda data, _: request.write(data), lambda: self.is_full, partial(abort_connection, request)
        )
        self._is_closing = False  # whether the stream ends once the queue is empty
        self._watches = watches
        self._key_range = key_range
        self._clock = clock
        self._first = watches.upcoming(ENTRY) if first is None else first or watches.oldest(ENTRY)
        self._watch: Watch  # from the start of the stream
        self._begun = False  # whether a part of the next entry has been sent
        self._position = 0  # the last one that was sent, which the next must not precede
        self._check: Deferred[None] | None = None
        self._is_checking = False

    def _begin(self) -> None:
        self._is_checking = self._first > self._node.applied + 1
        self._watch_from(self._first)
        if self._is_checking:
            self._check = Deferred.fromCoroutine(self._check_start())
            self._check.addErrback(lambda failure: failure.trap(CancelledError))

    def _watch_from(self, first: int) -> None:
        """Start at the entry ``first``. The position is sent, so that the client can resume before any change."""
        self._begun, self._position = False, 0
        gate = MemoryGate(self._budget, is_json=True)
        self._watch = self._watches.add(self._key_range, Cursor(ENTRY, first), self, gate)
        self._send_position()
        self._watches.start(self._watch)

    async def _check_start(self) -> None:
        """Check a watch whose start position is beyond the last entry that this node has applied.

        After a read barrier, either this node has caught up, or the position is beyond the end of the cluster's log.
        The client then receives a gap event if a recovery, such as a restore from a backup, may be the cause.
        """
        while self._first > self._node.applied + 1:
            try:
                await self._node.read_barrier()
            except SubmissionError:
                if not self._follow:
                    break
                await deferLater(self._clock, RETRY_S)
                continue
            if self._watches.may_be_lost(self._first, self._node.applied):
                self._is_checking = False
                self._watch.cancel()
                self.on_compacted(self._watches.oldest(ENTRY))
            break
        self._is_checking = False
        self._close_if_done()

    @property
    def is_full(self) -> bool:
        """Whether the client reads too slowly."""
        return not self._may_write()

    def on_batch(self, batch: Batch) -> None:
        """Send one event for each log entry, or part of an entry, that changed a watched key."""
        form = (KeyWatch, self._begun)
        if form not in batch.encoded:
            frames = []
            for seq, changes in batch.entries():
                if changes or self._begun:
                    self._begun = seq == batch.unfinished
                    frames.append(frame(seq, changes, not self._begun, self._watches.version_of))
            batch.encoded[form] = b"".join(frames), self._begun
        data, self._begun = batch.encoded[form]
        if data:
            self._queue.send(data)
        self._close_if_done()

    def on_compacted(self, oldest: int) -> None:
        """Send a gap event, and continue at the oldest available entry."""
        self._queue.send(gap(self._watch.cursor.next, oldest))
        self._watch_from(oldest)
        self._close_if_done()

    def close(self) -> None:
        """End the watch, and close the stream after the event that is being sent."""
        if self._queue.is_busy:
            self._is_closing = True
            self._end_watch()
        else:
            super().close()

    def _pump(self) -> None:
        self._queue.flush()
        if self._is_closing:
            self.close()
        else:
            self._watch.resume()
            self._close_if_done()

    def _close_if_done(self) -> None:
        if not (self._follow or self._watch.is_behind or self._is_checking or self.done.called):
            self._send_position()
            self.close()

    def _subscribe(self) -> Callable[[], None]:
        return self._node.events.subscribe(self._on_event)

    def _on_event(self, event: Event) -> None:
        if event["kind"] == "quorum_lost":
            problem = problem_from(NoQuorum(f"{event['reason']}; resume the watch on another node"))
            data = msgspec.json.encode({"kind": "error", **problem.to_json()})
            self._queue.send(b"event: error\ndata: %s\n\n" % data)
            self.close()

    def _send_keep_alive(self) -> None:
        """Send the current position, so that the client can resume from there even if its keys rarely change."""
        if self._may_write():
            self._send_position()

    def _send_position(self) -> None:
        self._position = max(self._position, self._watches.delivered_seq(self._watch))
        self._queue.send(b"id: %d\n\n" % self._position)

    def _stop(self) -> None:
        self._end_watch()
        self._queue.clear()

    def _end_watch(self) -> None:
        super()._stop()
        self._watch.cancel()
        if self._check is not None and self._is_checking:
            self._check.cancel()
