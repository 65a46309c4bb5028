"""``vbcast doctor``: diagnose a node and its environment, and suggest fixes."""

import time
from collections.abc import Iterator
from pathlib import Path

import attrs
import click

from txvbcast.adapters.pause import Clocks
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.diagnostics.cluster_checks import of_cluster, of_settings
from txvbcast.cli.diagnostics.data_checks import of_data, of_incidents
from txvbcast.cli.diagnostics.dump_checks import of_copies, of_initial_rows, of_last_backup
from txvbcast.cli.diagnostics.finding import OK, PROBLEM, WARNING, Finding, lines
from txvbcast.cli.diagnostics.history_checks import of_history
from txvbcast.cli.diagnostics.identity_checks import of_duplicates, of_machine_id
from txvbcast.cli.diagnostics.permission_checks import of_permissions
from txvbcast.cli.diagnostics.replaced_rows_checks import of_replaced_rows
from txvbcast.cli.diagnostics.security_checks import (
    of_imported_certificates,
    of_plaintext_clients,
    of_renewal,
    of_security,
)
from txvbcast.cli.diagnostics.slowness_checks import with_slowness
from txvbcast.cli.diagnostics.space_checks import of_disk_size
from txvbcast.cli.diagnostics.waiting_checks import of_unreachable, with_waiting_members
from txvbcast.cli.output import action_text
from txvbcast.cli.output.status_text import (
    alarms,
    database_trouble,
    fetch,
    repairs,
    store_size,
)
from txvbcast.cli.output.tables import short_duration
from txvbcast.cli.platform.coverage import Report
from txvbcast.cli.platform.machine import Machine
from txvbcast.cli.platform.summary import is_local, of_running_node
from txvbcast.cli.session import CommandSession, single_node_command
from txvbcast.config.quota import check_quota
from txvbcast.config.units import format_approximate_size
from txvbcast.wire.status import (
    ActionStatus,
    AdapterStatus,
    DatabaseStatus,
    DiskStatus,
    HookStatus,
    KvStoreStatus,
    NodeStatus,
)

#: CPU steal time above this percentage is reported.
STEAL_PERCENT_MAX = 1.0
#: Less total sleep than this since boot counts as no sleep.
SLEPT_S_MIN = 1.0

#: A key-value store that uses more than this fraction of its quota is reported.
QUOTA_FRACTION_MAX = 0.9
#: Key-value stores that need more than this fraction of the node's memory are reported.
MEMORY_FRACTION_MAX = 0.7
#: The approximate memory that a key needs in addition to its name and value.
KEY_OVERHEAD_BYTES = 300

#: An etcd port with more than this fraction of its connection limit in use is reported.
CONNECTIONS_FRACTION_MAX = 0.8

PROC_STAT = Path("/proc/stat")


@click.command()
@single_node_command
def doctor(session: CommandSession) -> int:
    """Diagnose a node and its environment, and suggest fixes.

    Checks the node's status, its adapters and the accuracy of its announced absence durations, and warns if its disk,
    CPU or links have recently been slow. Also checks the platform, the clock and the CPU steal time of the machine that
    runs this command. Exits with 1 if there is a problem, and with 3 if the node is unreachable.
    """
    findings, reached = _of_node(session)
    findings += of_machine()
    states = [finding.state for finding in findings]
    problems, warnings = states.count(PROBLEM), states.count(WARNING)
    document = {
        "node": session.api.url,
        "problems": problems,
        "warnings": warnings,
        "findings": [attrs.asdict(finding) for finding in findings],
    }
    report = [line for finding in findings for line in lines(finding)]
    session.emit(document, "\n".join([*report, "", f"problems: {problems}, warnings: {warnings}"]))
    if not reached:
        return ExitCode.UNREACHABLE
    return ExitCode.REFUSED if problems else ExitCode.DONE


def _of_node(session: CommandSession) -> tuple[list[Finding], bool]:
    """Return the findings about the session's node, and whether the node responded."""
    try:
        status = complete(fetch(session).to_json())
    except CommandError as failed:
        return of_unreachable(failed, session.named), False
    findings = with_waiting_members(of_status(session.api.url, status), status)
    findings += of_renewal(session.api, status)
    findings += of_permissions(session.api, status)
    if is_local(session.api):
        findings += of_imported_certificates(status["security"])
        found = of_running_node(Machine(), session.api, status)
        findings = [each for each in findings if each.about != "adapters" or not found.announces_any]
        findings.append(_platform(found))
    return findings + of_history(lambda: session.api.get("/v1/inactive/history")), True


