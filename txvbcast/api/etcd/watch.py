"""etcd's Watch service: stream all changes to a key range in order, from any revision in the key history.

Watches that keep up receive changes as they are applied, and watches on the same range share the responses. A slow
reader continues from the key history once it has read what was sent, and is cancelled only if that history was
compacted.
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

#: The number of events processed per step. A step also ends once its values reach :data:`FRAGMENT_BYTES`.
CHANGES_AT_ONCE: Final = 2000
#: The interval between progress notifications for an idle watch with ``progress_notify``.
PROGRESS_S: Final = 600.0
#: The interval between checks for idle watches.
POLL_INTERVAL_S: Final = 60.0
#: The size of a response fragment, for watches that accept fragments.
FRAGMENT_BYTES: Final = 1 << 20
#: The maximum number of watches on one stream, including ended ones that the client has not cancelled.
WATCHES_MAX: Final = 100_000

_FILTERS: Final[Mapping[int, EventType]] = {
    FilterType.NOPUT: EventType.PUT,
    FilterType.NODELETE: EventType.DELETE,
}

EMPTY_RANGE: Final = "mvcc: watcher range is empty"
DUPLICATE_ID: Final = "mvcc: duplicate watch ID provided on the WatchStream"
TOO_MANY: Final = CallError(Code.RESOURCE_EXHAUSTED, "etcdserver: too many watches on one stream")


class WatchOptions(msgspec.Struct, frozen=True):
    """The options that determine which events a watch receives, and in which form.

    :ivar compacted: the compaction revision if the watch starts there, otherwise 0. As in etcd, the events of that
        revision have no previous values.
    :ivar prev_kv: whether events include the key's previous value.
    :ivar is_fragmented: whether large responses are split into fragments.
    :ivar filtered: the event types to omit.
    """

    compacted: int
    prev_kv: bool
    is_fragmented: bool
    filtered: frozenset[int]

    def responses(self, changes: Sequence[KeyEvent], node: Backend) -> list[Any]:
        """Build the WatchResponse messages for these changes, without a watch ID."""
        events = self._events(changes)
        if not events:
            return []
        *parts, last = _fragments(events) if self.is_fragmented else (events,)
        header = node.header()
        fragments = [WatchResponse(header=header, fragment=True, events=part) for part in parts]
        return [*fragments, WatchResponse(header=header, events=last)]

    def _events(self, changes: Sequence[KeyEvent]) -> list[Any]:
        previous = _previous_values(changes) if self.prev_kv else repeat(None)
        return [
            _event(change, before if change.after.modified > self.compacted else None)
            for change, before in zip(changes, previous, strict=False)
            if _type_of(change) not in self.filtered
        ]


@attrs.define(eq=False)
class EtcdWatch:
    """One watch on a watch stream.

    :ivar start_revision: the revision that the client asked to start at, or 0 if it did not name one.
    :ivar next_revision: changes before this revision have already been sent, or are not wanted.
    :ivar last_sent_s: when the watch was last sent a response.
    :ivar release_permission: stops monitoring the client's permission to read the watched keys.
    :ivar is_behind: whether the watch reads the key history from ``next_revision`` instead of receiving new changes.
    :ivar is_catching_up: whether the next catch-up step is already scheduled.
    """

    id: int
    key_range: KeyRange
    stream: WatchStream
    options: WatchOptions
    start_revision: int
    next_revision: int
    wants_progress: bool
    last_sent_s: float
    release_permission: Callable[[], None]
    is_behind: bool = False
    is_catching_up: bool = False


def _type_of(change: KeyEvent) -> EventType:
    return EventType.PUT if change.after.count else EventType.DELETE


def _previous_values(changes: Sequence[KeyEvent]) -> Iterator[StoredValue | None]:
    """Yield each changed key's value from before the whole transaction, or None if the change creates the key."""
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
    deleted = KeyValue(key=key_of(change.name), mod_revision=change.after.modified)
    return Event(type=EventType.DELETE, kv=deleted, prev_kv=before)


