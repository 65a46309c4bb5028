"""etcd's Watch service: every change of some keys, in order, from any revision that is known.

Whoever keeps up is told of changes as they are performed: those who watch the same keys share the work.  A slow reader
continues from the key history when it has read what was sent, and is cancelled only if that history was compacted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.interfaces import IReactorTime

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.convert import end_of, key_value
from txvbcast.api.etcd.permissions import cancel_reason
from txvbcast.api.etcd.proto.enums import EventType, FilterType
from txvbcast.api.etcd.proto.messages import Event, KeyValue, WatchResponse
from txvbcast.api.etcd.proto.services import streaming
from txvbcast.api.grpc.calls import CallError, CallStream, Code, Method
from txvbcast.errors import Forbidden
from txvbcast.kv.range_index import RangeIndex
from txvbcast.security.access import Action
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: So many changes are looked at in one go for a watch that is behind, or so many that have as much as a fragment.
CHANGES_AT_ONCE: Final = 2000
#: A quiet watch that wants to know hears so often how far the store is.
PROGRESS_S: Final = 600.0
#: How often it is looked which ones are quiet.
POLL_INTERVAL_S: Final = 60.0
#: Of an answer, where the client takes it in fragments.
FRAGMENT_BYTES: Final = 1 << 20
#: Of one stream, with those that have ended and that the client has not cancelled.
WATCHES_MAX: Final = 100_000

_FILTERS: Final[Mapping[int, EventType]] = {
    FilterType.NOPUT: EventType.PUT,
    FilterType.NODELETE: EventType.DELETE,
}

EMPTY_RANGE: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
TOO_MANY: Final = CallError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many watches on one stream")


class WatchOptions(msgspec.Struct, frozen=True):
    """What a watch is told of a change, and how.

    :ivar compacted: the compaction revision if the watch starts there, otherwise 0. As in etcd, the events of that
        revision have no previous values.
    :ivar left_out: the types of events that it does not want.
    """

    compacted: int
    has_before: bool
    is_fragmented: bool
    left_out: frozenset[int]

    def answers(self, changes: Sequence[KeyEvent], node: Backend) -> list[Any]:
        """The messages that tell of these changes, without the id of a watch."""
        events = self._events(changes)
        if not events:
            return []
        *parts, last = _fragments(events) if self.is_fragmented else (events,)
        header = node.header()
        fragments = [WatchResponse(header=header, fragment=True, events=part) for part in parts]
        return [*fragments, WatchResponse(header=header, events=last)]

    def _events(self, changes: Sequence[KeyEvent]) -> list[Any]:
        befores = _befores(changes) if self.has_before else repeat(None)
        return [
            _event(change, before if change.after.modified > self.compacted else None)
            for change, before in zip(changes, befores, strict=False)
            if _type_of(change) not in self.left_out
        ]


@attrs.define(eq=False)
class EtcdWatch:
    """One of a stream.

    :ivar start_revision: the revision that the client asked to start at, or 0 if it did not name one.
    :ivar next_revision: changes before this revision were sent already, or are not wanted.
    :ivar told_s: when it was told something last.
    :ivar let_go: it is not to be ended any more when its client may not read these keys.
    :ivar is_behind: the watch reads the key history from ``next_revision`` instead of receiving new changes.
    :ivar is_catching_up: it goes on in the next turn.
    """

    id: int
    span: KeyRange
    stream: WatchStream
    manner: WatchOptions
    start_revision: int
    next_revision: int
    wants_progress: bool
    told_s: float
    let_go: Callable[[], None]
    is_behind: bool = False
    is_catching_up: bool = False


def _type_of(change: KeyEvent) -> EventType:
    return EventType.PUT if change.after.count else EventType.DELETE


def _befores(changes: Sequence[KeyEvent]) -> Iterator[StoredValue | None]:
    """What the key of each change held before the whole transaction, unless this creates the key."""
    firsts: dict[str, KeyEvent] = {}
    for change in changes:
        first = firsts.get(change.name)
        if first is None or first.after.modified != change.after.modified:
            first = firsts[change.name] = change
        yield None if change.after.count == 1 else first.before


def _event(change: KeyEvent, value_before: StoredValue | None) -> Any:
    before = None if value_before is None else key_value(change.name, value_before)
    if change.after.count:
        return Event(kv=key_value(change.name, change.after), prev_kv=before)
    gone = KeyValue(key=key_of(change.name), mod_revision=change.after.modified)
    return Event(type=EventType.DELETE, kv=gone, prev_kv=before)


class WatchService:
    """All watches on a node."""

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self.node = node
        self.clock = clock
        self.watches: RangeIndex[EtcdWatch] = RangeIndex()
        self._place = 0  # the history position and the revision up to which changes were dispatched
        self._revision = 0
        self._listens = False

    def methods(self) -> Sequence[Method]:
        """The one call."""
        return (streaming("/etcdserverpb.Watch/Watch", lambda stream: WatchStream(self, stream)),)

    def add(self, watch: EtcdWatch) -> None:
        """Tell it of what comes."""
        if not self._listens:
            self._listens = True
            self._place, self._revision = self.node.store.history.end, self.node.store.revision
            self.node.kv.subscribe(self._on_performed)
        self.watches.add(watch.span, watch)

    def remove(self, watch: EtcdWatch) -> None:
        """It hears no more."""
        self.watches.remove(watch.span, watch)

    def _on_performed(self) -> None:
        """Dispatch the changes of one entry, or of all the entries that a snapshot replaces."""
        store = self.node.store
        place, self._place = self._place, store.history.end
        revision, self._revision = self._revision, store.revision
        if not self.watches:
            return
        oldest = store.watched_from
        if revision + 1 < oldest:
            for watch in tuple(self.watches):
                if not watch.is_behind and watch.next_revision < oldest:
                    watch.stream.cancel_compacted(watch)
            place = store.history.position_after(oldest - 1)
        while place < self._place and (changes := tuple(_some(store.history.since(place)))):
            place += len(changes)
            self._dispatch(changes)

    def _dispatch(self, changes: Sequence[KeyEvent]) -> None:
        concerned: dict[int, tuple[dict[EtcdWatch, None], list[KeyEvent]]] = {}
        for change in changes:
            for group in self.watches.groups(key_of(change.name)):
                concerned.setdefault(id(group), (group, []))[1].append(change)
        for group, found in concerned.values():
            self._tell(tuple(group), found)

    def _tell(self, watches: Sequence[EtcdWatch], changes: Sequence[KeyEvent]) -> None:
        """Those who watch in one manner share the messages."""
        answers: dict[tuple[WatchOptions, int], list[Any]] = {}
        first, last = changes[0].after.modified, changes[-1].after.modified
        for watch in watches:
            if watch.is_behind or watch.next_revision > last:
                continue
            start = max(watch.next_revision, first)
            if watch.stream.is_full:
                watch.next_revision, watch.is_behind = start, True
                continue
            found = answers.get((watch.manner, start))
            if found is None:
                wanted = [change for change in changes if change.after.modified >= start]
                found = answers[watch.manner, start] = watch.manner.answers(wanted, self.node)
            watch.next_revision = last + 1
            watch.stream.tell(watch, found)


class WatchStream:
    """A client's stream of watches."""

    def __init__(self, service: WatchService, stream: CallStream) -> None:
        self._service = service
        self._node = service.node
        self._stream = stream
        self._watches: dict[int, EtcdWatch] = {}
        self._taken: set[int] = set()  # also by watches that have ended by themselves
        self._next_id = 0
        self._is_asked = False
        self._timer = service.clock.callLater(POLL_INTERVAL_S, self._look)

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        return self._stream.is_full

    def received(self, message: Any) -> None:
        """The client wants another watch, or none of one any more, or to know how far it is."""
        kind = message.WhichOneof("request_union")
        if kind == "create_request":
            self._create(message.create_request)
        elif kind == "cancel_request" and message.cancel_request.watch_id in self._taken:
            watch_id = message.cancel_request.watch_id
            self._taken.remove(watch_id)
            if watch_id in self._watches:
                self._forget(self._watches[watch_id])
            self._send(watch_id, canceled=True)
            self._tell_progress()
        elif kind == "progress_request":
            self._is_asked = True
            self._tell_progress()

    def _create(self, request: Any) -> None:
        request.key = request.key or b"\0"
        span = KeyRange(request.key, end_of(request))
        is_empty = span.end is not None and span.end <= span.key
        if is_empty or request.watch_id and request.watch_id in self._taken:
            self._send(-1, created=True, canceled=True, cancel_reason=EMPTY_RANGE if is_empty else DUPLICATE_ID)
            return
        watch_id = request.watch_id or self._free_id()
        if len(self._taken) >= WATCHES_MAX:
            raise TOO_MANY
        try:
            let_go = self._node.access.hold(
                self._stream.caller.auth, Action.READ, span, lambda error: self._deny(watch_id)
            )
        except Forbidden:
            self._send(-1, created=True, canceled=True, cancel_reason=cancel_reason(self._stream.caller.auth))
            return
        self._taken.add(watch_id)
        store, now_s = self._node.store, self._service.clock.seconds()
        start = request.start_revision
        manner = WatchOptions(
            compacted=start if start == store.compacted_at else 0,
            has_before=request.prev_kv,
            is_fragmented=request.fragment,
            left_out=frozenset(_FILTERS[each] for each in request.filters if each in _FILTERS),
        )
        watch = EtcdWatch(
            watch_id, span, self, manner, start, start or store.revision + 1, request.progress_notify, now_s, let_go
        )
        self._send(watch_id, created=True)
        if start and start < store.watched_from:
            answer = WatchResponse(watch_id=watch_id, canceled=True, compact_revision=store.watched_from)
            answer.header.CopyFrom(self._node.header())
            answer.header.revision = 0
            self._stream.send(answer)
            let_go()
            return
        self._watches[watch_id] = watch
        self._service.add(watch)
        if watch.next_revision <= store.revision:
            watch.is_behind = True
            self._catch_up(watch)

    def _deny(self, watch_id: int) -> None:
        """The client may not read the keys of a watch any more."""
        self._forget(self._watches[watch_id])
        self._send(watch_id, canceled=True, cancel_reason=cancel_reason(self._stream.caller.auth))
        self._tell_progress()

    def _tell_progress(self) -> None:
        """Answer a progress request once no watch is behind: the client relies on having every event up to there.

        As in etcd, the request is dropped if a watch has not started yet.
        """
        if self._is_asked and not any(watch.is_behind for watch in self._watches.values()):
            self._is_asked = False
            if all(map(self._has_started, self._watches.values())):
                self._send(-1)

    def _has_started(self, watch: EtcdWatch) -> bool:
        """Clients resume after the last progress notification, so an earlier one would make them repeat events."""
        revision: int = self._node.store.revision
        return watch.start_revision <= revision

    def _free_id(self) -> int:
        """For a client that has not chosen one."""
        while self._next_id in self._taken:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # --- events ---------------------------------------------------------------------------------

    def tell(self, watch: EtcdWatch, answers: Sequence[Any]) -> None:
        """Its keys have changed, as these messages say."""
        if not answers:
            return
        watch.told_s = self._service.clock.seconds()
        for answer in answers:
            answer.watch_id = watch.id
            self._stream.send(answer)

    def _catch_up(self, watch: EtcdWatch) -> None:
        """Tell a watch that is behind of some changes, as many as the client takes."""
        if watch.is_catching_up or not watch.is_behind or self.is_full:
            return
        store = self._node.store
        if watch.next_revision < store.watched_from:
            self.cancel_compacted(watch)
            return
        place = store.history.position_after(watch.next_revision - 1)
        some = tuple(_some(store.history.since(place)))
        watch.is_behind = place + len(some) < store.history.end
        watch.next_revision = (some[-1].after.modified if watch.is_behind else store.revision) + 1
        changes = [change for change in some if watch.span.has(key_of(change.name))]
        self.tell(watch, watch.manner.answers(changes, self._node))
        if not watch.is_behind:
            self._tell_progress()
            return
        watch.is_catching_up = True
        self._service.clock.callLater(0.0, self._go_on, watch)

    def _go_on(self, watch: EtcdWatch) -> None:
        watch.is_catching_up = False
        if self._watches.get(watch.id) is watch:
            self._catch_up(watch)

    def cancel_compacted(self, watch: EtcdWatch) -> None:
        """Cancel a watch that needs compacted revisions."""
        self._forget(watch)
        self._send(watch.id, canceled=True, compact_revision=self._node.store.watched_from)
        self._tell_progress()

    # --- life -------------------------------------------------------------------------------------

    def _look(self) -> None:
        self._timer = self._service.clock.callLater(POLL_INTERVAL_S, self._look)
        now_s = self._service.clock.seconds()
        for watch in self._watches.values():
            is_due = watch.wants_progress and now_s - watch.told_s >= PROGRESS_S
            if is_due and not watch.is_behind and self._has_started(watch):
                watch.told_s = now_s
                self._send(watch.id)

    def _send(self, watch_id: int, **facts: Any) -> None:
        self._stream.send(WatchResponse(header=self._node.header(), watch_id=watch_id, **facts))

    def _forget(self, watch: EtcdWatch) -> None:
        del self._watches[watch.id]
        watch.let_go()
        self._service.remove(watch)

    def half_closed(self) -> None:
        """The client still listens."""

    def ready(self) -> None:
        """The client has read what was sent: go on where it was."""
        for watch in tuple(self._watches.values()):
            self._catch_up(watch)

    def lost(self) -> None:
        """Nobody listens any more."""
        self._timer.cancel()
        for watch in tuple(self._watches.values()):
            self._forget(watch)


def _some(changes: Iterator[KeyEvent]) -> Iterator[KeyEvent]:
    """The first of them, up to the end of a revision."""
    last = size_bytes = 0
    for count, change in enumerate(changes):
        if change.after.modified != last and (count >= CHANGES_AT_ONCE or size_bytes >= FRAGMENT_BYTES):
            return
        last = change.after.modified
        size_bytes += len(change.after.value) + (len(change.before.value) if change.before is not None else 0)
        yield change


def _fragments(events: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Parts of as many events as fit, one at least."""
    part: list[Any] = []
    size_bytes = 0
    for event in events:
        size_bytes += event.ByteSize()
        if part and size_bytes > FRAGMENT_BYTES:
            yield part
            part, size_bytes = [], event.ByteSize()
        part.append(event)
    yield part