def of_status(url: str, status: NodeStatus) -> list[Finding]:
    """Run the doctor's checks on a node's status (cluster, security, disk, stores, adapters, hooks), and return the
    findings.
    """
    identity = f"node {status['node_id']} ({status['name']})"
    findings = [Finding(OK, "node", f"{url} is {identity}")]
    findings += of_cluster(status)
    findings += of_duplicates(status)
    findings += of_machine_id(status)
    findings += of_security(status["security"])
    findings += of_plaintext_clients(status)
    findings += _etcd_connections(status)
    findings += with_slowness(_disk(status["disk"]), status)
    findings += of_disk_size(status)
    findings += _snapshots(status)
    findings += of_copies(status["state_on_disk"])
    findings += of_last_backup(status["backup_age_ms"])
    findings += of_initial_rows(status["databases"])
    findings += map(_database, status["databases"])
    findings += of_incidents(status["databases"])
    findings += map(_store, status["kv_stores"])
    findings += _memory(status["kv_stores"], status["memory_bytes"])
    findings += [Finding(WARNING, "repair", detail, advice) for detail, advice in repairs(status)]
    findings += of_replaced_rows(status["disk"])
    findings += of_data(status)
    findings += _adapters(status["adapters"])
    findings += _hooks(status["hooks"])
    settings = list(of_settings(status))
    differing = {each.about for each in settings}
    findings += settings
    findings += [each for each in _actions(status["actions"]) if each.state != OK or each.about not in differing]
    return findings


# --- connections -------------------------------------------------------------------------------


def _etcd_connections(status: NodeStatus) -> list[Finding]:
    """Check the etcd port's connections against its limit, if the node has that port."""
    connected, limit = status["clients"].get("etcd", 0), status["etcd_connections_max"]
    if limit is None:
        return []
    detail = f"{connected} open, with a limit of {limit}"
    if connected <= CONNECTIONS_FRACTION_MAX * limit:
        return [Finding(OK, "etcd connections", detail)]
    advice = "raise etcd.connections, and the open file limit if necessary, or spread the clients over more nodes"
    return [Finding(WARNING, "etcd connections", f"{detail}; at the limit, new watches and locks are refused", advice)]


# --- disk --------------------------------------------------------------------------------------


def _snapshots(status: NodeStatus) -> list[Finding]:
    """Warn while a resource manager prevents snapshots."""
    problem = status["state_on_disk"]["problem"]
    if not problem:
        return []
    advice = "fix the resource manager or its database; the node keeps trying, and its log grows until then"
    return [Finding(WARNING, "snapshots", f"the log cannot be compacted: {problem}", advice)]


def _disk(disk: DiskStatus | None) -> list[Finding]:
    """Check that the disk responds and has free space."""
    if disk is None:
        return []
    if disk["standing_ms"]:
        detail = f"stalled: a write has taken {short_duration(disk['standing_ms'])} so far"
        advice = "check the disk that holds data_dir; the node stores nothing until the disk responds"
        return [Finding(PROBLEM, "disk", detail, advice)]
    if disk["shortage"]:
        advice = "free up space, or move data_dir to a larger disk; a node stops when its disk is full"
        return [Finding(WARNING, "disk", f"low on space: {disk['shortage']}", advice)]
    detail = f"{format_approximate_size(disk['free_bytes'])} free; SQLite {disk['sqlite']}"
    return [Finding(OK, "disk", detail)]


# --- managers with a database ------------------------------------------------------------------


def _database(database: DatabaseStatus) -> Finding:
    about, trouble = f"database of {database['name']}", database_trouble(database)
    if not trouble:
        return Finding(OK, about, "available")
    if database["outage"]:
        advice = "start the database, or do what the reason says; this node then catches up and returns by itself"
        return Finding(WARNING, about, trouble, advice)
    advice = "look for a lock or an overload in the database; transactions on all nodes may be waiting for this call"
    return Finding(WARNING, about, trouble, advice)


# --- key-value stores --------------------------------------------------------------------------


def _store(store: KvStoreStatus) -> Finding:
    """Check a key-value store's alarms, and its size against its quota."""
    about = f"store {store['name']}"
    if found := alarms(store):
        details, advice = zip(*found, strict=True)
        return Finding(PROBLEM, about, "; ".join([store_size(store), *details]), "; ".join(dict.fromkeys(advice)))
    if store["quota_bytes"] and store["size_bytes"] > QUOTA_FRACTION_MAX * store["quota_bytes"]:
        detail = f"{store_size(store)}: nearly full"
        return Finding(WARNING, about, detail, "delete keys, or raise kv.quota on every node and run vbcast reload")
    return Finding(OK, about, store_size(store))


def _memory(stores: list[KvStoreStatus], memory_bytes: int | None) -> list[Finding]:
    """Check that the key-value stores fit in the memory of the node's machine."""
    if not stores or memory_bytes is None:
        return []
    used = sum(each["size_bytes"] + each["history_size_bytes"] + KEY_OVERHEAD_BYTES * each["keys"] for each in stores)
    detail = f"keys and their history need about {format_approximate_size(used)}"
    detail += f" of the node's {format_approximate_size(memory_bytes)}"
    full = check_quota(stores[0]["quota_bytes"] or 0, stores[0]["history_bytes"] or 0, len(stores), memory_bytes)
    quota = [Finding(WARNING, "quota", *full)] if full else []
    if used <= MEMORY_FRACTION_MAX * memory_bytes:
        return [Finding(OK, "memory", detail), *quota]
    advice = "delete keys or add memory, and set kv.quota so that writes are rejected before the memory runs out"
    return [Finding(WARNING, "memory", detail, advice), *quota]


