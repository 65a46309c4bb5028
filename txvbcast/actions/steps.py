"""Derive a host's next step for an action from the replicated state."""

from enum import StrEnum

import attrs

from txvbcast.actions.state import ActionState
from txvbcast.wire.actions import HostRecord, HostState, RunRecord, RunState


class StepKind(StrEnum):
    """What a host does about a run. Except for SKIP, the value is the configuration key of the command."""

    CHECK = "check"
    APPLY = "apply"
    ABORT = "abort"
    SKIP = "skip"


@attrs.frozen
class ActionStep:
    """One step of a host in a run.

    :ivar is_local: whether only the host's own disk calls for this step. Any other step ends with a report in the log.
    """

    kind: StepKind
    run: RunRecord
    host: HostRecord
    is_local: bool = False

    @property
    def key(self) -> tuple[str, int, int, int, str]:
        """The values that identify this step across restarts."""
        return self.run.id, self.run.seq, self.host.node_id, self.host.retries, self.kind.value


def next_step(state: ActionState, action: str, node_id: int, missed: str) -> ActionStep | None:
    """Return the next step of host ``node_id`` for an action, or None if the host has nothing to do.

    Runs are handled in log order. Those that did not commit come first, so that a retry cannot overtake the ``abort``
    command of a later run.

    :param missed: the host's policy for the runs that committed without its vote.
    """
    runs = state.unfinished_runs(action)
    pending = [(run, host) for run in runs if (host := run.host(node_id)) is not None and run.is_pending(host)]
    for run, host in pending:
        if run.state not in (RunState.VOTING, RunState.COMMITTED):
            return ActionStep(StepKind.ABORT if host.state is HostState.CHECKED else StepKind.SKIP, run, host)
    committed = [(run, host) for run, host in pending if run.state is RunState.COMMITTED]
    if committed:
        run, host = committed[0]
        if host.state is HostState.CHECKED:
            return ActionStep(StepKind.APPLY, run, host)
        is_skipped = not host.retries and (missed == "skip" or (missed == "latest" and len(committed) > 1))
        return ActionStep(StepKind.SKIP if is_skipped else StepKind.CHECK, run, host)
    voting = state.open_run(action)
    if voting is None:
        return None
    host = voting.host(node_id) or HostRecord(node_id)
    return ActionStep(StepKind.CHECK, voting, host) if host.state is HostState.WAITING else None
