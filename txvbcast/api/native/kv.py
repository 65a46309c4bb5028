"""What a client asks of keys besides their values: what becomes of them, what they were, and leases."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred

from txvbcast.api.interfaces import LeaseControl
from txvbcast.kv.change_feed import BYTES_AT_ONCE, CHANGES_AT_ONCE, parts
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.txn_results import read
from txvbcast.kv.waiters import KeyWaiters, Waiter
from txvbcast.wire import client_messages as m
from txvbcast.wire.client_messages import FailureKind, ToClient
from txvbcast.wire.key_names import key_of, range_of_prefix
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import OPERATIONS_MAX, TxnCommand, encode_outcome, not_yet
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import LeaseTime

#: The spans in one answer have about so many bytes; others have to be asked for again.
SPANS_BYTES_MAX: Final = 8 * 1024 * 1024
#: Queries for changes that may wait on one connection.
WATCHES_MAX: Final = 1024


class WatchedKv:
    """A key-value store that clients may read, and who waits for changes of it.

    :ivar leases: the clock of its leases; None: nobody counts their time.
    """

    def __init__(
        self, kv: KeyValueManager, leases: LeaseControl | None, later: Callable[[Callable[[], None]], None]
    ) -> None:
        self.kv = kv
        self.leases = leases
        self.waiters = KeyWaiters(kv, later)

    def keys_of(self, lease: int) -> Collection[str]:
        """The names of the keys that go with a lease."""
        found: Collection[str] = self.kv.store.held.get(lease, ())
        return found


def stores(
    key_values: Iterable[KeyValueManager], leases: LeaseControl | None, later: Callable[[Callable[[], None]], None]
) -> Mapping[str, WatchedKv]:
    """Those of a node by name: the clock is that of the first one."""
    return {kv.name: WatchedKv(kv, None if place else leases, later) for place, kv in enumerate(key_values)}


@attrs.define(eq=False)
class _Watch:
    """A query for changes that waits for one."""

    store: WatchedKv
    waiter: Waiter


class KeyQueries:
    """Those of one connection.

    :param ready: takes a query that may be answered now; it comes back through :meth:`ask_changes` when the client
        reads.
    """

    def __init__(self, ready: Callable[[m.AskChanges], None]) -> None:
        self._ready = ready
        self._watches: dict[int, _Watch] = {}
        self._seen: dict[int, int] = {}  # of queries that were woken, and are not answered yet

    def close(self) -> None:
        """Nobody waits any more."""
        for query in tuple(self._watches):
            self.forget(query)

    def forget(self, query: int) -> None:
        """Nobody waits for the answer to that one."""
        self._seen.pop(query, None)
        watch = self._watches.pop(query, None)
        if watch is not None:
            watch.store.waiters.remove(watch.waiter)

    # --- changes --------------------------------------------------------------------------------

    def ask_changes(self, store: WatchedKv, query: m.AskChanges, applied: int) -> ToClient | None:
        """Return the changes that the query asks for, or None if it has to wait for some.

        :param applied: the last applied seq. A query that starts beyond it must have passed a read barrier, so that
            it is known to be beyond the end of the cluster's log.
        """
        state: Any = store.kv.store
        if not state.revision:
            return m.QueryFailed(query.query, FailureKind.ABORTED, not_yet("watches"))
        if query.first is None:
            return m.Changes(query.query, max(state.watched_after, state.history.last_seq) + 1)
        known, woken = state.watched_after, self._seen.pop(query.query, None)
        seen = max(query.first - 1 if query.first else known, woken or 0)
        if seen < known or query.first > applied + 1:
            return m.Changes(query.query, known + 1, lost=True)
        answer = _changes(query, state.history, seen)
        if answer.entries or woken is not None or answer.next <= state.history.last_seq:
            return answer
        if len(self._watches) >= WATCHES_MAX:
            reason = f"{WATCHES_MAX} queries for changes wait on this connection, more may not"
            return m.QueryFailed(query.query, FailureKind.OVERLOADED, reason)
        self._wait(store, query, seen)
        return None

    def _wait(self, store: WatchedKv, query: m.AskChanges, seen: int) -> None:
        def wake(waiter: Waiter) -> None:
            del self._watches[query.query]
            self._seen[query.query] = waiter.seen
            self._ready(query)

        waiter = Waiter(KeyRange(*range_of_prefix(query.prefix.encode())), seen, wake)
        self._watches[query.query] = _Watch(store, waiter)
        store.waiters.add(waiter)


def _changes(query: m.AskChanges, history: Any, seen: int) -> m.Changes:
    """What comes behind the entry ``seen``, as much as one answer holds."""
    begin = entry_begin = history.position_after_entry(seen)
    found: list[m.Changed] = []
    size_bytes = 0
    told = query.told
    for part in parts(history, begin + told, query.prefix.encode()):
        if part.changes or told and part.is_last:
            found.append(m.Changed(part.seq, tuple(state_of(change.name, change.after) for change in part.changes)))
        if not part.is_last:
            return m.Changes(query.query, part.seq, tuple(found), told=part.place - entry_begin)
        seen, told, entry_begin = part.seq, 0, part.place
        size_bytes += sum(len(change.after.value) for change in part.changes)
        if part.place - begin >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE:
            break
    return m.Changes(query.query, seen + 1, tuple(found))


def state_of(name: str, value: StoredValue) -> m.KeyState:
    """What a client is told of a key."""
    if not value.count:
        return m.KeyState(key_of(name), b"", 0, value.modified)
    revision, created = value.modified or value.version, value.created or value.version
    return m.KeyState(key_of(name), value.value, value.version, revision, created, value.count, value.lease)


# --- what was there, and leases ----------------------------------------------------------------------


def read_spans(store: WatchedKv, query: m.ReadSpans, applied: int) -> ToClient:
    """The first keys of each span, as far as one answer holds them, and what comes of a transaction that only looks."""
    if not store.kv.store.revision:
        return m.QueryFailed(query.query, FailureKind.ABORTED, not_yet("transactions on several keys"))
    if len(query.spans) > OPERATIONS_MAX:
        reason = f"the query names {len(query.spans)} spans of keys, it must be at most {OPERATIONS_MAX}"
        return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
    result = None
    if query.transaction is not None:
        transaction = decode_operation(query.transaction)
        if not isinstance(transaction, TxnCommand) or not transaction.changes_nothing:
            reason = "only a transaction that changes nothing can be asked for: submit the others"
            return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
        result = encode_outcome(store.kv.look(transaction))
    found: list[m.SpanRead] = []
    room_bytes = SPANS_BYTES_MAX
    for span in query.spans:
        if room_bytes <= 0:
            break
        found.append(_read(store, span))
        room_bytes -= sum(len(key.value) for key in found[-1].keys)
    return m.Spans(query.query, applied, tuple(found), result)


def _read(store: WatchedKv, span: m.KeySpan) -> m.SpanRead:
    found, more = read(store.kv.store, span.key, span.end, span.place)
    if found is None:
        return m.SpanRead(forgotten=True)
    return m.SpanRead(tuple(state_of(name, value) for name, value in found), more)


def ask_lease(store: WatchedKv, query: m.AskLease) -> Deferred[LeaseTime] | m.QueryFailed:
    """Fires when the master has said it."""
    if store.leases is None:
        reason = f"nobody counts the time of leases of the store {store.kv.name}: use the first one of the node"
        return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
    if not store.kv.store.revision:
        return m.QueryFailed(query.query, FailureKind.ABORTED, not_yet("leases"))
    return (store.leases.keep if query.renews else store.leases.look_up)(query.lease)
