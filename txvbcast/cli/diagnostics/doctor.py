"""``vbcast doctor``: diagnose a node and its environment, and suggest fixes."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Any

import attrs
import click
import msgspec

from txvbcast.adapters.pause import Clocks
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.connection.signer import certificates_in, find_signer, http_addresses
from txvbcast.cli.diagnostics.recurrence import recurring
from txvbcast.cli.output import action_text
from txvbcast.cli.output.status_text import (
    absence_text,
    alarms,
    differences,
    diverged,
    fetch,
    master_of,
    needed,
    refusals,
    repairs,
    store_size,
)
from txvbcast.cli.output.tables import percent, short_duration, standing_text
from txvbcast.cli.platform.coverage import Report
from txvbcast.cli.platform.machine import Machine
from txvbcast.cli.platform.summary import is_local, of_running_node
from txvbcast.cli.session import CommandSession, single_node_command
from txvbcast.config.quota import check_quota
from txvbcast.config.reloading import RELOADABLE
from txvbcast.config.units import format_approximate_size, format_duration
from txvbcast.config.validation import MARGIN_MAX
from txvbcast.core.absence_stats import Prediction
from txvbcast.core.estimator import PAST_MIN
from txvbcast.runtime.text import printable
from txvbcast.security.ca import REPLACE_CA
from txvbcast.security.credentials import EXPIRY_WARNING
from txvbcast.security.expiry import DUE_FRACTION, renewal_advice
from txvbcast.wire.status import (
    ActionStatus,
    AdapterStatus,
    CorruptionCheckStatus,
    DiskStatus,
    EtcdPortStatus,
    HookStatus,
    KvStoreStatus,
    MemberStatus,
    NodeStatus,
    QuorumStatus,
    SecurityStatus,
    SettingValue,
)

OK, WARNING, PROBLEM = "ok", "warning", "problem"

#: If more than this fraction of absences overrun their deadline, it is a problem rather than a warning.
OVERRUN_FRACTION_MAX = 0.1
#: Below this median ratio of actual to announced duration, a crash during an absence is detected needlessly late.
RATIO_MIN = 0.1
#: This many unannounced pauses are a warning, even if they do not recur at the same time of day.
UNANNOUNCED_MIN = 5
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

#: Plaintext clients last seen longer ago than this are not reported: they may have been fixed or removed.
RECENT_MS = 3_600_000

PROC_STAT = Path("/proc/stat")
#: The values of an estimate's ``basis`` field for which the expected duration comes from the ``estimates`` setting or
#: its default.
_PER_KIND_BASES = ("fixed", "configured")
_COMPARE = "compare the two configurations, correct the wrong one, and restart that node"


@attrs.frozen
class Finding:
    """The result of one of the doctor's checks.

    :ivar state: ``ok``, ``warning`` or ``problem``.
    :ivar about: the subject of the check.
    :ivar detail: a description of the result.
    :ivar advice: the suggested fix; empty if the state is ``ok``.
    """

    state: str
    about: str
    detail: str
    advice: str = ""


@click.command()
@single_node_command
def doctor(session: CommandSession) -> int:
    """Diagnose a node and its environment, and suggest fixes.

    Checks the node's status, its adapters and the accuracy of its announced absence durations. Also checks the
    platform, the clock and the CPU steal time of the machine that runs this command. Exits with 1 if there is a
    problem, and with 3 if the node is unreachable.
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


def lines(finding: Finding) -> Iterator[str]:
    """Format a finding for display: one line, and a second if there is advice."""
    yield printable(f"{finding.state:8} {finding.about}: {finding.detail}")
    if finding.advice:
        yield printable(f"{'':8} -> {finding.advice}")