class WatchService:
    """etcd's Watch service on one node, which dispatches applied changes to all watches."""

    def __init__(self, node: Backend, clock: IReactorTime) -> None:
        self.node = node
        self.clock = clock
        self.watches: RangeIndex[EtcdWatch] = RangeIndex()
        self._position = 0  # the history position and the revision up to which changes were dispatched
        self._revision = 0
        self._is_subscribed = False

    def methods(self) -> Sequence[Method]:
        """Return the service's only gRPC method."""
        return (streaming("/etcdserverpb.Watch/Watch", lambda stream: WatchStream(self, stream)),)

    def add(self, watch: EtcdWatch) -> None:
        """Start dispatching new changes to a watch."""
        if not self._is_subscribed:
            self._is_subscribed = True
            self._position, self._revision = self.node.store.history.end, self.node.store.revision
            self.node.kv.subscribe(self._on_applied)
        self.watches.add(watch.key_range, watch)

    def remove(self, watch: EtcdWatch) -> None:
        """Stop dispatching changes to a watch."""
        self.watches.remove(watch.key_range, watch)

    def _on_applied(self) -> None:
        """Send new key events to the watches after a log entry is applied or a snapshot is installed."""
        store = self.node.store
        position, self._position = self._position, store.history.end
        revision, self._revision = self._revision, store.revision
        if not self.watches:
            return
        oldest = store.watched_from
        if revision + 1 < oldest:
            for watch in tuple(self.watches):
                if not watch.is_behind and watch.next_revision < oldest:
                    watch.stream.cancel_compacted(watch)
            position = store.history.position_after(oldest - 1)
        while position < self._position and (changes := tuple(_next_batch(store.history.since(position)))):
            position += len(changes)
            self._dispatch(changes)

    def _dispatch(self, changes: Sequence[KeyEvent]) -> None:
        affected: dict[int, tuple[dict[EtcdWatch, None], list[KeyEvent]]] = {}
        for change in changes:
            for group in self.watches.groups(key_of(change.name)):
                affected.setdefault(id(group), (group, []))[1].append(change)
        for group, found in affected.values():
            self._deliver(tuple(group), found)

    def _deliver(self, watches: Sequence[EtcdWatch], changes: Sequence[KeyEvent]) -> None:
        """Send changes to a group of watches. Watches with the same options and start revision share the messages."""
        responses: dict[tuple[WatchOptions, int], list[Any]] = {}
        first, last = changes[0].after.modified, changes[-1].after.modified
        for watch in watches:
            if watch.is_behind or watch.next_revision > last:
                continue
            start = max(watch.next_revision, first)
            if watch.stream.is_full:
                watch.next_revision, watch.is_behind = start, True
                continue
            found = responses.get((watch.options, start))
            if found is None:
                wanted = [change for change in changes if change.after.modified >= start]
                found = responses[watch.options, start] = watch.options.responses(wanted, self.node)
            watch.next_revision = last + 1
            watch.stream.send_events(watch, found)


