"""Run the production code of actions on simulated hosts, and check each command against the committed log."""

from collections.abc import Callable, Mapping
from random import Random
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from tests.simulation.checks.action_checks import TIMED_OUT, ActionChecks, Execution
from txvbcast.actions.manager import ActionsManager
from txvbcast.actions.service import ActionService
from txvbcast.config.actions import MISSED_POLICIES, ActionConfig
from txvbcast.errors import SubmissionError
from txvbcast.node.processes.command_process import CommandSpec, ProcessResult
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import Disk
from txvbcast.wire.actions import Attempts, HostReport, ReportLoss, RunRequest, StartedCheck
from txvbcast.wire.messages import Entry

#: One action for each ``missed`` policy, named after it. Each command is a single word that names its kind.
ACTIONS: Final = {
    missed: ActionConfig(("apply",), ("check",), ("abort",), timeout_s=5.0, missed=missed) for missed in MISSED_POLICIES
}
#: The time that it takes to save a report.
SAVE_S: Final = 0.005
#: The timeout of proposals and retries.
REQUEST_S: Final = 2.0
#: After the faults have ended, all hosts must have finished all runs within this time.
FINISH_S: Final = 120.0


@attrs.define(eq=False)
class SimCommand:
    """A simulated command, which freezes and dies with its node."""

    on_end: Callable[[str], None]
    has_ended: bool = False

    def end(self, why: str) -> None:
        """End the command with the problem ``why``, unless it has already ended."""
        if not self.has_ended:
            self.has_ended = True
            self.on_end(why)


@attrs.frozen
class SimMachine:
    """The processes and files of one incarnation of a simulated host.

    :ivar reports: the saved reports on the host's disk.
    :ivar attempts: the attempt counts on that disk.
    :ivar started: the started checks on that disk.
    :ivar losses: the lost results on that disk.
    """

    actions: SimActions
    node: SimNode
    reports: dict[str, HostReport]
    attempts: dict[str, Attempts]
    started: dict[str, StartedCheck]
    losses: dict[str, ReportLoss]

    def start(self, action: str, command: CommandSpec, on_end: Callable[[ProcessResult], None]) -> SimCommand:
        """Start a command, whose duration and result :attr:`SimActions.behave` chooses."""
        execution = Execution(self.node, action, command.words[0], command.variables["VBCAST_RUN_ID"], command.stdin)
        self.actions.checks.on_start(execution)

        def ended(problem: str) -> None:
            execution.problem = problem
            exit_status = None if execution.is_interrupted else int(bool(problem))
            on_end(ProcessResult(problem, f"output of {execution.kind}", exit_status))

        running = SimCommand(ended)
        duration_s, problem = self.actions.behave(execution)
        self.node.clock.callLater(duration_s, running.end, problem)
        return running

    def save(self, action: str, report: HostReport) -> Deferred[None]:
        """Save a report after a delay, during which a crash loses it."""

        def write() -> None:
            self.reports[action] = report
            self.actions.checks.on_saved(self.node, action)

        return self._write(write)

    def load(self) -> Mapping[str, HostReport]:
        """Return the saved reports."""
        return self.reports

    def save_attempts(self, action: str, attempts: Attempts) -> Deferred[None]:
        """Save an attempt count after a delay, during which a crash loses it."""

        def write() -> None:
            self.attempts[action] = attempts
            self.actions.checks.on_counted(attempts)

        return self._write(write)

    def load_attempts(self) -> Mapping[str, Attempts]:
        """Return the saved attempt counts."""
        return self.attempts

    def save_check(self, check: StartedCheck) -> Deferred[None]:
        """Save a started check after a delay, during which a crash loses it."""
        return self._write(lambda: self.started.update({check.proposal.request.action: check}))

    def delete_check(self, action: str) -> Deferred[None]:
        """Delete a started check after a delay, during which a crash keeps it."""
        return self._write(lambda: self.started.pop(action, None))

    def load_checks(self) -> Mapping[str, StartedCheck]:
        """Return the saved checks."""
        return self.started

    def save_loss(self, action: str, loss: ReportLoss) -> Deferred[None]:
        """Save lost results after a delay, during which a crash loses them."""
        return self._write(lambda: self.losses.update({action: loss}))

    def load_losses(self) -> Mapping[str, ReportLoss]:
        """Return the saved lost results."""
        return self.losses

    def _write(self, change: Callable[[], object]) -> Deferred[None]:
        written: Deferred[None] = Deferred()

        def finish() -> None:
            change()
            written.callback(None)

        self.node.clock.callLater(SAVE_S, finish)
        return written


