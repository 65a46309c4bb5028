"""Invariant 59: a backup restores to the majority's rows, or has a warning."""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from tests.simulation.copies.hosts import DatabaseHosts
from tests.simulation.copies.ledgers import strays_in
from tests.simulation.copies.limits import CopyLimit
from tests.simulation.copies.restores import read_backup, restored_rows
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode

#: The time for which a backup waits for a quorum, and the interval at which it polls for its dump.
QUORUM_S: Final = 1.0
POLL_INTERVAL_S: Final = 0.05


class Backups:
    """Takes backups in the steps of ``GET /v1/backup``, and restores each one that has no warning."""

    def __init__(self, hosts: DatabaseHosts) -> None:
        self._hosts = hosts
        self._outstanding: dict[Deferred[None], SimNode] = {}

    def begin(self, node: SimNode) -> None:
        """Ask a running node for a backup."""
        done = Deferred.fromCoroutine(self._take(node))
        self._outstanding[done] = node
        done.addBoth(self._on_done, done)

    def unfinished(self) -> Iterator[str]:
        """Describe the backups that have not ended, each as the violation that it is if it never does."""
        for node in self._outstanding.values():
            if node.running:
                yield f"invariant 15: a backup of node {node.node_id} keeps waiting for its dump"

    def _on_done(self, result: Failure | None, done: Deferred[None]) -> None:
        del self._outstanding[done]
        if result is not None and not result.check(NoQuorum):
            self._hosts.world.clock.post(0.0, result.raiseException)

    async def _take(self, node: SimNode) -> None:
        driver, world = node.driver, self._hosts.world
        clock: Any = node.clock
        try:
            await driver.read_barrier(QUORUM_S)
        except NoQuorum:
            if not (node.running and driver.has_caught_up):
                return
        if not driver.applied:
            return
        driver.database_guard.dump_waits.check_backup()
        wait = driver.database_guard.dump_waits.for_backup()
        self._hosts.comparisons.begin(wait, node)
        try:
            while not wait.is_over():
                driver.database_guard.dump_waits.check_backup()
                await deferLater(clock, POLL_INTERVAL_S)
        except NoQuorum:
            self._hosts.comparisons.end(wait)
            raise
        self._hosts.comparisons.end(wait, "" if wait.warning() else "a backup")
        if warning := wait.warning():
            world.note(f"warned_backup of node {node.node_id}: {warning}")
            self._hosts.refusals.check(node, warning)
        elif doubt := self._hosts.reports.doubt(node):
            raise Violation(f"invariant 59: a backup of node {node.node_id} has no warning, although {doubt}")
        else:
            world.note(f"backup of node {node.node_id}")
            self._check(node, *read_backup(node))

    def _check(self, node: SimNode, seq: int, chunks: Sequence[bytes]) -> None:
        hosts, limit = self._hosts, None
        try:
            rows = restored_rows(chunks)
            problem = hosts.mismatch(rows, seq, may_be_ahead=node.node_id not in hosts.ledgers)
        except Violation as stopped:
            if not isinstance(stopped.__cause__, StoreError):
                raise
            rows, problem = [], f"stays empty, because its node does not start: {stopped.__cause__}"
        if problem:
            is_omitted = hosts.ledgers.keys().isdisjoint({node.node_id, *node.driver.view.links})
            is_removed = is_omitted if node.node_id in hosts.world.witnesses else node.driver.resource_managers.removed
            limit = CopyLimit.REMOVED if is_removed else None
        elif strays := strays_in(rows):
            agreeing = [each for each in hosts.databases.values() if strays_in(each.rows) == strays]
            if 2 * len(agreeing) <= len(hosts.databases):
                limit = CopyLimit.NOT_REPORTED
        hosts.world.count_check("restored backup", is_skipped=limit is not None)
        if limit is not None:
            hosts.world.exemptions[limit.value] += 1
        elif problem:
            backup = f"a backup of node {node.node_id} at seq {seq}"
            raise Violation(f"invariant 59: {backup} has no warning, but the restored database {problem}")
