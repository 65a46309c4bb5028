"""Invariant 60: all nodes have the same replicated state, and each recovers exactly that state from its own disk."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.watch import Watcher
from txvbcast.wire.messages import Entry

#: The encoded rows of each table of a node, by the names of the table and the row.
State = dict[tuple[str, str], bytes]


def state_of(node: SimNode) -> State:
    """Return everything that a full snapshot of an idle node would hold, apart from the data of further managers."""
    managers = node.driver.resource_managers
    tables: dict[str, Any] = {"requests": managers._dedup.rows(), "forwarded requests": managers._forwards.rows()}
    if managers._dedup.fingerprints is not None:
        tables["fingerprints"] = managers._dedup.fingerprints.all_rows()
    tables["recorder"] = [("", node.recorder.applied)]
    for kv in node.kv_managers:
        tables |= {f"{kv.name} {name}": table.all_rows() for name, table in {"keys": kv, **kv.tables}.items()}
    return {(name, row[0]): msgspec.msgpack.encode(row[1]) for name, rows in tables.items() for row in rows if row}


class Recovery(Watcher):
    """Compares the nodes of an idle cluster with each other, and later each restarted node with that state.

    :raises Violation: if two nodes differ.
    """

    def __init__(self, world: Cluster) -> None:
        self.world, self._seq, self._unchecked = world, len(world.applied), set(world.serving)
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