class SimActions(SimObserver):
    """An observer that gives each node an action service.

    :ivar behave: returns the duration of a command and its problem, which is empty if the command succeeds.
    :ivar configs: the actions of the nodes that do not have :data:`ACTIONS`.
    :ivar services: the service of each node's latest incarnation.
    """

    def __init__(self) -> None:
        self.behave: Callable[[Execution], tuple[float, str]] = lambda execution: (0.1, "")
        self.configs: dict[int, Mapping[str, ActionConfig]] = {}
        self.services: dict[int, ActionService] = {}
        self._reports: list[tuple[Disk, dict[str, HostReport]]] = []
        self._attempts: dict[int, dict[str, Attempts]] = {}  # by the id() of a disk that _reports keeps alive
        self._started: dict[int, dict[str, StartedCheck]] = {}  # likewise
        self._losses: dict[int, dict[str, ReportLoss]] = {}  # likewise
        self._numbers = iter(range(1, 1 << 31))
        self._is_loaded = False

    def on_world(self, world: Cluster) -> None:
        """Give each node the resource manager for actions."""
        super().on_world(world)
        self.checks = ActionChecks(world)
        world.further_managers = world.witness_managers = lambda: (ActionsManager(),)

    def on_life(self, node: SimNode) -> None:
        """Create the node's service, and start it once the node has replayed its log."""
        reports, attempts = self.reports_on(node.disk), self._attempts.setdefault(id(node.disk), {})
        started, losses = self._started.setdefault(id(node.disk), {}), self._losses.setdefault(id(node.disk), {})
        machine = SimMachine(self, node, reports, attempts, started, losses)

        def configs() -> Mapping[str, ActionConfig]:
            return self.configs.get(node.node_id, ACTIONS)

        service = ActionService(
            node.driver, node.managers[0], node.clock, self.world.clock.seconds, machine, configs, {}
        )
        self.services[node.node_id] = service
        node.clock.callLater(0, service.start)

    def reports_on(self, disk: Disk) -> dict[str, HostReport]:
        """Return the reports that are saved on a disk, by action."""
        reports = next((reports for each, reports in self._reports if each is disk), None)
        if reports is None:
            self._reports.append((disk, reports := {}))
        return reports

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Pass each entry to the checks."""
        self.checks.on_apply(entry, dead)

    def on_stop(self, node: SimNode) -> None:
        """Stop the service of a node that shuts down."""
        Deferred.fromCoroutine(self.services[node.node_id].stop())

    def on_fault(self, what: str) -> None:
        """End the random load together with the faults."""
        self._is_loaded &= what != "peace"

    def propose(self, node_id: int, action: str, dry_run: bool = False) -> tuple[str, Deferred[None]]:
        """Start a run through a node. Return its ID, which is also its input, and the result of the proposal."""
        run_id = f"run{next(self._numbers)}"
        request = RunRequest(run_id, action, run_id.encode(), dry_run=dry_run)
        return run_id, Deferred.fromCoroutine(self.services[node_id].propose(request, ACTIONS[action], "", REQUEST_S))

    def start_load(self, random: Random, runs_per_s: float) -> None:
        """Start runs and retries through random nodes, with random durations and failures, until the faults end."""

        def behave(execution: Execution) -> tuple[float, str]:
            duration_s, chance = random.choice([0.0, 0.02, 0.1, 0.6]), random.random()
            return duration_s, TIMED_OUT if chance < 0.01 else "failed at random" if chance < 0.05 else ""

        def request() -> None:
            if not self._is_loaded:
                return
            self.world.clock.post(random.expovariate(runs_per_s), request)
            node_id, action = random.choice(sorted(self.services)), random.choice(MISSED_POLICIES)
            service = self.services[node_id]
            if not self.world.nodes[node_id].able:
                return
            latest = service.state.latest_commit(action)
            if latest is not None and action in service.state.alarms and random.random() < 0.5:
                result = Deferred.fromCoroutine(service.retry(latest.id, REQUEST_S))
            else:
                _, result = self.propose(node_id, action, dry_run=random.random() < 0.1)
            result.addErrback(lambda failure: failure.trap(SubmissionError))

        self.behave, self._is_loaded = behave, True
        self.world.clock.post(1.0, request)

    def _is_finished(self) -> bool:
        started = (self._started[id(self.world.nodes[node_id].disk)] for node_id in self.checks.hosts)
        return self.checks.is_idle and self.world.quiet() and not any(started)

    def finish(self) -> None:
        """Wait until all hosts have finished all runs, and run the final checks. All nodes must be running.

        :raises Violation: a run does not finish, or an invariant is violated.
        """
        try:
            self.world.run_until(self._is_finished, FINISH_S, "all runs finish", 0.05)
        except Violation:
            raise
        except AssertionError as error:
            raise Violation(str(error)) from error
        self.checks.on_end({node_id: self.services[node_id].state for node_id in self.world.present})
