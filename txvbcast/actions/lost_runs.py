"""Find the runs that the log records as applied on this host, although the host's disk has not seen them finish.

A host saves each result before it submits it. If a result in its name arrives that it has not saved, its disk is from
before that result: it was rolled back, and with it the effects of the command.
"""

from collections.abc import Iterator, Mapping

from txvbcast.actions.state import ActionState
from txvbcast.wire.actions import HostReport, HostState, RunRecord


def is_unsaved(result: HostReport, saved: HostReport | None, state: ActionState) -> bool:
    """Return whether a host's disk is from before a result that is about to change ``state``.

    :param saved: the last report on the action that is on the host's disk.
    """
    if saved is None or saved.node_id != result.node_id:
        return True
    run = state.runs.get(saved.run)
    host = run.host(saved.node_id) if run is not None and run.seq == saved.seq else None
    if host is not None and (host.retries, host.state) == (saved.retries, saved.state):
        return True  # the log already has everything that this disk has reported
    return _position(saved) < _position(result)


def _position(report: HostReport) -> tuple[int, int, bool]:
    return report.seq, report.retries, report.state is HostState.APPLIED


def new_results(before: Mapping[str, RunRecord], run: RunRecord) -> Iterator[HostReport]:
    """Yield a report for each host that has applied a snapshot's ``run``, but had not in the runs that it replaces."""
    earlier = before.get(run.id)
    known = earlier.hosts if earlier is not None and earlier.seq == run.seq else ()
    for host in run.hosts:
        if host.state is HostState.APPLIED and host not in known:
            yield HostReport(run.id, run.seq, host.node_id, host.retries, host.state)
