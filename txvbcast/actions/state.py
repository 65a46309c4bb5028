"""The replicated state machine of actions. It depends only on the commands in the log.

It knows nothing about the membership: each command names the hosts that it concerns. A restored log, which lacks the
old cluster's membership entries, therefore leads to the same state.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from txvbcast.actions.forgotten_ids import ForgottenIds
from txvbcast.wire.actions import (
    NO_RESULT,
    ROLLED_BACK,
    AbortRun,
    ActionCommand,
    CommandResult,
    CommitRun,
    DeclarePolicies,
    DismissAlarms,
    HostAlarm,
    HostRecord,
    HostReport,
    HostState,
    ProposeRun,
    ReportLoss,
    RetryRun,
    RunRecord,
    RunRequest,
    RunState,
)

#: Per action, the number of committed runs that are kept for hosts that have not applied them, and the total size of
#: their inputs. The history of other runs has the same limits. Changing either requires a new feature level.
RUNS_KEPT: Final = 100
INPUT_BYTES_KEPT: Final = 16 << 20
#: The number of actions whose runs are kept.
ACTIONS_KEPT: Final = 128

#: The result of a proposal whose run has left the history. Results are replicated, so this text must never change.
ALREADY_STARTED: Final = "the run was already started"

_LOST: Final = "the cluster was restored or recovered, and may have lost log entries"

_VOTES: Final = (HostState.CHECKED, HostState.REFUSED)
_RESULTS: Final = (HostState.APPLIED, HostState.FAILED)
#: The states that a host may report, by its current state: during the vote, after a commit, and after any other end.
_WHILE_VOTING: Final[Mapping[HostState, Collection[HostState]]] = {HostState.WAITING: _VOTES}
_IF_COMMITTED: Final[Mapping[HostState, Collection[HostState]]] = {
    HostState.WAITING: (*_VOTES, HostState.SKIPPED),
    HostState.CHECKED: _RESULTS,
    HostState.DROPPED: _RESULTS,  # the command was already running
    HostState.UNKNOWN: _RESULTS,
}
_IF_NOT_COMMITTED: Final[Mapping[HostState, Collection[HostState]]] = {
    HostState.WAITING: (*_VOTES, HostState.SKIPPED),
    HostState.CHECKED: (HostState.ABORTED,),
}


class ActionState:
    """The recent runs of all actions, and the alarms of hosts that have failed to apply one.

    :ivar runs: the runs, by ID.
    :ivar alarms: each action's alarms, sorted by node ID. Actions without alarms are omitted.
    :ivar policies: the ``missed`` settings that the hosts have declared, by node ID and action.
    :ivar forgotten: the IDs of the runs that have left the history.
    :ivar changed_runs: the IDs of the runs that have changed or were deleted. The owner clears this set.
    :ivar changed_alarms: the names of the actions whose alarms have changed. The owner clears this set.
    :ivar changed_policies: the IDs of the nodes whose policies have changed. The owner clears this set.
    """

    def __init__(self) -> None:
        self.runs: dict[str, RunRecord] = {}
        self.alarms: dict[str, tuple[HostAlarm, ...]] = {}
        self.policies: dict[int, dict[str, str]] = {}
        self.forgotten = ForgottenIds({})
        self.changed_runs: set[str] = set()
        self.changed_alarms: set[str] = set()
        self.changed_policies: set[int] = set()
        self._by_action: dict[str, dict[str, RunRecord]] = {}
        self._unfinished: dict[str, set[str]] = defaultdict(set)  # an index, so that queries skip the history

    def load(
        self,
        runs: Iterable[RunRecord],
        alarms: Mapping[str, tuple[HostAlarm, ...]],
        policies: Mapping[int, dict[str, str]],
        forgotten: Mapping[int, bytes],
    ) -> None:
        """Replace the state with that of a snapshot."""
        self.runs, self._by_action, self.alarms = {}, {}, dict(alarms)
        self.policies, self.forgotten = dict(policies), ForgottenIds(forgotten)
        self._unfinished.clear()
        for run in sorted(runs, key=lambda run: run.seq):
            self._put(run)
        self.clear_changes()

    def clear_changes(self) -> None:
        """Clear the records of what has changed."""
        self.changed_runs, self.changed_alarms, self.changed_policies = set(), set(), set()
        self.forgotten.changed = set()

    # --- queries ---

    @property
    def actions(self) -> list[str]:
        """The names of the actions that have runs, sorted."""
        return sorted(self._by_action)

    def runs_of(self, action: str) -> list[RunRecord]:
        """Return the runs of an action, oldest first."""
        return list(self._by_action.get(action, {}).values())

    def unfinished_runs(self, action: str) -> list[RunRecord]:
        """Return the runs of an action about which some host has yet to report, oldest first."""
        return sorted((self.runs[run_id] for run_id in self._unfinished.get(action, ())), key=lambda run: run.seq)

    def newest_run(self, action: str) -> RunRecord | None:
        """Return the run of an action that was proposed last, if any."""
        return next(reversed(self._by_action.get(action, {}).values()), None)

    def open_run(self, action: str) -> RunRecord | None:
        """Return the run of an action on which the hosts are voting, if any."""
        newest = self.newest_run(action)
        return newest if newest is not None and newest.state is RunState.VOTING else None

    def latest_commit(self, action: str) -> RunRecord | None:
        """Return the run of an action that committed last, if any."""
        return next((run for run in reversed(self.runs_of(action)) if run.state is RunState.COMMITTED), None)

    def pending_runs(self, action: str, node_id: int) -> int:
        """Return the number of committed runs of an action that a host has yet to finish."""
        return sum(node_id in _pending(run) for run in self._backlog(action))

    def displaced_hosts(self, request: RunRequest, hosts: Collection[int]) -> set[int]:
        """Return the nodes for which a pending run would be dropped if ``request`` committed with these hosts."""
        kept = [run for run in self._backlog(request.action) if any(each in hosts for each in _pending(run))]
        new = RunRecord(ProposeRun(request, "", 0, 0, ()), 0, ())
        return {node_id for run in _excess([*kept, new], {new.id}) for node_id in _pending(run)}

    def _backlog(self, action: str) -> list[RunRecord]:
        return [run for run in self.unfinished_runs(action) if run.state is RunState.COMMITTED]

    def accepts(self, report: HostReport) -> bool:
        """Return whether applying ``report`` would change the state, which a duplicate or outdated one does not."""
        run = self.runs.get(report.run)
        if run is None or run.seq != report.seq:
            return False
        host = run.host(report.node_id)
        if host is None:  # the host was absent at the proposal, and returned during the vote
            return run.state is not RunState.COMMITTED and report.state in _VOTES
        allowed = {RunState.VOTING: _WHILE_VOTING, RunState.COMMITTED: _IF_COMMITTED}.get(run.state, _IF_NOT_COMMITTED)
        return report.retries == host.retries and report.state in allowed.get(host.state, ())

    def counts_as_applied(self, result: HostReport) -> bool:
        """Return whether a host's record of a run is the success that ``result`` reports."""
        run = self.runs.get(result.run)
        host = run.host(result.node_id) if run is not None and run.seq == result.seq else None
        return host is not None and (host.state, host.retries) == (HostState.APPLIED, result.retries)

    # --- commands ---

    def apply(self, command: ActionCommand, seq: int) -> str:
        """Apply a command from log entry ``seq``. Return why it was rejected, or an empty string if it was not."""
        match command:
            case ProposeRun():
                return self._propose(command, seq)
            case HostReport():
                return self._report(command)
            case ReportLoss():
                self._lose(command)
                return ""
            case RetryRun():
                return self._retry(command)
            case DismissAlarms():
                self._set_alarms(command.action, ())
                return ""
            case DeclarePolicies():
                self._declare(command)
                return ""
            case _:
                return self._decide(command)

    def forget_pending(self) -> None:
        """Abort all votes and cancel all pending commands, because the log may have lost their results."""
        for action in self.actions:
            for run in self.runs_of(action):
                cancelled = [host.node_id for host in run.hosts if run.is_pending(host)]
                self._cancel(run, HostState.UNKNOWN, cancelled)
                if run.state is RunState.VOTING:
                    self._put(replace(self.runs[run.id], state=RunState.ABORTED, reason=_LOST))
                for node_id in cancelled if run.state is RunState.COMMITTED else ():
                    self._change_alarm(action, node_id, failed_run=run.id, problem=NO_RESULT)
            self._trim(action)

    def _propose(self, proposal: ProposeRun, seq: int) -> str:
        request = proposal.request
        if request.id in self.runs:
            is_repeat = self.runs[request.id].proposal.request == request
            return "" if is_repeat else f"the ID {request.id} belongs to a different run; choose another"
        if request.id in self.forgotten:
            return ALREADY_STARTED
        if busy := self._busy(request.action):
            return busy
        if request.action not in self._by_action and len(self._by_action) >= ACTIONS_KEPT and not self._forget_action():
            return f"too many actions have unfinished or failed runs (limit {ACTIONS_KEPT}); see 'vbcast action list'"
        self._put(RunRecord(proposal, seq, tuple(HostRecord(node_id) for node_id in sorted(set(proposal.present)))))
        return ""

    def _busy(self, action: str) -> str:
        run = self.open_run(action)
        return "" if run is None else f"action {action} is busy: the hosts are voting on run {run.id}; try again later"

    def _report(self, report: HostReport) -> str:
        if not self.accepts(report):
            return "the report is a duplicate, or outdated"
        run = self.runs[report.run]
        host = replace(run.host(report.node_id) or HostRecord(report.node_id), state=report.state)
        if report.state in _VOTES:
            host = replace(host, check=report.result, needs_abort=report.needs_abort)
        else:
            host = replace(host, result=report.result)
        problem = "" if report.result is None else report.result.problem
        if run.state is RunState.COMMITTED:
            self._update_alarm(run, host, problem)
        elif run.state is RunState.VOTING and report.state is HostState.REFUSED:
            run = replace(run, state=RunState.VETOED, reason=f"node {report.node_id} refused: {problem}")
        self._put(_with_hosts(run, [host]))
        self._trim(run.action)
        return ""

    def _lose(self, loss: ReportLoss) -> None:
        for result in filter(self.counts_as_applied, loss.results):
            run = self.runs[result.run]
            (applied,) = (host for host in run.hosts if host.node_id == result.node_id)
            host = replace(applied, state=HostState.FAILED, result=CommandResult(ROLLED_BACK))
            self._update_alarm(run, host, ROLLED_BACK)
            self._put(_with_hosts(run, [host]))

    def _decide(self, decision: CommitRun | AbortRun) -> str:
        run = self.runs.get(decision.run)
        if run is None or run.seq != decision.seq or run.state is not RunState.VOTING:
            return "the run is already decided"
        agreed = {host.node_id for host in run.hosts if host.state is HostState.CHECKED}
        if isinstance(decision, AbortRun):
            self._put(replace(run, state=RunState.ABORTED, reason=decision.reason))
        elif not decision.present or not agreed.issuperset(decision.present):
            return "not all present hosts have voted yes"
        elif run.proposal.request.dry_run:
            self._put(replace(run, state=RunState.PASSED))
        else:
            absent = [HostRecord(node_id, missed=True) for node_id in decision.hosts if node_id not in agreed]
            self._put(replace(_with_hosts(run, absent), state=RunState.COMMITTED))
            self._keep_only(run.action, decision.hosts)
        self._trim(run.action)
        return ""

    def _retry(self, retry: RetryRun) -> str:
        run = self.runs.get(retry.run)
        if run is None or run.state is not RunState.COMMITTED:
            return f"run {retry.run} has not committed, so there is nothing to retry; start a new run"
        latest = self.latest_commit(run.action)
        if latest is not None and latest.id != run.id:
            return f"the later run {latest.id} of action {run.action} has committed; retry that run, or start a new one"
        if busy := self._busy(run.action):
            return busy
        hosts = list(_retried(run, retry.hosts))
        if not hosts:
            return f"run {run.id} has not failed on any host, so there is nothing to retry"
        self._put(_with_hosts(run, hosts))
        for host in hosts:
            self._change_alarm(run.action, host.node_id, failed_run="", problem="")
        self._trim(run.action)
        return ""

    def _declare(self, declaration: DeclarePolicies) -> None:
        self.changed_policies |= {*self.policies.keys() - declaration.hosts, declaration.node_id}
        self.policies = {node_id: each for node_id, each in self.policies.items() if node_id in declaration.hosts}
        self.policies[declaration.node_id] = declaration.missed

    # --- alarms ---

    def _update_alarm(self, run: RunRecord, host: HostRecord, problem: str) -> None:
        """Raise or clear a host's alarm after its report on a committed run."""
        failed = self.runs.get(self._alarm(run.action, host.node_id).failed_run)
        if failed is not None and failed.seq > run.seq:
            return  # the later run has failed first, as after a recovery or a rollback
        if run.has_failed(host):
            command = "check" if host.state is HostState.REFUSED else "apply"
            self._change_alarm(run.action, host.node_id, failed_run=run.id, problem=f"{command}: {problem}")
        elif host.state is HostState.APPLIED:
            self._change_alarm(run.action, host.node_id, failed_run="", problem="")
        # Dropped runs stay reported while the host applies the remaining ones, unless it skips runs anyway.
        if host.state is HostState.SKIPPED or (host.state is HostState.APPLIED and not host.missed):
            self._change_alarm(run.action, host.node_id, dropped=0)

    def _alarm(self, action: str, node_id: int) -> HostAlarm:
        return next((each for each in self.alarms.get(action, ()) if each.node_id == node_id), HostAlarm(node_id))

    def _change_alarm(self, action: str, node_id: int, **changes: str | int) -> None:
        alarm = replace(self._alarm(action, node_id), **changes)
        others = [each for each in self.alarms.get(action, ()) if each.node_id != node_id]
        self._set_alarms(action, [*others, alarm] if alarm.failed_run or alarm.dropped else others)

    def _set_alarms(self, action: str, alarms: Iterable[HostAlarm]) -> None:
        before = self.alarms.pop(action, ())
        if after := tuple(sorted(alarms, key=lambda alarm: alarm.node_id)):
            self.alarms[action] = after
        if after != before:
            self.changed_alarms.add(action)

    # --- retention ---

    def _put(self, run: RunRecord) -> None:
        self.runs[run.id] = self._by_action.setdefault(run.action, {})[run.id] = run
        self.changed_runs.add(run.id)
        if _pending(run):
            self._unfinished[run.action].add(run.id)
        else:
            self._unfinished[run.action].discard(run.id)

    def _delete(self, run: RunRecord) -> None:
        del self.runs[run.id], self._by_action[run.action][run.id]
        self.changed_runs.add(run.id)
        if self.policies:  # a declaration shows that the log has reached ACTION_POLICIES_LEVEL
            self.forgotten.add(run.id)

    def _cancel(self, run: RunRecord, state: HostState, node_ids: Collection[int]) -> None:
        if node_ids:
            self._put(_with_hosts(run, [replace(host, state=state) for host in run.hosts if host.node_id in node_ids]))

    def _keep_only(self, action: str, hosts: Collection[int]) -> None:
        """Stop keeping runs and alarms for the nodes that are not among ``hosts``."""
        for run in self.unfinished_runs(action):
            self._cancel(run, HostState.REMOVED, [node_id for node_id in _pending(run) if node_id not in hosts])
        self._set_alarms(action, [alarm for alarm in self.alarms.get(action, ()) if alarm.node_id in hosts])

    def _trim(self, action: str) -> None:
        """Enforce the limits on an action's unfinished and finished runs. Its latest commit and open run are exempt."""
        exempt = {run.id for run in (self.latest_commit(action), self.open_run(action)) if run is not None}
        unfinished = self.unfinished_runs(action)
        for run in _excess(self._backlog(action), exempt):
            self._cancel(run, HostState.DROPPED, _pending(run))
            for node_id in _pending(run):
                self._change_alarm(action, node_id, dropped=self._alarm(action, node_id).dropped + 1)
        for run in _excess([run for run in unfinished if run.state is not RunState.COMMITTED], exempt):
            self._cancel(run, HostState.DROPPED, _pending(run))
        for run in _excess([run for run in self.runs_of(action) if run.id not in self._unfinished[action]], exempt):
            self._delete(run)

    def _forget_action(self) -> bool:
        """Delete the least recently used action without unfinished runs or alarms. Return whether there was one."""
        idle = [
            (self.runs_of(action)[-1].seq, action)
            for action in self._by_action
            if action not in self.alarms and not self._unfinished[action]
        ]
        if idle:
            _, action = min(idle)
            for run in self.runs_of(action):
                self._delete(run)
            del self._by_action[action], self._unfinished[action]
        return bool(idle)


