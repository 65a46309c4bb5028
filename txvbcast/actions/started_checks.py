"""Decide whether a host must run ``abort`` for a check that the log does not account for.

The log knows a check only by its result, and can cancel or forget a run. So each host keeps its latest check on its own
disk, until ``apply`` has started or ``abort`` has ended.

The record is ``DATA_DIR/actions/NAME.check``. An ``abort`` from the record submits no report, so it also works after
the run has left the history.

A host cannot tell such a run from a cancelled one. If it returns to a disk from between ``check`` and ``apply``, and
the log has forgotten the run, it therefore runs ``abort``, even though the log once held the result of ``apply``. The
same happens if the run is dropped or cancelled before that result is in the log. It is harmless if the effects of
``apply`` were reverted with the disk.
"""

from typing import Final

from txvbcast.actions.state import ActionState
from txvbcast.actions.steps import ActionStep, StepKind
from txvbcast.wire.actions import Attempts, HostRecord, HostReport, HostState, RunRecord, RunState, StartedCheck

_FINISHED: Final = (HostState.APPLIED, HostState.FAILED, HostState.ABORTED)


def is_settled(check: StartedCheck, state: ActionState, attempts: Attempts | None, report: HostReport | None) -> bool:
    """Return whether a check will never need ``abort``, so that its record can be deleted.

    :param attempts: the host's last attempt count for the action.
    :param report: the host's last report on the action.
    """
    if attempts is None or attempts.step[:-1] != check.key:
        return True  # the check never started, or an earlier release has continued without deleting the record
    kind, count = StepKind(attempts.step[-1]), attempts.count
    if (kind is StepKind.CHECK and not count) or (kind is StepKind.APPLY and count):
        return True
    if report is not None and (report.run, report.seq, report.node_id, report.retries) == check.key:
        # A check that refuses has cleaned up after itself, but not after an interrupted attempt.
        has_refused = report.result is not None and bool(report.result.exit_status)
        if report.state in _FINISHED or (has_refused and kind is StepKind.CHECK and count == 1):
            return True
    run = _run_of(check, state)
    host = None if run is None else run.host(check.node_id)
    return host is not None and host.state in _FINISHED  # the disk was rolled back


def abort_step(check: StartedCheck, state: ActionState, node_id: int, due: ActionStep | None) -> ActionStep | None:
    """Return the step that aborts an unsettled check, or None while the log can still lead to ``apply`` or ``abort``.

    :param node_id: the host's current ID, which differs from that of the check if the host has rejoined.
    :param due: the host's next step according to the log.
    """
    is_skipped = due is not None and due.key == (*check.key, StepKind.SKIP)
    if node_id == check.node_id and _is_pending(check, state) and not is_skipped:
        return None
    host = HostRecord(check.node_id, retries=check.retries)
    return ActionStep(StepKind.ABORT, RunRecord(check.proposal, check.seq, ()), host, is_local=True)


def _is_pending(check: StartedCheck, state: ActionState) -> bool:
    run = _run_of(check, state)
    if run is None:
        return False
    host = run.host(check.node_id)
    if host is None:  # the host was absent at the proposal
        return run.state is RunState.VOTING
    return host.retries == check.retries and run.is_pending(host)


def _run_of(check: StartedCheck, state: ActionState) -> RunRecord | None:
    run = state.runs.get(check.proposal.request.id)
    return run if run is not None and run.seq == check.seq else None
