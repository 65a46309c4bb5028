"""Invariant 60: all nodes have the same replicated state, and each recovers exactly that state from its own disk."""

from collections.abc import Container, Mapping
from typing import Any

import msgspec

from txvbcast.interfaces import Row
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.messages import Entry

#: The encoded rows of each table of a node, by the names of the table and the row.
State = dict[tuple[str, str], bytes]


def _with_empty_results(row: Row, persistent: Container[str]) -> Row:
    """Replace the dropped results of the ``persistent`` managers in a row of a deduplication table with empty ones.

    Their simulated results are all empty, but a node has none for the entries that a database held when it started.
    """

    def emptied(requests: Row | None) -> Row | None:
        if requests is None or requests[3] not in persistent:
            return requests
        return (*requests[:5], tuple(result or b"" for result in requests[5]), *requests[6:])

    return tuple((name, floor, emptied(requests), *rest) for name, floor, requests, *rest in row)


def state_of(node: SimNode) -> State:
    """Return everything that a full snapshot of an idle node would hold, apart from the data of further managers."""
    managers = node.driver.resource_managers
    persistent = managers.databases.calls.keys()
    tables: dict[str, Any] = {
        name: [(key, _with_empty_results(row, persistent) if key.isdigit() else row) for key, row in table.rows()]
        for name, table in (("requests", managers._dedup), ("forwarded requests", managers._forwards))
    }
    if managers._dedup.fingerprints is not None:
        tables["fingerprints"] = managers._dedup.fingerprints.all_rows()
    tables["recorder"] = [("", node.recorder.applied)]
    for kv in node.kv_managers:
        tables |= {f"{kv.name} {name}": table.all_rows() for name, table in {"keys": kv, **kv.tables}.items()}
    return {(name, row[0]): msgspec.msgpack.encode(row[1]) for name, rows in tables.items() for row in rows if row}


class Recovery(SimObserver):
    """Compares the nodes of an idle cluster with each other, and later each restarted node with that state.

    :raises Violation: if two nodes differ.
    """

    def __init__(self, world: Cluster) -> None:
        self.world, self._seq, self._unchecked = world, last_seq(world.applied), set(world.serving)
        (first, self._state), *others = ((node_id, state_of(node)) for node_id, node in world.serving.items())
        for node_id, state in others:
            _compare(state, self._state, f"node {node_id} differs from node {first}")

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if entry.seq > self._seq and entry.flight is not None:  # the first new transaction
            self._check(node)

    def on_end(self) -> None:
        for node in self.world.alive:
            self._check(node)

    def _check(self, node: SimNode) -> None:
        if node.node_id in self._unchecked:
            self._unchecked.remove(node.node_id)
            _compare(state_of(node), self._state, f"a restart has changed node {node.node_id}")


def _compare(found: Mapping[tuple[str, str], bytes], expected: Mapping[tuple[str, str], bytes], problem: str) -> None:
    if found != expected:
        table, key = name = min(each for each in {*found, *expected} if found.get(each) != expected.get(each))
        rows = [
            f"{msgspec.msgpack.decode(state[name]) if name in state else None!s:.600}" for state in (found, expected)
        ]
        raise Violation(f"invariant 60: {problem}: row {key!r} of its {table} is {rows[0]}, not {rows[1]}")