def _pending(run: RunRecord) -> list[int]:
    """Return the IDs of the hosts that have yet to report something about ``run``."""
    return [host.node_id for host in run.hosts if run.is_pending(host)]


def _with_hosts(run: RunRecord, changed: Iterable[HostRecord]) -> RunRecord:
    hosts = {host.node_id: host for host in (*run.hosts, *changed)}
    return replace(run, hosts=tuple(hosts[node_id] for node_id in sorted(hosts)))


def _retried(run: RunRecord, node_ids: Iterable[int]) -> Iterator[HostRecord]:
    """Yield a fresh record for each of these hosts that has failed to apply ``run``, or took no part in it."""
    for node_id in node_ids:
        host = run.host(node_id) or HostRecord(node_id, HostState.REMOVED)
        if host.state is HostState.REMOVED or run.has_failed(host):
            yield HostRecord(node_id, retries=host.retries + 1, missed=host.missed)


def _excess(runs: Sequence[RunRecord], exempt: Collection[str]) -> Iterator[RunRecord]:
    """Yield the oldest of ``runs`` that are not exempt, until the others are within the limits."""
    count, size = len(runs), sum(len(run.proposal.request.input) for run in runs)
    for run in runs:
        if run.id not in exempt and (count > RUNS_KEPT or size > INPUT_BYTES_KEPT):
            count, size = count - 1, size - len(run.proposal.request.input)
            yield run