class WatchStream:
    """The server side of one Watch stream, which multiplexes a client's watches."""

    def __init__(self, service: WatchService, stream: CallStream) -> None:
        self._service = service
        self._node = service.node
        self._stream = stream
        self._watches: dict[int, EtcdWatch] = {}
        self._taken: set[int] = set()  # IDs in use, including those of watches that the server has ended
        self._next_id = 0
        self._progress_requested = False
        self._timer = service.clock.callLater(POLL_INTERVAL_S, self._notify_idle_watches)

    @property
    def is_full(self) -> bool:
        """Whether the stream's send buffer is full."""
        return self._stream.is_full

    def received(self, message: Any) -> None:
        """Handle a create, cancel or progress request."""
        kind = message.WhichOneof("request_union")
        if kind == "create_request":
            self._create(message.create_request)
        elif kind == "cancel_request" and message.cancel_request.watch_id in self._taken:
            watch_id = message.cancel_request.watch_id
            self._taken.remove(watch_id)
            if watch_id in self._watches:
                self._remove(self._watches[watch_id])
            self._send(watch_id, canceled=True)
            self._send_progress()
        elif kind == "progress_request":
            self._progress_requested = True
            self._send_progress()

    def _create(self, request: Any) -> None:
        request.key = request.key or b"\0"
        key_range = KeyRange(request.key, end_of(request))
        is_empty = key_range.end is not None and key_range.end <= key_range.key
        if is_empty or request.watch_id and request.watch_id in self._taken:
            self._send(-1, created=True, canceled=True, cancel_reason=EMPTY_RANGE if is_empty else DUPLICATE_ID)
            return
        watch_id = request.watch_id or self._free_id()
        if len(self._taken) >= WATCHES_MAX:
            raise TOO_MANY
        try:
            release_permission = self._node.access.hold(
                self._stream.caller.auth, Action.READ, key_range, lambda error: self._deny(watch_id)
            )
        except Forbidden:
            self._send(-1, created=True, canceled=True, cancel_reason=cancel_reason(self._stream.caller.auth))
            return
        self._taken.add(watch_id)
        store, now_s = self._node.store, self._service.clock.seconds()
        start = request.start_revision
        options = WatchOptions(
            compacted=start if start == store.compacted_at else 0,
            prev_kv=request.prev_kv,
            is_fragmented=request.fragment,
            filtered=frozenset(_FILTERS[each] for each in request.filters if each in _FILTERS),
        )
        watch = EtcdWatch(
            watch_id,
            key_range,
            self,
            options,
            start,
            start or store.revision + 1,
            request.progress_notify,
            now_s,
            release_permission,
        )
        self._send(watch_id, created=True)
        if start and start < store.watched_from:
            response = WatchResponse(watch_id=watch_id, canceled=True, compact_revision=store.watched_from)
            response.header.CopyFrom(self._node.header())
            response.header.revision = 0
            self._stream.send(response)
            release_permission()
            return
        self._watches[watch_id] = watch
        self._service.add(watch)
        if watch.next_revision <= store.revision:
            watch.is_behind = True
            self._catch_up(watch)

    def _deny(self, watch_id: int) -> None:
        """Cancel a watch whose client has lost the permission to read its keys."""
        self._remove(self._watches[watch_id])
        self._send(watch_id, canceled=True, cancel_reason=cancel_reason(self._stream.caller.auth))
        self._send_progress()

    def _send_progress(self) -> None:
        """Answer a pending progress request once no watch on this stream is lagging.

        The response tells the client that it has received every event up to the current revision. As in etcd, the
        request is dropped if a watch has a start revision in the future.
        """
        if self._progress_requested and not any(watch.is_behind for watch in self._watches.values()):
            self._progress_requested = False
            if all(map(self._has_started, self._watches.values())):
                self._send(-1)

    def _has_started(self, watch: EtcdWatch) -> bool:
        """Return whether the store has reached the watch's start revision.

        No progress notification may be sent before then. A client that reconnects resumes from the last notification,
        and would otherwise receive events from before its start revision.
        """
        revision: int = self._node.store.revision
        return watch.start_revision <= revision

    def _free_id(self) -> int:
        """Allocate a watch ID for a create request that has none."""
        while self._next_id in self._taken:
            self._next_id += 1
        self._next_id += 1
        return self._next_id - 1

    # --- events ---------------------------------------------------------------------------------

    def send_events(self, watch: EtcdWatch, responses: Sequence[Any]) -> None:
        """Send event responses to a watch, after setting their watch ID."""
        if not responses:
            return
        watch.last_sent_s = self._service.clock.seconds()
        for response in responses:
            response.watch_id = watch.id
            self._stream.send(response)

    def _catch_up(self, watch: EtcdWatch) -> None:
        """Send a lagging watch the next batch of events from the key history, unless the stream is full."""
        if watch.is_catching_up or not watch.is_behind or self.is_full:
            return
        store = self._node.store
        if watch.next_revision < store.watched_from:
            self.cancel_compacted(watch)
            return
        position = store.history.position_after(watch.next_revision - 1)
        batch = tuple(_next_batch(store.history.since(position)))
        watch.is_behind = position + len(batch) < store.history.end
        watch.next_revision = (batch[-1].after.modified if watch.is_behind else store.revision) + 1
        changes = [change for change in batch if watch.key_range.has(key_of(change.name))]
        self.send_events(watch, watch.options.responses(changes, self._node))
        if not watch.is_behind:
            self._send_progress()
            return
        watch.is_catching_up = True
        self._service.clock.callLater(0.0, self._resume_catch_up, watch)

    def _resume_catch_up(self, watch: EtcdWatch) -> None:
        watch.is_catching_up = False
        if self._watches.get(watch.id) is watch:
            self._catch_up(watch)

    def cancel_compacted(self, watch: EtcdWatch) -> None:
        """Cancel a watch because its next revision has been compacted."""
        self._remove(watch)
        self._send(watch.id, canceled=True, compact_revision=self._node.store.watched_from)
        self._send_progress()

    # --- progress notifications, lifecycle --------------------------------------------------------

    def _notify_idle_watches(self) -> None:
        self._timer = self._service.clock.callLater(POLL_INTERVAL_S, self._notify_idle_watches)
        now_s = self._service.clock.seconds()
        for watch in self._watches.values():
            is_due = watch.wants_progress and now_s - watch.last_sent_s >= PROGRESS_S
            if is_due and not watch.is_behind and self._has_started(watch):
                watch.last_sent_s = now_s
                self._send(watch.id)

    def _send(self, watch_id: int, **fields: Any) -> None:
        self._stream.send(WatchResponse(header=self._node.header(), watch_id=watch_id, **fields))

    def _remove(self, watch: EtcdWatch) -> None:
        del self._watches[watch.id]
        watch.release_permission()
        self._service.remove(watch)

    def half_closed(self) -> None:
        """Keep the stream open after the client has finished sending, because it still reads responses."""

    def ready(self) -> None:
        """Resume the lagging watches now that the client has read the pending data."""
        for watch in tuple(self._watches.values()):
            self._catch_up(watch)

    def lost(self) -> None:
        """Remove all of the stream's watches."""
        self._timer.cancel()
        for watch in tuple(self._watches.values()):
            self._remove(watch)


def _next_batch(changes: Iterator[KeyEvent]) -> Iterator[KeyEvent]:
    """Yield one batch of events, which always ends at a revision boundary."""
    last = size_bytes = 0
    for count, change in enumerate(changes):
        if change.after.modified != last and (count >= CHANGES_AT_ONCE or size_bytes >= FRAGMENT_BYTES):
            return
        last = change.after.modified
        size_bytes += len(change.after.value) + (len(change.before.value) if change.before is not None else 0)
        yield change


def _fragments(events: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Split events into fragments of up to :data:`FRAGMENT_BYTES`, each with at least one event."""
    part: list[Any] = []
    size_bytes = 0
    for event in events:
        size_bytes += event.ByteSize()
        if part and size_bytes > FRAGMENT_BYTES:
            yield part
            part, size_bytes = [], event.ByteSize()
        part.append(event)
    yield part