def _of_node(session: CommandSession) -> tuple[list[Finding], bool]:
    """Return the findings about the session's node, and whether the node responded."""
    try:
        status = complete(fetch(session).to_json())
    except CommandError as failed:
        advice = "start the node, or specify its HTTP address with --node"
        return [Finding(PROBLEM, "node", failed.message, advice)], False
    findings = of_status(session.api.url, status)
    findings += _renewal(session.api, status)
    if is_local(session.api):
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
    findings += _cluster(status)
    findings += _security(status["security"])
    findings += _plaintext_clients(status)
    findings += _etcd_connections(status)
    findings += _disk(status["disk"])
    findings += map(_store, status["kv_stores"])
    findings += _memory(status["kv_stores"], status["memory_bytes"])
    findings += [Finding(WARNING, "repair", detail, advice) for detail, advice in repairs(status)]
    findings += _corruption_check(status["corruption_check"])
    findings += _adapters(status["adapters"])
    findings += _hooks(status["hooks"])
    settings = list(of_settings(status))
    differing = {each.about for each in settings}
    findings += settings
    findings += [each for each in _actions(status["actions"]) if each.state != OK or each.about not in differing]
    return findings


# --- the cluster ------------------------------------------------------------------------------


def _cluster(status: NodeStatus) -> list[Finding]:
    """Check the master, the quorum and the members.

    The members are skipped if there is no master to report their status.
    """
    master, refused = master_of(status), refusals(status)
    findings = [_refusal(node_id, reason, node_id in diverged(status)) for node_id, reason in refused.items()]
    findings += [_difference(node_id, reason) for node_id, reason in differences(status).items()]
    if status["configuration_differs"]:
        advice = "update members in the configuration: if this node loses its disk, it finds the others only from there"
        findings.append(Finding(WARNING, "members", status["configuration_differs"], advice))
    if master is None:
        return [_no_master(status), *findings]
    master_finding = Finding(OK, "master", f"node {master}, epoch {status['epoch_text']}")
    known = {status["node_id"], *refused}
    others = [member for member in status["members"] if member["node_id"] not in known]
    return [master_finding, _quorum(status["quorum"]), _own(status), *findings, *map(_member, others)]


def _refusal(node_id: object, reason: str, has_diverged: bool) -> Finding:
    advice = (
        "keep both data directories, since acknowledged writes may be lost; see docs/operations/recovery.md"
        if has_diverged
        else _COMPARE
    )
    return Finding(PROBLEM, f"node {node_id}", f"no link to this node: {reason}", advice)


def _difference(node_id: object, reason: str) -> Finding:
    return Finding(WARNING, f"settings of node {node_id}", reason, _COMPARE)


def _no_master(status: NodeStatus) -> Finding:
    quorum = status["quorum"]
    if quorum["hindrance"]:
        advice = "start the missing nodes"
        if status["epoch"]:  # this node has a log
            advice += "; if one has permanently lost its disk, run against this node: vbcast members replace ID"
        return Finding(PROBLEM, "master", f"no master can be elected: {quorum['hindrance']}", advice)
    if status["master"] is None:
        advice = "check that a majority of the voters are running and can reach this node; see vbcast events"
        return Finding(PROBLEM, "master", "this node knows of no master, so it cannot commit", advice)
    detail = f"no quorum: {needed(quorum)}"
    return Finding(PROBLEM, "quorum", detail, "start the missing voters, or restore their network")


def _quorum(quorum: QuorumStatus) -> Finding:
    if quorum["needed"] == len(quorum["voters"]):
        advice = "bring back the absent members; a cluster of three or more tolerates one failure"
        return Finding(WARNING, "quorum", f"{needed(quorum)}: the cluster cannot tolerate another failure", advice)
    return Finding(OK, "quorum", needed(quorum))


def _own(status: NodeStatus) -> Finding:
    state = status["state"] or status["standing"]
    if state == "normal":
        return Finding(OK, "standing", "this node is normal")
    advice = "if this persists, find the change with vbcast inactive list, and end it with vbcast inactive end"
    return Finding(WARNING, "standing", f"this node is {standing_text(state)}", advice)


