"""Native queries for key watches, key ranges at past revisions, and leases."""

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

#: Approximate limit on the values in one response.  The client must request the remaining key ranges again.
SPANS_BYTES_MAX: Final = 8 * 1024 * 1024
#: Maximum number of waiting watches per connection.
WATCHES_MAX: Final = 1024


class WatchedKv:
    """Wraps a key-value store for native clients, and tracks the watches that are waiting for changes.

    :ivar leases: the lessor that tracks the expiry of this store's leases, or None if the store does not support
        leases.
    """

    def __init__(
        self, kv: KeyValueManager, leases: LeaseControl | None, later: Callable[[Callable[[], None]], None]
    ) -> None:
        self.kv = kv
        self.leases = leases
        self.waiters = KeyWaiters(kv, later)

    def keys_of(self, lease: int) -> Collection[str]:
        """Return the names of the keys attached to a lease."""
        found: Collection[str] = self.kv.store.held.get(lease, ())
        return found


def stores(
    key_values: Iterable[KeyValueManager], leases: LeaseControl | None, later: Callable[[Callable[[], None]], None]
) -> Mapping[str, WatchedKv]:
    """Wrap a node's key-value stores, and index them by name.

    Only the first store supports leases, so only it gets ``leases``.
    """
    return {kv.name: WatchedKv(kv, None if index else leases, later) for index, kv in enumerate(key_values)}


@attrs.define(eq=False)
class _Watch:
    """A watch query that is waiting for a change."""

    store: WatchedKv
    waiter: Waiter


class KeyQueries:
    """The watch queries on one connection.

    :param ready: called with a waiting query that can now be answered. The caller passes it to :meth:`ask_changes`
        again once the connection can accept a response.
    """

    def __init__(self, ready: Callable[[m.AskChanges], None]) -> None:
        self._ready = ready
        self._watches: dict[int, _Watch] = {}
        self._seen: dict[int, int] = {}  # last seq seen by each woken but unanswered query

    def close(self) -> None:
        """Cancel all waiting watches."""
        for query in tuple(self._watches):
            self.forget(query)

    def forget(self, query: int) -> None:
        """Cancel one watch query."""
        self._seen.pop(query, None)
        watch = self._watches.pop(query, None)
        if watch is not None:
            watch.store.waiters.remove(watch.waiter)

    # --- changes --------------------------------------------------------------------------------

    def ask_changes(self, store: WatchedKv, query: m.AskChanges, applied: int) -> ToClient | None:
        """Return the key changes that a watch query asks for, or None if it has to wait for a change.

        :param applied: the seq of the last entry that this node has applied. A query that starts after this entry is
            treated as starting beyond the end of the cluster's log, so the caller must complete a read barrier first.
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
        response = _changes(query, state.history, seen)
        if response.entries or woken is not None or response.next <= state.history.last_seq:
            return response
        if len(self._watches) >= WATCHES_MAX:
            reason = f"too many watches on this connection; the limit is {WATCHES_MAX}"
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
    """Return as many of the changes after the entry ``seen`` as fit in one response."""
    begin = entry_begin = history.position_after_entry(seen)
    found: list[m.Changed] = []
    size_bytes = 0
    sent = query.told
    for part in parts(history, begin + sent, query.prefix.encode()):
        if part.changes or sent and part.is_last:
            found.append(m.Changed(part.seq, tuple(state_of(change.name, change.after) for change in part.changes)))
        if not part.is_last:
            return m.Changes(query.query, part.seq, tuple(found), told=part.place - entry_begin)
        seen, sent, entry_begin = part.seq, 0, part.place
        size_bytes += sum(len(change.after.value) for change in part.changes)
        if part.place - begin >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE:
            break
    return m.Changes(query.query, seen + 1, tuple(found))


def state_of(name: str, value: StoredValue) -> m.KeyState:
    """Convert a stored key to its wire form."""
    if not value.count:
        return m.KeyState(key_of(name), b"", 0, value.modified)
    revision, created = value.modified or value.version, value.created or value.version
    return m.KeyState(key_of(name), value.value, value.version, revision, created, value.count, value.lease)


# --- key ranges and leases ---


def read_spans(store: WatchedKv, query: m.ReadSpans, applied: int) -> ToClient:
    """Read as many of the query's key ranges as fit in one response.

    If the query includes a read-only transaction, evaluate it too.
    """
    if not store.kv.store.revision:
        return m.QueryFailed(query.query, FailureKind.ABORTED, not_yet("transactions on several keys"))
    if len(query.spans) > OPERATIONS_MAX:
        reason = f"the query has {len(query.spans)} key ranges; the limit is {OPERATIONS_MAX}"
        return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
    result = None
    if query.transaction is not None:
        transaction = decode_operation(query.transaction)
        if not isinstance(transaction, TxnCommand) or not transaction.changes_nothing:
            reason = "a query can only run a read-only transaction; submit transactions that write"
            return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
        result = encode_outcome(store.kv.evaluate(transaction))
    found: list[m.SpanRead] = []
    remaining_bytes = SPANS_BYTES_MAX
    for key_range in query.spans:
        if remaining_bytes <= 0:
            break
        found.append(_read(store, key_range))
        remaining_bytes -= sum(len(key.value) for key in found[-1].keys)
    return m.Spans(query.query, applied, tuple(found), result)


def _read(store: WatchedKv, key_range: m.KeySpan) -> m.SpanRead:
    found, more = read(store.kv.store, key_range.key, key_range.end, key_range.place)
    if found is None:
        return m.SpanRead(forgotten=True)
    return m.SpanRead(tuple(state_of(name, value) for name, value in found), more)


def ask_lease(store: WatchedKv, query: m.AskLease) -> Deferred[LeaseTime] | m.QueryFailed:
    """Renew or look up a lease.

    Return a Deferred that fires with the master's response, or a QueryFailed message if leases are not available.
    """
    if store.leases is None:
        reason = f"store {store.kv.name} does not support leases; use the node's first key-value store"
        return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason)
    if not store.kv.store.revision:
        return m.QueryFailed(query.query, FailureKind.ABORTED, not_yet("leases"))
    return (store.leases.keep if query.renews else store.leases.look_up)(query.lease)
