"""etcd's Observe stream, which reports each leader of an election and each of its proclamations, in order."""

from collections.abc import Callable
from heapq import nsmallest
from itertools import groupby
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from txvbcast.api.etcd.backend import Backend, call_error
from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.permissions import denial, queue_range
from txvbcast.api.etcd.proto.messages import LeaderRequest, LeaderResponse
from txvbcast.api.grpc.calls import CallStream
from txvbcast.api.grpc.dispatch import STOPPED
from txvbcast.errors import Forbidden
from txvbcast.kv.reader import CommandFailed, Row
from txvbcast.kv.watches.cursor import REVISION, Batch, Cursor
from txvbcast.kv.watches.subscription import Watch
from txvbcast.security.access import Action
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_operations import CommandFailure
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: The number of candidates that an observer remembers. It reads the election again when all of them have left.
CANDIDATES_MAX: Final = 128


class Observer:
    """The server side of an Observe stream. It replays the events of an election's keys on the oldest candidates.

    Implements :class:`txvbcast.kv.watches.subscription.WatchSink`.
    """

    def __init__(self, node: Backend, clock: IReactorTime, stream: CallStream) -> None:
        self._node = node
        self._clock = clock
        self._stream = stream
        self._candidates: dict[str, StoredValue] = {}  # oldest first
        self._has_more = False  # there may be younger candidates
        self._leader: Row | None = None  # as last reported
        self._key_range = queue_range(b"")
        self._watch: Watch | None = None
        self._reading: Deferred[None] = succeed(None)
        self._release_permission: Callable[[], None] = lambda: None
        stream.on_drain = lambda: stream.end(STOPPED)

    def received(self, message: LeaderRequest) -> None:
        """Start observing the election specified in the request."""
        self.lost()
        auth, self._key_range, self._leader = self._stream.caller.auth, queue_range(message.name), None
        try:
            self._release_permission = self._node.access.hold(
                auth, Action.READ, self._key_range, lambda error: self._stream.end(denial(auth))
            )
        except Forbidden as error:
            raise denial(auth) from error
        self._restart(None)

    def half_closed(self) -> None:
        """Keep the stream open after the client has finished sending, because it still reads responses."""

    def ready(self) -> None:
        """Continue with the events that were held back while the stream was full."""
        if self._watch is not None:
            self._watch.resume()

    def lost(self) -> None:
        """Stop observing the election."""
        self._reading.cancel()
        if self._watch is not None:
            self._watch.cancel()
        self._release_permission()

    # --- reading the candidates ---

    def _restart(self, revision: int | None) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._reading = Deferred.fromCoroutine(self._read(revision))
        self._reading.addErrback(lambda failure: failure.trap(CancelledError))

    async def _read(self, revision: int | None) -> None:
        """Read the candidates, and watch them from there on.

        :param revision: the revision to read, unless the key history begins later. None for the current one.
        """
        kv, keys = self._node.kv, self._key_range
        await deferLater(self._clock, 0.0)  # a watch must not start while an entry is being applied
        reader = await kv.reader(is_range=True)
        oldest = kv.watches.oldest(REVISION)
        has_gap = revision is not None and revision < oldest
        revision = kv.revision if revision is None else min(max(revision, oldest), kv.revision)
        found = await kv.run(reader.range_of_revision(keys.key, keys.end, revision))
        self._candidates = dict(nsmallest(CANDIDATES_MAX, found, key=lambda row: row[1].created))
        self._has_more = len(found) > CANDIDATES_MAX
        if has_gap and not self._has_missed_nothing():
            self._stream.end(call_error(CommandFailed(CommandFailure.COMPACTED)))
            return
        self._watch = kv.watches.add(keys, Cursor(REVISION, revision + 1), self)
        self._report(revision)
        kv.watches.start(self._watch)

    def _has_missed_nothing(self) -> bool:
        """Return whether the reported leader still leads, and has proclaimed nothing but its present value since."""
        if self._leader is None:
            return False
        name, reported = self._leader
        value = self._candidates.get(name)
        return value is not None and value.created == reported.created and value.writes <= reported.writes + 1

    # --- events ---

    @property
    def is_full(self) -> bool:
        """Whether the stream's send buffer is full."""
        return self._stream.is_full

    def on_batch(self, batch: Batch) -> None:
        """Report the leader after each complete revision. A transaction may delete a leader with its successors."""
        for revision, events in groupby(batch.events, REVISION.number_of):
            for event in sorted(events, key=lambda event: key_of(event.name)):
                self._apply(event)
            if revision != batch.unfinished and not self._complete(revision):
                return
        if not batch.events and batch.continued not in (0, batch.unfinished):
            self._complete(batch.continued)

    def on_compacted(self, oldest: int) -> None:
        """Continue at the start of the key history, or fail if a proclamation may have been dropped."""
        self._restart(oldest - 1)

    def _apply(self, event: KeyEvent) -> None:
        candidates = self._candidates
        if not event.after.writes:
            candidates.pop(event.name, None)
        elif event.name in candidates or not self._has_more and len(candidates) < CANDIDATES_MAX:
            candidates[event.name] = event.after
        else:
            self._has_more = True

    def _complete(self, revision: int) -> bool:
        """Report the leader as of ``revision``. Return False if the candidates must first be read again."""
        if self._has_more and not self._candidates:
            self._restart(revision)
            return False
        self._report(revision)
        return True

    def _report(self, revision: int) -> None:
        leader = next(iter(self._candidates.items()), None)
        if leader is not None and leader != self._leader:
            self._stream.send(LeaderResponse(header=self._node.header(revision), kv=key_value(*leader)))
        self._leader = leader
