"""Queries of the managers in a random run, beside the linearizable reads of :mod:`.clients`.

A local query may come at any moment, such as between two slices or during a restore. It sends no message, so it leaves
a run's trace as it is. The managers themselves report a call at a moment at which their state is not whole.
"""

from random import Random
from typing import Final

import msgspec
from twisted.python.failure import Failure

from tests.simulation.machines.databases import Databases, Ledger, Row
from txvbcast.errors import NoQuorum
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The mean time between two rounds of queries.
EVERY_S: Final = 0.05
#: The share of those rounds that have a linearizable query of a database.
LINEARIZABLE_SHARE: Final = 0.25
TIMEOUT_S: Final = 2.0


class Querier(SimObserver):
    """A client that queries random nodes until :meth:`stop` is called.

    It checks invariant 16 for the ledger: a linearizable query sees every row that was acknowledged or seen before.

    :param databases: the writer of the ledger, if its queries are to be linearizable too.
    """

    def __init__(self, random: Random, databases: Databases | None) -> None:
        self._random = random
        self._databases = databases
        self._seen: list[Row] = []  # the longest result so far
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(0.5, self._query)

    def stop(self) -> None:
        """Begin no further query."""
        self._is_stopped = True

    def _query(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / EVERY_S), self._query)
        able = [node for node in self.world.serving.values() if node.able]
        if not able:
            return
        node = self._random.choice(able)
        if _needs_no_barrier(node, node.recorder.name):
            node.driver.query(node.recorder.name, b"k0", False, TIMEOUT_S).addErrback(self._on_failed, node)
        if not any(isinstance(each, Ledger) for each in node.managers):
            return
        if self._databases and self._random.random() < LINEARIZABLE_SHARE:
            self._query_ledger(node, True, {*self._databases.acknowledged, *(row[2] for row in self._seen)})
        elif _needs_no_barrier(node, Ledger.name):
            self._query_ledger(node, False, set())

    def _query_ledger(self, node: SimNode, linearizable: bool, required: set[bytes]) -> None:
        answer = node.driver.query(Ledger.name, b"", linearizable, TIMEOUT_S)
        answer.addCallback(self._on_rows, node, required).addErrback(self._on_failed, node)

    def _on_rows(self, result: bytes, node: SimNode, required: set[bytes]) -> None:
        if self._databases is None:  # the databases of a copy run may differ
            return
        rows = msgspec.msgpack.decode(result, type=list[Row])
        if missed := required.difference(row[2] for row in rows):
            raise Violation(f"invariant 16: stale query on node {node.node_id}: it lacks the earlier {min(missed)!r}")
        shorter, self._seen = sorted((rows, self._seen), key=len)
        if shorter != self._seen[: len(shorter)]:
            raise Violation(f"invariant 59: a query on node {node.node_id} contradicts an earlier one")

    def _on_failed(self, failure: Failure, node: SimNode) -> None:
        if isinstance(failure.value, Violation):
            self.world.violated(failure.value)
        elif not failure.check(NoQuorum):
            self.world.violated(Violation(f"invariant 15: a query on node {node.node_id} failed: {failure.value!r}"))


def _needs_no_barrier(node: SimNode, rm: str) -> bool:
    driver = node.driver
    held = driver.resource_managers.held_at_start
    return driver.is_starting or (driver.serves_local_reads and held[rm] <= driver.applied)