def _member(member: MemberStatus) -> Finding:
    about = f"node {member['node_id']}"
    standing, activity = member["standing"], absence_text(member)
    detail = f"{member['name']} is {standing_text(standing)}{f': {activity}' if activity else ''}"
    if not member["has_joined"]:
        advice = f"start it with an empty data directory, or remove it: vbcast members remove {member['node_id']}"
        return Finding(WARNING, about, f"{member['name']} is a member, but has not joined yet", advice)
    if not member["has_named_disk"]:
        advice = (
            "it is re-admitted automatically once all nodes are up and run the same version; until then it cannot vote"
        )
        return Finding(WARNING, about, f"{member['name']} is not running on its registered disk", advice)
    if member["link_fault"]:
        advice = f"check the firewall and the MTU for TCP between this node and {member['peer']}"
        return Finding(WARNING, about, f"{detail}; it is running, but there is no working link to it", advice)
    if standing == "failed":
        return Finding(WARNING, about, detail, "start it, or check its machine and network")
    if not member["linked"] and standing != "inactive":
        return Finding(
            WARNING, about, f"{detail}, but there is no link to it", "check the network between the two nodes"
        )
    if not member["voter"] and standing != "inactive" and member["role"] != "learner":
        advice = "it becomes a voter once it has the whole log; if that takes long, see that node's log file"
        return Finding(WARNING, about, f"{detail}, and is not a voter", advice)
    return Finding(OK, about, detail)


# --- cluster-wide settings ---------------------------------------------------------------------


def of_settings(status: NodeStatus) -> Iterator[Finding]:
    """Check that the members have the same settings, resource managers and actions. Older versions do not compare."""
    if status["settings"] is None:
        return
    compared, found = status["settings"]["compared"], status["settings"]["differences"]
    yield from (_differing_setting(each["key"], each["values"]) for each in found)
    unknown = [each for each in status["members"] if each["node_id"] not in compared and each["role"] != "witness"]
    if older := [each["node_id"] for each in unknown if each["linked"]]:
        detail = f"not compared with {_nodes(older)}: older versions do not report their settings"
        yield Finding(WARNING, "settings", detail, "finish the upgrade, or compare the configuration files")
    elif compared and not found:
        yield Finding(OK, "settings", f"no difference in the cluster-wide settings of {_nodes(compared)}")
    for name in status["missing_managers"]:
        may_be_used = unknown or any(each["key"] == f"resource_managers.{name}" for each in found)
        detail = "the log or snapshot has data for it, which this node ignores because it is not in resource_managers"
        advice = "unless it was removed on purpose, add it; see docs/development/resource-managers.md"
        yield Finding(PROBLEM if may_be_used else WARNING, f"resource manager {name}", detail, advice)


def _differing_setting(key: str, values: list[SettingValue]) -> Finding:
    by_value: dict[str, list[int]] = {}
    for each in values:
        by_value.setdefault(each["value"] or "missing", []).append(each["node_id"])
    detail = f"{key} differs: " + "; ".join(f"{value} on {_nodes(ids)}" for value, ids in by_value.items())
    section, _, name = key.partition(".")
    then = "run vbcast reload there" if key in RELOADABLE or section in RELOADABLE else "restart those nodes"
    advice = f"correct the configurations that are wrong, and {then}"
    if section == "actions":
        return Finding(PROBLEM, f"action {name}", detail, f"a host vetoes the runs that it does not know: {advice}")
    if section == "resource_managers":
        return Finding(PROBLEM, f"resource manager {name}", detail, f"the nodes' data can diverge: {advice}")
    return Finding(WARNING, "settings", detail, advice)


def _nodes(ids: list[int]) -> str:
    return f"node{'s' * (len(ids) > 1)} {', '.join(map(str, ids))}"


# --- security ----------------------------------------------------------------------------------


def _security(document: SecurityStatus | None) -> list[Finding]:
    """Check whether the node requires TLS, and whether its certificate expires soon or lacks its address.

    The check is skipped for older versions, which do not report this information.
    """
    if document is None:
        return []
    found = [_tls_mode(document)]
    valid_ms = document["valid_ms"]
    if valid_ms is not None and valid_ms <= EXPIRY_WARNING / timedelta(milliseconds=1):
        has_expired = valid_ms <= 0
        detail = f"{'expired' if has_expired else 'expires'} on {document['valid_until']}"
        advice = "run vbcast cert renew on the node's host; see docs/operations/security.md"
        if document["expiring_ca"]:
            detail, advice = f"its CA, {document['expiring_ca']}, {detail}", REPLACE_CA
        found.append(Finding(PROBLEM if has_expired else WARNING, "certificate", detail, advice))
    for problem in document["problems"]:
        found.append(Finding(WARNING, "certificate", problem, "the node keeps trying; see docs/operations/security.md"))
    if missing := document["missing_hosts"]:
        detail = f"lacks the address {', '.join(missing)}, so clients that check host names reject this node"
        found.append(Finding(WARNING, "certificate", detail, renewal_advice(missing)))
    return found + _etcd_port(document["etcd"])


