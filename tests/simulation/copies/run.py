"""Assemble the databases, clients, faults and checks of a copy run."""

from collections.abc import Callable, Iterator
from itertools import count
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.simulation.copies.backups import Backups
from tests.simulation.copies.faults import CopyFaults
from tests.simulation.copies.hosts import DatabaseHosts
from tests.simulation.copies.ledgers import strays_in
from tests.simulation.copies.options import CopyOptions
from tests.simulation.copies.repairs import Repairs
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.machines.databases import Ledger, Row
from txvbcast.errors import SubmissionError
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import Mode

#: The mean time between two writes of the ledger's client, and between two backups.
WRITE_EVERY_S: Final = 0.25
BACKUP_EVERY_S: Final = 3.0
#: The time for which a corruption check waits for the checksums.
CHECK_S: Final = 2.0
#: The time within which a check and the repair must make the databases equal.
REPAIR_S: Final = 60.0


class CopyRun:
    """The workload of one copy run: a client that adds rows, and an operator who checks and backs up.

    :ivar observers: the parts that must be added to the cluster before its nodes start.
    """

    def __init__(self, seed: int, options: CopyOptions) -> None:
        self.hosts = hosts = DatabaseHosts(options, Random(f"copied databases {seed}"))
        self.observers = (hosts, hosts.reports, hosts.transfers, hosts.refusals, hosts.comparisons)
        self._seed = seed
        self._options = options
        self._random = Random(f"copy clients {seed}")
        self._backups = Backups(hosts)
        self._numbers = count()
        self._is_stopped = False
        self._repairs: Repairs | None = None

    def begin(self, injector: FaultInjector) -> None:
        """Schedule the workload and the faults."""
        self._repairs = Repairs(injector, self.hosts)
        random = Random(f"copy faults {self._seed}")
        CopyFaults(self._options, random, injector, self.hosts, self._backups.begin).begin()
        injector.later(1.0, self._repeat, self._write, WRITE_EVERY_S)
        injector.later(1.0, self._repeat, self._backups.begin, BACKUP_EVERY_S)
        injector.later(1.5, self._repeat, self._check_corruption, self._options.check_every_s)

    def stop_faults(self) -> None:
        """End the workload and the faults of the databases. Omissions remain, and so do unreported stray rows."""
        if self._repairs:
            self._repairs.watch()
        self._is_stopped = True
        self.hosts.stop_faults()

    def unfinished(self) -> Iterator[str]:
        """Describe everything that must still happen after the faults have ended."""
        yield from self._backups.unfinished()
        yield from self.hosts.unfinished()

    def check_last_report(self) -> None:
        """Require that a check of the recovered cluster finds every difference, and that the repair ends it.

        A copy of unreported stray rows is excused, so this keeps a blind comparison from excusing every run.
        """
        world, hosts = self.hosts.world, self.hosts

        def strays() -> dict[int, frozenset[Row]]:
            return {node_id: strays_in(hosts.databases[node_id].rows) for node_id in hosts.ledgers}

        def is_repaired() -> bool:
            doubts = (
                node.driver.database_guard.copy_gate.withheld() for node in world.alive if node.node_id in hosts.ledgers
            )
            return world.quiet() and len(set(strays().values())) < 2 and not any(doubts)

        world.count_check("last report", is_skipped=False)
        if len(set(strays().values())) > 1:
            self._check_corruption(world.nodes[world.master()])
        until_s = world.clock.seconds() + REPAIR_S
        while not is_repaired():
            if world.clock.seconds() > until_s:
                found = {node_id: sorted(row[1] for row in rows) for node_id, rows in strays().items()}
                raise Violation(f"invariant 59: the last check leads to no repair of {found}; {world.describe()}")
            world.run(CHECK_S / 4)
        if self._repairs:
            self._repairs.stop()

    def _repeat(self, action: Callable[[SimNode], None], every_s: float) -> None:
        if self._is_stopped:
            return
        world = self.hosts.world
        world.clock.post(self._random.expovariate(1 / every_s), self._repeat, action, every_s)
        if able := [node for node in world.serving.values() if node.able and node.is_listening]:
            action(self._random.choice(able))

    def _write(self, node: SimNode) -> None:
        self.hosts.check_members()
        for _ in range(self._random.choice([1, 1, 3])) if node.node_id in self.hosts.ledgers else ():
            mode = self._random.choice([Mode.BROADCAST, Mode.BROADCAST, Mode.TWO_PHASE])
            self._allow_failure(node.driver.submit(Ledger.name, b"row %d" % next(self._numbers), mode))

    def _check_corruption(self, node: SimNode) -> None:
        self.hosts.world.note(f"check at node {node.node_id}")
        self._allow_failure(node.driver.check_corruption(CHECK_S))

    def _allow_failure(self, result: Deferred[Any]) -> None:
        def on_failure(failure: Failure) -> None:
            if not failure.check(SubmissionError):
                self.hosts.world.clock.post(0.0, failure.raiseException)

        result.addErrback(on_failure)
