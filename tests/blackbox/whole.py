"""A session of the whole product: random faults while all workloads run at once.

The checks use only what clients observe:

* The HTTP clients' history is linearizable, a fault explains every error, and every workload succeeds at least once.
* No write is lost, and none fails during a confirmed absence, join, removal or rolling restart.
* Watches, resource managers and actions receive exactly what was committed, once and in order. Rivals never buy the
  same seat. Two nodes' managers have the database interface, and one of them streams its snapshots.
* Abandoned leases expire, never early, and a lock's holder is first in its queue.
* Bursts of logins succeed, and bursts of TLS connections are released.
* Withdrawn credentials fail, old certificates are renewed, and admitted etcd certificates can write but not list users.
* Restored backups have the data of their seq, and no node differs.

These additional faults hit a healthy cluster:

* Of queued, simultaneous or crossed absences, one is confirmed at a time. Writes commit meanwhile, even if all nodes
  announce.
* A job's absence outlasts its estimate, and a queued job that is ended through another node never runs.
* While every sync on every node is slow, a master that announces is replaced, and writes commit.
* A node whose absence outlasts the retained log returns with one snapshot.
* A frozen master is replaced promptly, and a throttled one hands over.
* A client whose node is frozen throughout its turn does not get the lock.
* Corrupted, wiped, rolled-back and joining nodes, and added stores, end with equal data.
* A node that bootstraps a second cluster stops when it meets the first.
"""

import contextlib
from typing import Final

from tests.blackbox import nemesis
from tests.blackbox.clients import Clients
from tests.blackbox.disturbance import Violation
from tests.blackbox.history import outcomes
from tests.blackbox.lab import RECOVERY_S, Lab
from tests.blackbox.maintenance import upgrade
from tests.blackbox.session import Session
from tests.blackbox.workloads.actions import Actions
from tests.blackbox.workloads.admitted import Admitted
from tests.blackbox.workloads.backups import Backups
from tests.blackbox.workloads.connections import Connections
from tests.blackbox.workloads.corruption import CorruptionChecks
from tests.blackbox.workloads.crowd import Crowd
from tests.blackbox.workloads.leases import Leases
from tests.blackbox.workloads.locks import Locks
from tests.blackbox.workloads.logins import Logins
from tests.blackbox.workloads.managers import Managers, use_database
from tests.blackbox.workloads.progress import Progress, await_commits
from tests.blackbox.workloads.renewals import Renewals
from tests.blackbox.workloads.watches import Watches
from tests.blackbox.workloads.withdrawals import Withdrawals
from tests.released.trees import unpack_earlier
from tests.simulation.checks import history_check, linearizability

#: The workloads that run beside :class:`Progress`, which also runs during an upgrade.
WORKLOADS: Final = (
    Watches,
    Crowd,
    Leases,
    Locks,
    Logins,
    Admitted,
    Withdrawals,
    Connections,
    Managers,
    Actions,
    Backups,
    Renewals,
    CorruptionChecks,
)


class WholeSession(Session):
    """A session with every workload.

    The nodes take snapshots and compact their logs often, so the checks use only what clients can observe.
    """

    # libfaketime 0.9.10 makes time.sleep() fail with EINVAL, and a node calls that during a backup.
    kinds = tuple(kind for kind in (*nemesis.KINDS, *nemesis.SOLE_KINDS) if kind is not nemesis.StepClock)
    client_count = 3
    client_pause_s = 0.15
    answers_after = 10

    def _start(self, lab: Lab) -> None:
        self._writers = Progress(lab, self._plan.seed)
        self._workloads = [self._writers, *(kind(lab, self._plan.seed) for kind in WORKLOADS)]
        settings = {key: value for each in self._workloads for key, value in each.settings.items()}
        earlier = None
        if self._plan.upgrade_from is not None:
            unpack_earlier(earlier := lab.directory / "earlier", self._plan.upgrade_from)
        for node in lab.nodes.values():
            node.program = earlier
            signer = {**node.settings()["security"], "ca_key": "certs/ca-key.pem"}
            node.configure(security=signer, snapshot_every="512KiB", queue={"max_bytes": "1MiB"}, **settings)
        use_database(lab)
        super()._start(lab)

    def _attack(self, lab: Lab, clients: Clients) -> None:
        try:
            self._writers.start()
            if self._plan.upgrade_from is not None:
                with self._writers.without_failures("the upgrade"):
                    upgrade(lab)
                self._progress(f"upgraded from {self._plan.upgrade_from}")
            for workload in self._workloads[1:]:
                workload.start()
            super()._attack(lab, clients)
            self._finish(lab, clients)
        finally:
            for workload in self._workloads:
                self.report.complaints += workload.complaints
                self.report.work[workload.name] = dict(workload.done)
                workload.stopping.set()
                workload.ports.close()

    def _is_finished(self, done: int) -> bool:
        return self._has_failed() or super()._is_finished(done)

    def _has_failed(self) -> bool:
        return any(workload.complaints for workload in self._workloads)

    def _do(self, lab: Lab, clients: Clients, number: int, episode: nemesis.Episode) -> None:
        fault = episode.disturbances[0]
        with self._writers.without_failures(str(fault)) if fault.is_planned else contextlib.nullcontext():
            super()._do(lab, clients, number, episode)

    def _finish(self, lab: Lab, clients: Clients) -> None:
        """Let every workload do each kind of work at least once, and then stop and check them all."""

        def missing() -> list[str]:
            return [kind for workload in self._workloads for kind in workload.missing()]

        self._recover(lab, clients, 1)
        await_commits(lab, "after the last fault")
        try:
            lab.wait("every workload has done its work", lambda: self._has_failed() or not missing(), RECOVERY_S)
        except TimeoutError:
            raise Violation(f"some work never succeeded: {missing()}") from None
        for workload in self._workloads:
            workload.stopping.set()
        for workload in self._workloads:
            workload.join()
        for workload in self._workloads:
            self.report.complaints += (f"{workload.name}: {complaint}" for complaint in workload.check())

    def _judge(self, lab: Lab, clients: Clients) -> None:
        self.report.outcomes = outcomes(clients.history)
        self.report.lives = sum(node.starts for node in lab.nodes.values())
        finding = linearizability.check(history_check.operations(clients.history))
        self.report.steps = finding.steps
        if finding.verdict is not linearizability.Linearizability.LINEARIZABLE:
            self.report.complaints.append(str(finding))