def _renewal(api: Api, status: NodeStatus) -> list[Finding]:
    """Check that a signer responds, if the node renews its certificate automatically.

    A cluster needs no signer, so the lack of one is a warning only once the certificate is due for renewal.
    """
    security = status["security"]
    if security is None or not security["auto_renew"]:
        return []
    signer = status["node_id"]
    others = http_addresses(member for member in status["members"] if member["node_id"] != signer)
    try:
        response = api.get("/v1/ca")
        if not response.field("signer", bool):
            signer = others[find_signer(others, certificates_in(response, "ca"))]
    except CommandError:
        detail = "no member responds as a signer, so this node's certificate cannot be renewed automatically"
        if (security["valid_ms"] or 0) > (security["lifetime_ms"] or 0) * DUE_FRACTION:
            return [Finding(OK, "renewal", "not due yet; no member responds as a signer, so use vbcast cert renew")]
        advice = (
            "start the signer, or set security.ca_key on one node; if you run vbcast cert renew yourself, set "
            "security.auto_renew: false"
        )
        return [Finding(WARNING, "renewal", detail, advice)]
    return [Finding(OK, "renewal", f"node {signer} is a signer")]


def _etcd_port(port: EtcdPortStatus | None) -> list[Finding]:
    """Check whether the etcd port admits plaintext, and whether its own certificates are usable."""
    if port is None:
        return []
    found = []
    if port["admit_plaintext"]:
        detail = "accepts plaintext: anyone who can connect may read and change all keys"
        found.append(
            Finding(WARNING, "etcd port", detail, "switch its clients to TLS, then remove etcd.admit_plaintext")
        )
    for key, valid_ms in (("etcd.cert", port["valid_ms"]), ("etcd.client_ca", port["client_ca_valid_ms"])):
        if valid_ms is not None and valid_ms <= EXPIRY_WARNING / timedelta(milliseconds=1):
            detail = (
                f"expires within {timedelta(milliseconds=valid_ms).days + 1} days" if valid_ms > 0 else "has expired"
            )
            advice = "renew it with its own CA's tools, and replace the file"
            found.append(Finding(WARNING if valid_ms > 0 else PROBLEM, key, detail, advice))
    if missing := port["missing_hosts"]:
        detail = f"lacks the address {', '.join(missing)}, so clients that check host names reject it"
        found.append(Finding(WARNING, "etcd.cert", detail, "have it reissued, or set advertise.etcd"))
    return found


def _tls_mode(document: SecurityStatus) -> Finding:
    mode, plain = document["mode"], document["plain_members"]
    if mode == "tls":
        return Finding(OK, "security", "TLS-only: nodes must present a certificate")
    if mode == "plain":
        detail = "this node is insecure: anyone who can connect has full access, and nothing is encrypted"
        return Finding(WARNING, "security", detail, "enable TLS: see docs/operations/security.md")
    detail = "this node is still insecure: it has a certificate, but also accepts plaintext connections"
    if plain:
        advice = f"give these nodes certificates: {', '.join(map(str, plain))}; then remove 'insecure: true'"
        return Finding(WARNING, "security", detail, advice)
    return Finding(WARNING, "security", detail, "once every node has a certificate, remove 'insecure: true'")


def _plaintext_clients(status: NodeStatus) -> list[Finding]:
    """Report clients that recently connected without TLS, which a TLS-only node rejects."""
    security, found = status["security"], status["plain_programs"]
    is_tls_only = security is not None and security["mode"] == "tls"
    detail = "rejected {} ago for connecting without TLS" if is_tls_only else "connected without TLS {} ago"
    advice = "configure it to use TLS with a certificate, token or password: see docs/operations/security.md"
    return [
        Finding(
            WARNING,
            f"client at {each['address']} ({each['port']})",
            detail.format(short_duration(each["since_ms"])),
            advice,
        )
        for each in found
        if each["since_ms"] <= RECENT_MS
    ]


