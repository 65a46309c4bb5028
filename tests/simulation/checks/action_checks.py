"""The invariants of actions, checked against the commands that simulated hosts run.

* A run commits only if no host refused during the vote, and every host that was normal throughout the vote has passed
  its check.
* A host runs ``apply`` only for a committed run, after its own successful check. It runs ``abort`` only after the vote,
  and only if it may have started a check.
* After a host has started a check, it runs either ``apply`` or ``abort``, but never both, before any command of another
  run. It may run neither if the check refuses, or if the host loses its disk. It may run both if it returns to an older
  disk, and the log has cancelled its step without a result, or has forgotten the run.
* A host runs one command of an action at a time, applies runs in commit order, and checks a run only after it has
  finished the earlier ones.
* No command is repeated once its result is in the log or on the host's disk, except by a retry.
* A host reports the loss of a run only if it has had another disk.
* No committed run is dropped for a host that has declared ``missed: all``.
* Once the faults end, every vote ends, and every host finishes each committed run as its ``missed`` policy requires.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

import attrs
from msgspec import UNSET

from txvbcast.actions.state import ActionState
from txvbcast.core.base.membership_table import initial, with_members, with_standing
from txvbcast.node.managers.resource_managers import runs_of
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.wire.actions import (
    ACTIONS_MANAGER,
    ActionCommand,
    Attempts,
    HostRecord,
    HostReport,
    HostState,
    ReportLoss,
    RunRecord,
    RunState,
    decode_command,
)
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, Label
from txvbcast.wire.status import NODE_STOPPED

#: The problem of a simulated command that is terminated at its timeout.
TIMED_OUT: Final = "timed out"


@attrs.define(eq=False)
class Execution:
    """One execution of a command on a simulated host.

    :ivar kind: ``check``, ``apply`` or ``abort``.
    :ivar problem: None while the command runs or if its node has died, and empty if it succeeded.
    :ivar retries: the host's number of retries of the run, according to the log.
    :ivar is_saved: whether the result has reached the host's disk.
    """

    node: SimNode
    action: str
    kind: str
    run: str
    stdin: bytes
    problem: str | None = None
    retries: int = 0
    is_saved: bool = False

    @property
    def is_interrupted(self) -> bool:
        """Whether the command has not exited by itself."""
        return self.problem is None or self.problem == TIMED_OUT or NODE_STOPPED in self.problem


class ActionChecks:
    """Follows the committed log, and fails the simulation if a host runs a command that it must not run.

    :ivar state: the state after all entries that any node has applied.
    :ivar runs: the latest record of every run, including those that the state no longer keeps.
    :ivar executions: the commands that each host has started, by node ID and action.
    """

    def __init__(self, world: Cluster) -> None:
        self.state = ActionState()
        self.runs: dict[str, RunRecord] = {}
        self.executions: dict[tuple[int, str], list[Execution]] = defaultdict(list)
        self._world = world
        self._seq = 0
        self._table = initial(world.disks)
        self._always_normal: dict[str, set[int]] = {}  # by open run: the hosts that were normal throughout its vote
        self._refused: set[str] = set()
        self._forwarded: set[tuple[str, int]] = set()
        self._unstarted: Counter[tuple[int, str, str]] = (
            Counter()
        )  # attempts that are counted on disk, but did not start
        self._counts: dict[tuple[str, int, int, int, str], int] = {}

    @property
    def hosts(self) -> set[int]:
        """The IDs of the members other than witnesses."""
        return {member.node_id for member in self._table.members} - self._world.witnesses

    @property
    def is_idle(self) -> bool:
        """Whether every vote has ended, and every host has finished every run."""
        runs, hosts = self.state.runs.values(), self.hosts
        pending = (run.is_pending(host) for run in runs for host in run.hosts if host.node_id in hosts)
        return not any(pending) and all(run.state is not RunState.VOTING for run in runs)

    def applied(self, node_id: int, action: str) -> list[str]:
        """Return the IDs of the runs for which a host has started ``apply``, in order."""
        return [each.run for each in self.executions[node_id, action] if each.kind == "apply"]

    def _require(self, condition: object, otherwise: str) -> None:
        if not condition:
            self._world.violated(Violation(f"actions: {otherwise}"))

    def _has_passed(self, node_id: int, run: RunRecord) -> bool:
        own = self.executions[node_id, run.action]
        return any((each.kind, each.run, each.problem) == ("check", run.id, "") for each in own)

    # --- the log ---

    def on_apply(self, entry: Entry, is_fenced: bool) -> None:
        """Follow a committed entry, when the first node applies it."""
        if entry.seq <= self._seq:
            return
        self._seq = entry.seq
        if entry.standing is not None:
            self._table = with_standing(self._table, entry.seq, entry.standing)
        elif entry.members:
            self._table = with_members(self._table, entry.seq, entry.members)
            if entry.members.min_revision is not UNSET:
                self.state.forget_pending()
        elif entry.flight is not None and not is_fenced:
            labels = labels_of(entry.flight)
            for _, batch in runs_of(entry.flight, entry.seq, labels, frozenset(self._forwarded_again(labels))):
                for command in map(decode_command, batch.payloads if batch.rm == ACTIONS_MANAGER else ()):
                    assert command is not None
                    self._on_command(command, entry.seq)
        self._follow_state()

    def _forwarded_again(self, labels: Sequence[Label]) -> Iterator[int]:
        """Yield the offsets of the transactions that an absent node has forwarded before, which no node applies."""
        numbered = ((label.forward_session, label.first + at) for label in labels for at in range(label.count))
        for offset, (session, number) in enumerate(numbered):
            if session is not UNSET:
                if (session, number) in self._forwarded:
                    yield offset
                self._forwarded.add((session, number))

    def _on_command(self, command: ActionCommand, seq: int) -> None:
        if (
            isinstance(command, HostReport)
            and command.state is HostState.REFUSED
            and command.run in self._always_normal
        ):
            self._refused.add(command.run)
        for lost in command.results if isinstance(command, ReportLoss) else ():
            has_changed = any(owner == lost.node_id for owner, _ in self._world.lost_disks)
            self._require(has_changed, f"node {lost.node_id} reported the loss of {lost.run}, but has kept its disk")
        self.state.apply(command, seq)
        self._follow_state()

    def _follow_state(self) -> None:
        for run_id in sorted(self.state.changed_runs & self.state.runs.keys()):
            run = self.runs[run_id] = self.state.runs[run_id]
            for host in run.hosts if run.state is RunState.COMMITTED else ():
                is_all = self.state.policies.get(host.node_id, {}).get(run.action) == "all"
                is_dropped = is_all and host.state is HostState.DROPPED
                self._require(not is_dropped, f"{run_id} was dropped for node {host.node_id}, which applies all runs")
            if run.state is RunState.VOTING:
                self._always_normal.setdefault(run_id, self.hosts)
            elif (voters := self._always_normal.pop(run_id, None)) is not None and not run.reason:
                self._require(run_id not in self._refused, f"{run_id} has committed despite a refusal")
                for node_id in voters:
                    self._require(self._has_passed(node_id, run), f"{run_id} has committed without node {node_id}")
        self.state.changed_runs.clear()
        for voters in self._always_normal.values():
            voters &= self._table.normal

    # --- the hosts ---

    def on_start(self, execution: Execution) -> None:
        """Check that a host may start a command now."""
        node_id, run = execution.node.node_id, self.runs.get(execution.run)
        if run is None:  # a revert has forked the log
            self._require(False, f"node {node_id} started {execution.kind} for {execution.run}, which the log lacks")
            return
        host, earlier = run.host(node_id), self.executions[node_id, execution.action]
        what = f"node {node_id} started {execution.kind} for {run.id}"
        execution.retries = 0 if host is None else host.retries
        self._unstarted[node_id, run.id, execution.kind] -= 1
        # If the log has no result, only the disk with which a command ran knows of that command.
        is_cancelled = host is not None and host.state in (HostState.DROPPED, HostState.UNKNOWN)
        is_local = is_cancelled and execution.kind == "abort"
        known = [each for each in earlier if each.node.disk is execution.node.disk or not is_local]
        last = next((each for each in reversed(known) if each.run == run.id), None)
        if last is not None and execution.kind == "abort":
            execution.retries = last.retries  # the run may have been retried since the check
        is_both = last is not None and {last.kind, execution.kind} == {"apply", "abort"}
        may_have_checked = self._unstarted[node_id, run.id, "check"] > 0
        self._require(not is_both or may_have_checked, f"{what}, so that both apply and abort follow one check")
        unsettled = self._unsettled(node_id, earlier)
        if unsettled is not None and (unsettled.run, unsettled.retries) != (run.id, execution.retries):
            self._require(False, f"{what}, but neither apply nor abort after its check of {unsettled.run}")
        self._require(execution.stdin == run.id.encode(), f"{what} with the wrong input")
        is_busy = earlier and earlier[-1].node is execution.node and earlier[-1].problem is None
        self._require(not is_busy, f"{what} while another command of that action was running")
        for other in earlier:
            if (other.kind, other.run, other.retries) == (execution.kind, run.id, execution.retries):
                is_known = other.node is execution.node or (other.is_saved and other.node.disk is execution.node.disk)
                self._require(not is_known, f"{what} again, although it had finished")
        if execution.kind == "check":
            for before in self.state.runs_of(run.action):
                own = before.host(node_id)
                is_unfinished = own is not None and before.is_pending(own) and before.state is RunState.COMMITTED
                self._require(before.seq >= run.seq or not is_unfinished, f"{what} before it had finished {before.id}")
        elif execution.kind == "abort" and not _has_yes_vote(host, execution.retries):
            is_repeat = last is not None and last.kind == "abort"
            check = self._unsettled(node_id, known)
            is_needed = check is not None and check.run == run.id
            self._require(is_needed or is_repeat or may_have_checked, f"{what} without a check that needs it")
            self._require(run.state is not RunState.VOTING, f"{what}, whose state is {run.state}")
        else:
            self._require(self._has_passed(node_id, run), f"{what} without a successful check")
            is_committed = run.state is RunState.COMMITTED
            is_due = run.state is not RunState.VOTING and is_committed == (execution.kind == "apply")
            self._require(is_due, f"{what}, whose state is {run.state}")
        recorded = None if host is None else host.check if execution.kind == "check" else host.result
        self._require(recorded is None, f"{what} again, although its result is in the log")
        if execution.kind == "apply":
            for other_id in self.applied(node_id, run.action)[-1:]:
                self._require(self.runs[other_id].seq <= run.seq, f"{what} after the later {other_id}")
        earlier.append(execution)

    def _unsettled(self, node_id: int, executions: Sequence[Execution]) -> Execution | None:
        """Return a check on the host's current disk that has not refused, and that no apply or abort has followed."""
        followed = set()  # on other disks, before the host got this one back
        for each in reversed(executions):
            if each.node.disk is not self._world.nodes[node_id].disk:
                if each.kind != "check":
                    followed.add(each.run)
            elif each.kind != "check" or each.run in followed:
                break
            elif not each.problem or each.is_interrupted or not each.is_saved:
                return each
        return None

    def on_counted(self, attempts: Attempts) -> None:
        """Record an attempt count on a host's disk. After a crash, the host must assume that the command started."""
        run_id, _, node_id, _, kind = attempts.step
        is_withdrawn = attempts.count < self._counts.get(attempts.step, 0)
        self._counts[attempts.step] = attempts.count
        self._unstarted[node_id, run_id, kind] += -1 if is_withdrawn else 1

    def on_saved(self, node: SimNode, action: str) -> None:
        """Record that the result of a host's last command has reached its disk."""
        for execution in self.executions[node.node_id, action][-1:]:
            execution.is_saved |= execution.node is node

    def on_end(self, states: Mapping[int, ActionState]) -> None:
        """Check that all nodes have the same state, and that each host has run what its checks and policy require.

        :raises Violation: they do not.
        """
        for node_id, state in states.items():
            if _replicated(state) != _replicated(self.state):
                raise Violation(f"actions: the state of node {node_id} differs from that of the log")
        for (node_id, _), executions in self.executions.items():
            if node_id in self.hosts and (check := self._unsettled(node_id, executions)) is not None:
                raise Violation(f"actions: node {node_id} ran neither apply nor abort after its check of {check.run}")
        for run in self.runs.values():
            for host in run.hosts if run.state is RunState.COMMITTED else ():
                if host.node_id not in states:
                    continue
                is_last = self.state.latest_commit(run.action) == run
                may_skip = host.missed and (run.action == "skip" or (run.action == "latest" and not is_last))
                is_excused = run.has_failed(host) or (host.state is HostState.SKIPPED and may_skip)
                if not is_excused and run.id not in self.applied(host.node_id, run.action):
                    raise Violation(f"actions: node {host.node_id} has not applied {run.id}, and is {host.state}")


def _replicated(state: ActionState) -> object:
    return state.runs, state.alarms, state.forgotten.chunks


def _has_yes_vote(host: HostRecord | None, retries: int) -> bool:
    return host is not None and (host.state, host.retries) == (HostState.CHECKED, retries)
