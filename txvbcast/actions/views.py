"""Describe actions and their runs as the JSON objects of the HTTP API."""

from collections.abc import Callable, Mapping, Sequence
from typing import cast

import msgspec

from txvbcast.actions.state import ActionState
from txvbcast.config.actions import ActionConfig
from txvbcast.core.base.membership_table import Member
from txvbcast.wire.actions import CommandResult, HostAlarm, HostRecord, HostState, RunRecord, RunState
from txvbcast.wire.messages import Standing
from txvbcast.wire.status import ActionHostStatus, ActionStatus, CommandStatus, RunHostStatus, RunOutcome, RunStatus

#: The members other than witnesses, by node ID.
Hosts = Mapping[int, Member]
#: An action's alarms that are reported for former hosts.
Former = Sequence[HostAlarm]


def outcome_of(run: RunRecord, hosts: Hosts, former: Former) -> RunOutcome:
    """Return ``running`` while the vote is open or a normal host has not finished, and otherwise the run's result."""
    records = [host for host in run.hosts if host.node_id in hosts]
    present = [host for host in records if hosts[host.node_id].standing is Standing.NORMAL]
    if run.state is RunState.VOTING or any(map(run.is_pending, present)):
        return "running"
    if run.state is RunState.COMMITTED:
        reported = {*hosts, *(alarm.node_id for alarm in former)}
        return "failed" if any(run.has_failed(host) for host in run.hosts if host.node_id in reported) else "applied"
    return cast(RunOutcome, run.state.value)


def newcomers(state: ActionState, run: RunRecord, hosts: Hosts) -> list[int]:
    """Return the hosts that joined after a run, if it is the latest commit and they do not skip missed runs."""
    absent = [each for each in hosts if (host := run.host(each)) is None or host.state is HostState.REMOVED]
    lacking = [each for each in absent if state.policies.get(each, {}).get(run.action) != "skip"]
    return lacking if lacking and run == state.latest_commit(run.action) else []


def run_to_json(run: RunRecord, hosts: Hosts, former: Former, has_results: bool = True) -> RunStatus:
    """Describe a run and each host's progress.

    :param has_results: whether to include the exit status and the output of the hosts' commands.
    """
    request = run.proposal.request
    # A host that was absent at the proposal has no record before the commit, but may still have to vote.
    late = hosts if run.state is RunState.VOTING else ()
    records = {node_id: HostRecord(node_id) for node_id in late} | {host.node_id: host for host in run.hosts}
    return {
        "id": run.id,
        "action": run.action,
        "seq": run.seq,
        "user": run.proposal.user,
        "began": run.proposal.began_unix_ms / 1000,
        "dry_run": request.dry_run,
        "args": dict(request.args),
        "input_bytes": len(request.input),
        "state": run.state.value,
        "reason": run.reason,
        "outcome": outcome_of(run, hosts, former),
        "hosts": [_host(run, records[each], hosts.get(each), has_results) for each in sorted(records)],
    }


def _host(run: RunRecord, host: HostRecord, member: Member | None, has_results: bool) -> RunHostStatus:
    is_pending = run.is_pending(host)
    document: RunHostStatus = {
        "node_id": host.node_id,
        "name": f"node{host.node_id}" if member is None else member.name,
        "standing": None if member is None else member.standing.value,
        "kind": (member.kind or None) if member is not None and member.standing is Standing.INACTIVE else None,
        "state": (HostState.REMOVED if member is None and is_pending else host.state).value,
        "pending": is_pending and member is not None,
        "missed": host.missed,
        "retries": host.retries,
    }
    if not has_results:
        return document
    applied, aborted = (host.result, None) if run.state is RunState.COMMITTED else (None, host.result)
    return {**document, "check": _result(host.check), "apply": _result(applied), "abort": _result(aborted)}


def _result(result: CommandResult | None) -> CommandStatus | None:
    return None if result is None else cast(CommandStatus, msgspec.structs.asdict(result))


def actions_to_json(
    state: ActionState, configs: Mapping[str, ActionConfig], hosts: Hosts, former: Callable[[str], Former]
) -> list[ActionStatus]:
    """Describe each action that this node has configured or that has runs.

    The result has no commands, argument values or output, because every user may see it.
    """
    return [_action(name, configs.get(name), state, hosts, former(name)) for name in sorted({*configs, *state.actions})]


def _action(name: str, config: ActionConfig | None, state: ActionState, hosts: Hosts, former: Former) -> ActionStatus:
    newest = state.newest_run(name)
    alarms = {alarm.node_id: alarm for alarm in state.alarms.get(name, ())}
    current = {
        node_id: _backlog(member.name, state.pending_runs(name, node_id), alarms.get(node_id, HostAlarm(node_id)))
        for node_id, member in hosts.items()
    }
    if (latest := state.latest_commit(name)) is not None:
        for node_id in newcomers(state, latest, hosts):
            current[node_id]["joined_after"] = latest.id
    former_hosts: list[ActionHostStatus] = [
        {**_backlog(f"node{alarm.node_id}", 0, alarm), "former": True} for alarm in former
    ]
    return {
        "name": name,
        "configured": config is not None,
        "missed": None if config is None else config.missed,
        "args": {} if config is None else dict(config.args),
        "last_run": None if newest is None else newest.id,
        "last_outcome": None if newest is None else outcome_of(newest, hosts, former),
        "hosts": [*current.values(), *former_hosts],
    }


def _backlog(name: str, pending: int, alarm: HostAlarm) -> ActionHostStatus:
    return {
        "node_id": alarm.node_id,
        "name": name,
        "pending": pending,
        "dropped": alarm.dropped,
        "failed_run": alarm.failed_run or None,
        "problem": alarm.problem,
    }