# --- connections -------------------------------------------------------------------------------


def _etcd_connections(status: NodeStatus) -> list[Finding]:
    """Check the etcd port's connections against its limit. Older versions do not report the limit."""
    connected, limit = status["clients"].get("etcd", 0), status["etcd_connections_max"]
    if limit is None:
        return []
    detail = f"{connected} open, with a limit of {limit}"
    if connected <= CONNECTIONS_FRACTION_MAX * limit:
        return [Finding(OK, "etcd connections", detail)]
    advice = "raise etcd.connections, and the open file limit if necessary, or spread the clients over more nodes"
    return [Finding(WARNING, "etcd connections", f"{detail}; at the limit, new watches and locks are refused", advice)]


# --- disk --------------------------------------------------------------------------------------


def _disk(disk: DiskStatus | None) -> list[Finding]:
    """Check that the disk responds and has free space. Older versions do not report on their disk."""
    if disk is None:
        return []
    if disk["standing_ms"]:
        detail = f"stalled: a write has taken {short_duration(disk['standing_ms'])} so far"
        advice = "check the disk that holds data_dir; the node is absent until the disk responds"
        return [Finding(PROBLEM, "disk", detail, advice)]
    if disk["shortage"]:
        advice = "free up space, or move data_dir to a larger disk; a node stops when its disk is full"
        return [Finding(WARNING, "disk", f"low on space: {disk['shortage']}", advice)]
    detail = f"{format_approximate_size(disk['free_bytes'])} free; SQLite {disk['sqlite']}"
    return [Finding(OK, "disk", detail)]


def _corruption_check(check: CorruptionCheckStatus | None) -> list[Finding]:
    """Report the result of the latest corruption check, if the node's status includes one."""
    if check is None:
        return []
    if check["reason"]:
        advice = "see docs/operations/recovery.md; after the repair, run vbcast check-corruption"
        return [Finding(PROBLEM, "data", check["reason"], advice)]
    detail = f"the corruption check at seq {check['seq']} found no difference"
    if check["result"] == "ok":
        return [Finding(OK, "data", detail)]
    advice = "run vbcast check-corruption when all nodes are up and have the same resource managers"
    return [Finding(WARNING, "data", f"{detail}, but could not compare every node", advice)]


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


# --- accuracy of announced durations ------------------------------------------------------------


class _RecentPauses(msgspec.Struct):
    """The field ``pauses`` of the absence history."""

    days: int
    announced: int
    unannounced: list[Annotated[float, msgspec.Meta(ge=0, le=2**33)]]


def of_history(fetch_history: Callable[[], ApiResponse]) -> list[Finding]:
    """Check a node's past absences for unsafe ones and for inaccurate announced durations, and return the findings.

    :param fetch_history: a function that requests the node's absence history.
    """
    try:
        response = fetch_history()
        margin, absences = response.field("margin", float), response.objects("absences")
        try:
            predictions = msgspec.convert(response.field("predictions", list), list[Prediction])
            pauses = msgspec.convert(response.to_json().get("pauses"), _RecentPauses | None)
        except msgspec.ValidationError as error:
            raise response.not_understood(str(error)) from error
        return [_unsafe(absences), *_pauses(pauses), *(_prediction(each, margin) for each in predictions)]
    except CommandError as failed:
        advice = "use the same version of vbcast as the node"
        return [Finding(WARNING, "history", failed.message, advice)]


def _pauses(pauses: _RecentPauses | None) -> list[Finding]:
    """Report how many recent pauses were announced, and whether the others recur. Older versions do not count them."""
    if pauses is None:
        return []
    total = pauses.announced + len(pauses.unannounced)
    detail = f"{pauses.announced} of {total} were announced" if total else "none"
    detail += f" in the last {pauses.days} days"
    advice = "run vbcast platform on the node's machine, which shows how to have them announced"
    if found := recurring(pauses.unannounced):
        detail += f"; unannounced ones recur at about {found[0]}, on {found[1]} days"
        return [Finding(WARNING, "pauses", detail, f"look for a backup or snapshot job at that time, and {advice}")]
    if len(pauses.unannounced) >= UNANNOUNCED_MIN:
        return [Finding(WARNING, "pauses", detail, advice)]
    return [Finding(OK, "pauses", detail)]