# --- adapters ----------------------------------------------------------------------------------


def _adapters(found: list[AdapterStatus]) -> list[Finding]:
    findings = [_adapter(document) for document in found]
    if not any(document["kinds"] for document in found):
        advice = "run vbcast platform on the node's machine, or call vbcast inactive run from your scripts"
        findings.append(Finding(WARNING, "adapters", "no adapter gives this node advance notice of VM changes", advice))
    return findings


def _platform(found: Report) -> Finding:
    if found.has_gap:
        return Finding(WARNING, "platform", found.brief, found.advice)
    return Finding(OK, "platform", found.brief)


def _adapter(document: AdapterStatus) -> Finding:
    about = f"adapter {document['adapter']}"
    state, where = document["state"], document["where"]
    since = short_duration(document["since_ms"])
    if state == "connected":
        in_progress = document["under_way"]
        activity = f", changes in progress: {len(in_progress)}" if in_progress else ""
        return Finding(OK, about, f"connected to {where or 'its platform'} for {since}{activity}")
    if state == "lost":
        advice = "it reconnects automatically; until then VM changes are unannounced. See its page in docs/adapters"
        return Finding(PROBLEM, about, f"not connected for {since}: {document['problem']}", advice)
    return Finding(WARNING, about, f"{state} for {since}", "if this persists, see the node's log")


# --- hooks -------------------------------------------------------------------------------------


def _hooks(hooks: list[HookStatus]) -> list[Finding]:
    return [_hook(f"hooks[{index}]", hook) for index, hook in enumerate(hooks)]


def _hook(about: str, document: HookStatus) -> Finding:
    """Check that a hook's latest run succeeded and that the hook keeps up with the events."""
    program, counters = document["program"], document["counters"]
    if document["problem"]:
        detail = f"{program} has been failing for {short_duration(document['problem_ms'])}: {document['problem']}"
        advice = "see the node's log for the hook's output; the node's user must be able to run the command"
        return Finding(PROBLEM, about, detail, advice)
    if counters["dropped"]:
        detail = f"{program} is too slow; events dropped: {counters['dropped']}"
        return Finding(WARNING, about, detail, "make it faster, or run it for fewer kinds of events")
    return Finding(OK, about, f"{program}: successful runs: {counters['done']}")


# --- actions -----------------------------------------------------------------------------------


def _actions(actions: list[ActionStatus]) -> Iterator[Finding]:
    """Check that no host has failed to apply an action."""
    for action in actions:
        about, pending = f"action {action['name']}", action_text.backlog(action)
        problems = [Finding(PROBLEM, about, detail, advice) for _, detail, advice in action_text.alarms([action])]
        yield from problems or [Finding(OK, about, f"runs pending on {pending}" if pending else "no failed runs")]


# --- this machine ------------------------------------------------------------------------------


def of_machine() -> list[Finding]:
    """Check the machine that runs this command for system sleep and CPU steal time, and return the findings."""
    return [_clock(Clocks()), _steal(PROC_STAT)]


def _clock(clocks: Clocks) -> Finding:
    if not hasattr(time, "CLOCK_BOOTTIME"):
        advice = "run nodes on Linux: on other systems, sleep is detected only from late timers"
        return Finding(WARNING, "clock", "this system has no CLOCK_BOOTTIME", advice)
    slept_s = clocks.ahead_s()
    if slept_s < SLEPT_S_MIN:
        return Finding(OK, "clock", "this machine has not slept since boot")
    advice = "unless the node has the logind adapter, add it, so that sleep is announced"
    return Finding(WARNING, "clock", f"this machine slept for {short_duration(slept_s * 1000)} since boot", advice)


def _steal(proc_stat: Path) -> Finding:
    """Check the CPU steal time. It is an average since boot, so it does not reveal individual pauses."""
    try:
        words = proc_stat.read_text().partition("\n")[0].split()
        # user nice system idle iowait irq softirq steal; the remaining fields are included in the first two
        ticks = [int(word) for word in words[1:9]]
        stolen = 100 * ticks[7] / sum(ticks)
    except OSError, ValueError, IndexError, ZeroDivisionError:
        advice = "check on the host how long this virtual machine waits for a CPU"
        return Finding(WARNING, "processors", f"cannot read the CPU steal time from {proc_stat}", advice)
    detail = f"CPU steal time is {stolen:.1f} % since boot"
    if stolen <= STEAL_PERCENT_MAX:
        return Finding(OK, "processors", detail)
    advice = "give the virtual machine dedicated CPUs, or set heartbeat.timeout longer than its pauses"
    return Finding(WARNING, "processors", detail, advice)
