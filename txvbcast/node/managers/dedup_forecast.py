"""Predict that the next log entries hold no duplicate, so that a database may commit them early.

A full table evicts after every entry. That makes a later request a duplicate if its session is forgotten, if its
horizon passes its ``since`` or its vote, or if the floor passes its number. The forecast follows the evicted sessions,
and has upper bounds for the horizons and floors.
"""

from collections.abc import Iterable

from msgspec import UNSET

from txvbcast.node.managers import dedup_fingerprints
from txvbcast.node.managers.dedup import DedupTable
from txvbcast.node.managers.dedup_eviction import EvictionOrder
from txvbcast.node.managers.dedup_sessions import ClientRequests
from txvbcast.wire.labels import Request
from txvbcast.wire.messages import INT64_MAX, Label


class _DroppedFirst:
    """A lower bound for the number of records that a full table drops before any of an active session."""

    def __init__(self, order: EvictionOrder) -> None:
        self._large = order.large
        self._coming = order.coming()
        self._count = 0
        self._seq = 0  # of the youngest record that is counted for its age
        self._aged: dict[str, int] = {}

    def on_used(self, name: str) -> None:
        """Stop counting a session for its age, because its lowest record may now be a new one."""
        self._count -= self._aged.get(name, 0)
        self._aged[name] = 0

    def spares(self, session: ClientRequests, added: int, drops: int) -> bool:
        """Return whether a session with ``added`` new records keeps them all while the table drops ``drops``."""
        while self._count < drops:
            if (found := next(self._coming, None)) is None:
                return False
            name, count, seq = found
            if not seq:
                self._count += count
            elif seq != INT64_MAX and name not in self._aged:
                self._count, self._seq, self._aged[name] = self._count + count, max(self._seq, seq), count
        return session.count + added <= self._large and min(session.seqs, default=INT64_MAX) > self._seq


class DedupForecast:
    """A test of the entries that follow the one which a table has last taken.

    It does not change the table, and is valid only until something else does.
    """

    def __init__(self, table: DedupTable) -> None:
        self._table = table
        self._free_sessions, self._free_results = table.free_space
        self._numbers: dict[str, set[int]] = {}
        self._highest: dict[str, int] = {}
        self._floors: dict[str, int] = {}
        self._dropped_first = None if table.eviction_order is None else _DroppedFirst(table.eviction_order)
        self._evictions = table.coming_evictions()
        self._evicted: set[str] = set()
        self._unnamed = 0  # the highest horizon that an evicted name may have left to the sessions that are not listed
        self._hashes: set[bytes] = set()  # of the IDs that may have a fingerprint by now
        self._fingerprints = 0
        for request_id in table.coming_fingerprints():
            self._add_fingerprint(request_id)

    def is_new(self, labels: Iterable[Label], voted: int) -> bool:
        """Return whether the table is certain to find no duplicate in the next entry. After a no, ask no further."""
        if not self._evict():
            return False
        for label in labels:
            if (name := self._table.session_name(label)) is not None:
                if not self._is_new(name, label, voted):
                    return False
                self._take(name, label)
        return self._free_sessions >= 0 or not self._table.refuses_new_sessions

    def _evict(self) -> bool:
        """Forget the sessions that the table forgets after the previous entry. Return False if they are not known."""
        while self._free_sessions < 0:
            if self._table.refuses_new_sessions or (eviction := next(self._evictions, None)) is None:
                return False
            name, self._unnamed = eviction
            if name not in self._numbers:  # otherwise it is no longer the least recently used
                self._free_sessions += 1
                self._evicted.add(name)
                self._add_fingerprint(name)
        return True

    def _add_fingerprint(self, request_id: str) -> None:
        self._hashes.add(dedup_fingerprints.hash_of(request_id))
        self._fingerprints += 1

    def _is_new(self, name: str, label: Label, voted: int) -> bool:
        if name in self._evicted or self._table.duplicates((label,), voted) or self._has_fingerprint(name, label):
            return False
        if not self._numbers.get(name, set()).isdisjoint(range(label.first, label.first + label.count)):
            return False
        session = self._table.find_session(name)
        if label.first and self._may_be_below_floor(name, session or ClientRequests(), label.first):
            return False
        horizon = self._table.horizon_of(name) if session else max(self._table.horizon_of(name), self._unnamed)
        if not label.first and self._table.fingerprints is not None:
            horizon = min(horizon, self._table.fingerprints.horizon_after(self._fingerprints))
        return voted >= horizon and (label.since is UNSET or label.since >= horizon)

    def _has_fingerprint(self, name: str, label: Label) -> bool:
        if label.first and not label.chosen:
            return False
        request_id = Request(name, label.first).text
        return self._table.has_fingerprint(label) or dedup_fingerprints.hash_of(request_id) in self._hashes

    def _may_be_below_floor(self, name: str, session: ClientRequests, number: int) -> bool:
        """Return whether the floor may have passed a number. An eviction drops all lower records of a session first."""
        if number <= self._floors.get(name, 0):
            return True
        drops = -self._free_results
        if number > max(session.highest, self._highest.get(name, 0)) or session.ranges_below(number) >= drops:
            return False
        added = len(self._numbers.get(name, ()))
        return self._dropped_first is None or not self._dropped_first.spares(session, added, drops)

    def _take(self, name: str, label: Label) -> None:
        self._free_sessions -= name not in self._numbers and self._table.find_session(name) is None
        self._free_results -= label.count
        self._numbers.setdefault(name, set()).update(range(label.first, label.first + label.count))
        self._highest[name] = max(self._highest.get(name, 0), label.first + label.count - 1)
        self._floors[name] = max(self._floors.get(name, 0), label.done)
        if self._dropped_first is not None:
            self._dropped_first.on_used(name)
        if label.chosen:
            self._add_fingerprint(Request(name, label.first).text)