def _unsafe(absences: list[dict[str, Any]]) -> Finding:
    """Report VM changes that went ahead although the cluster had reported that the node's absence was unsafe."""
    done = [absence for absence in absences if absence.get("outcome") == "done"]
    unsafe = [absence for absence in done if absence.get("unsafe")]
    detail = f"absences recorded: {len(absences)}"
    if not unsafe:
        return Finding(OK, "history", detail)
    advice = "configure longer holds on platforms that can wait, add voters, or schedule VM changes one at a time"
    latest = unsafe[-1].get("unsafe")
    return Finding(
        WARNING, "history", f"{detail}; unsafe ones that went ahead: {len(unsafe)}, most recently: {latest}", advice
    )


def _prediction(prediction: Prediction, margin: float) -> Finding:
    count, outlasting = prediction.count, 1 - prediction.within_believed
    about = f"{prediction.kind} by {prediction.source}"
    summary = (
        f"absences: {count}; the median took {percent(prediction.ratio)} of the announced time, "
        f"{percent(prediction.within_announced)} ended on time"
    )
    if outlasting > 0:
        grave = count >= PAST_MIN and outlasting > OVERRUN_FRACTION_MAX
        detail = (
            f"announced durations are too short: absences: {count}; {percent(outlasting)} overran their deadline "
            f"({margin:g} times the announced duration), after which the member is marked as failed"
        )
        return Finding(PROBLEM if grave else WARNING, about, detail, _longer(prediction))
    if prediction.ratio > 1:
        return Finding(
            WARNING, about, f"{summary}: announced durations are short, but within the deadline", _longer(prediction)
        )
    if prediction.ratio < RATIO_MIN and count >= PAST_MIN and prediction.basis in (*_PER_KIND_BASES, "told"):
        detail = f"{summary}: announced durations are far too long, so a crash during one is detected late"
        return Finding(WARNING, about, detail, f"{_setting(prediction)} {_enough(prediction)} would cover 90% of them")
    return Finding(OK, about, summary)


def _longer(prediction: Prediction) -> str:
    """Suggest which setting to raise when absences take longer than announced."""
    if prediction.basis in (*_PER_KIND_BASES, "told"):
        return f"{_setting(prediction)} {_enough(prediction)}, or more"
    margin = min(math.ceil(10 * prediction.needed_margin) / 10, MARGIN_MAX)
    return (
        f"these durations are estimated ({prediction.basis}) and improve as the node learns; "
        f"until then set inactivity.margin to {margin:g} or more on every node"
    )


def _setting(prediction: Prediction) -> str:
    if prediction.basis == "told":
        return "announce it with --expect"
    return f"set in this node's configuration: estimates: {prediction.kind}:"


def _enough(prediction: Prediction) -> str:
    return format_duration(max(1, math.ceil(prediction.needed_ms / 1000)))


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
    advice = "configure the logind adapter to announce sleep, or the pause adapter to detect it"
    return Finding(WARNING, "clock", f"this machine slept for {short_duration(slept_s * 1000)} since boot", advice)


def _steal(proc_stat: Path) -> Finding:
    """Check the CPU steal time. It is an average since boot, so it does not reveal individual pauses."""
    try:
        words = proc_stat.read_text().partition("\n")[0].split()
        # user nice system idle iowait irq softirq steal; the remaining fields are included in the first two
        ticks = [int(word) for word in words[1:9]]
        stolen = 100 * ticks[7] / sum(ticks)
    except (OSError, ValueError, IndexError, ZeroDivisionError):
        advice = "check on the host how long this virtual machine waits for a CPU"
        return Finding(WARNING, "processors", f"cannot read the CPU steal time from {proc_stat}", advice)
    detail = f"CPU steal time is {stolen:.1f} % since boot"
    if stolen <= STEAL_PERCENT_MAX:
        return Finding(OK, "processors", detail)
    advice = "give the virtual machine dedicated CPUs, or set heartbeat.timeout longer than its pauses"
    return Finding(WARNING, "processors", detail, advice)
