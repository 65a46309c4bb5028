"""``vbcast doctor``: what is wrong with a node and its surroundings, and what to do about it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import attrs
import click
import msgspec

from txvbcast.adapters.pause import Clocks
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import ApiResponse
from txvbcast.cli.session import CommandSession, node_command, printable
from txvbcast.cli.status_text import differences, diverged, fetch, master_of, needed, refusals, repairs, voters, what
from txvbcast.cli.tables import percent, short_duration
from txvbcast.config.units import format_duration
from txvbcast.config.validation import MARGIN_MAX
from txvbcast.core.absence_stats import Prediction
from txvbcast.core.estimator import PAST_MIN
from txvbcast.security.credentials import WARNED
from txvbcast.store.space import about_size

OK, WARNING, PROBLEM = "ok", "warning", "problem"

#: A larger share of absences that outlast what is believed is a problem, a smaller one a warning.
FAILED_SHARE_MAX = 0.1
#: Below this median of actual over announced length a crash during an absence is noticed needlessly late.
RATIO_MIN = 0.1
#: What the hypervisor may take of the processors before it is worth a word.
STEAL_PERCENT_MAX = 1.0
#: A machine that slept for less since it was started has not slept.
SLEPT_S_MIN = 1.0

#: Programs that came without TLS longer ago may be mended, or gone.
LATELY_MS = 3_600_000

PROC_STAT = Path("/proc/stat")
#: On these grounds the length of an absence is the kind's own, which the configuration can set.
_OWN_TIMES = ("fixed", "configured")
_COMPARE = "compare the two configurations, correct the wrong one, and start its node again"


@attrs.frozen
class Finding:
    """One thing that was looked at.

    :ivar state: ``ok``, ``warning`` or ``problem``.
    :ivar about: what was looked at; detail: how it is; advice: what to do, empty when it is ok.
    """

    state: str
    about: str
    detail: str
    advice: str = ""


@click.command()
@node_command
def doctor(session: CommandSession) -> int:
    """Look for what is wrong with a node and its surroundings, and say what to do.

    \b
    Asks the node how it stands, what its adapters hear, and how well absences were foretold; and looks at
    the clock and the processors of the machine that the command runs on. Exits with 1 if there is
    a problem, with 3 if the node cannot be reached.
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
    told = [line for finding in findings for line in lines(finding)]
    session.emit(document, "\n".join([*told, "", f"problems: {problems}, warnings: {warnings}"]))
    if not reached:
        return ExitCode.UNREACHABLE
    return ExitCode.REFUSED if problems else ExitCode.DONE


def lines(finding: Finding) -> Iterator[str]:
    """A finding for people."""
    yield printable(f"{finding.state:8} {finding.about}: {finding.detail}")
    if finding.advice:
        yield printable(f"{'':8} -> {finding.advice}")


def _of_node(session: CommandSession) -> tuple[list[Finding], bool]:
    """What the node says, and whether it says anything."""
    try:
        status = fetch(session).to_json()
    except CommandError as failed:
        advice = "start the node, or give the address of its HTTP interface with --node"
        return [Finding(PROBLEM, "node", failed.message, advice)], False
    return of_status(session.api.url, status) + of_history(lambda: session.api.get("/v1/inactive/history")), True


def of_status(url: str, status: dict[str, Any]) -> list[Finding]:
    """What a node's status says of it."""
    who = f"node {status['node_id']} ({status.get('name')})"
    findings = [Finding(OK, "node", f"{url} is {who}")]
    findings += _cluster(status)
    findings += _security(status.get("security"))
    findings += _plain_programs(status)
    findings += _disk(status.get("disk"))
    findings += [Finding(WARNING, "repair", detail, advice) for detail, advice in repairs(status)]
    findings += _corruption_check(status.get("corruption_check"))
    findings += _adapters(status.get("adapters"))
    findings += _hooks(status.get("hooks"))
    return findings


# --- the cluster ------------------------------------------------------------------------------


def _cluster(status: dict[str, Any]) -> list[Finding]:
    """How its members stand, as a master says; without one nobody knows, and only that is told."""
    master, refused = master_of(status), refusals(status)
    told = [_refusal(node_id, reason, node_id in diverged(status)) for node_id, reason in refused.items()]
    told += [_difference(node_id, reason) for node_id, reason in differences(status).items()]
    if status.get("configuration_differs"):
        advice = "write the members as they are: if this node's disk is lost, that is all by which it finds the others"
        told.append(Finding(WARNING, "members", str(status["configuration_differs"]), advice))
    if master is None:
        return [_no_master(status), *told]
    led = Finding(OK, "master", f"node {master}, epoch {status.get('epoch_text')}")
    known = {status["node_id"], *refused}
    others = [member for member in status["members"] if member.get("node_id") not in known]
    return [led, _quorum(status["quorum"]), _own(status), *told, *map(_member, others)]


def _refusal(node_id: object, reason: str, has_diverged: bool) -> Finding:
    advice = (
        "keep both data directories, since acknowledged writes may be lost; see docs/design/divergence.md"
        if has_diverged
        else _COMPARE
    )
    return Finding(PROBLEM, f"node {node_id}", f"there is no link with it: {reason}", advice)


def _difference(node_id: object, reason: str) -> Finding:
    return Finding(WARNING, f"settings of node {node_id}", reason, _COMPARE)


def _no_master(status: dict[str, Any]) -> Finding:
    quorum = status["quorum"]
    if quorum.get("hindrance"):
        advice = "start the nodes that are not there"
        if status.get("epoch"):  # this node has a log
            advice += "; if the disk of one is gone for good, ask this node: vbcast members replace ID"
        return Finding(PROBLEM, "master", f"there can be none: {quorum['hindrance']}", advice)
    if status.get("master") is None:
        advice = "see that a majority of the voters runs and can reach this node; the events tell what happened"
        return Finding(PROBLEM, "master", "this node knows of none, so nothing can be decided here", advice)
    detail = f"there is none: {needed(quorum)}"
    return Finding(PROBLEM, "quorum", detail, "bring voters back: start them, or their network")


def _quorum(quorum: dict[str, Any]) -> Finding:
    if quorum.get("needed") == voters(quorum):
        advice = "bring back whoever is away; a cluster of three or more stands the loss of one"
        return Finding(WARNING, "quorum", f"{needed(quorum)}: it stands no further loss", advice)
    return Finding(OK, "quorum", needed(quorum))


def _own(status: dict[str, Any]) -> Finding:
    state = status.get("state") or status.get("standing")
    if state == "normal":
        return Finding(OK, "standing", "this node is normal")
    advice = "if that goes on: vbcast inactive list shows which change it is, vbcast inactive end ends it"
    return Finding(WARNING, "standing", f"this node is {state}", advice)


def _member(member: dict[str, Any]) -> Finding:
    about = f"node {member.get('node_id')}"
    standing, doing = member.get("standing"), what(member)
    detail = f"{member.get('name')} is {standing}{f': {doing}' if doing else ''}"
    if member.get("has_joined") is False:
        advice = (
            f"start it with an empty data directory, or take it away: vbcast members remove {member.get('node_id')}"
        )
        return Finding(WARNING, about, f"{member.get('name')} is a member, and has not joined yet", advice)
    if member.get("has_named_disk") is False:
        advice = "it is taken in by itself once every node is there and runs the same version; until then it has no say"
        return Finding(WARNING, about, f"{member.get('name')} has a disk that the log does not name", advice)
    if standing == "failed":
        return Finding(WARNING, about, detail, "start it, or look after its machine and its network")
    if member.get("linked") is False and standing != "inactive":
        return Finding(
            WARNING, about, f"{detail}, and there is no link to it", "look after the network between the two"
        )
    if member.get("voter") is False and standing != "inactive" and member.get("role") != "learner":
        advice = "it gets its vote once it has the whole log; if that takes long, see the log of the node"
        return Finding(WARNING, about, f"{detail}, and has no vote", advice)
    return Finding(OK, about, detail)


# --- who may connect ---------------------------------------------------------------------------


def _security(document: object) -> list[Finding]:
    """Whether others have to say who they are, and how long this node can; nothing is told of programs of before."""
    if not isinstance(document, dict):
        return []
    found = [_openness(document)]
    valid_ms = document.get("valid_ms")
    if isinstance(valid_ms, int) and valid_ms <= WARNED / timedelta(milliseconds=1):
        has_expired = valid_ms <= 0
        detail = f"it {'has expired' if has_expired else 'expires'} on {document.get('valid_until')}"
        advice = "renew it with vbcast cert renew, copy it to this node, and type vbcast reload there"
        found.append(Finding(PROBLEM if has_expired else WARNING, "certificate", detail, advice))
    return found


def _openness(document: dict[str, Any]) -> Finding:
    mode, plain = document.get("mode"), document.get("plain_members") or []
    if mode == "tls":
        return Finding(OK, "security", "nodes must have a certificate")
    if mode == "plain":
        detail = "this node is insecure: whoever can connect to it may do everything, and nothing is encrypted"
        return Finding(WARNING, "security", detail, "docs/operations/security.md says how a running cluster is closed")
    detail = "this node is insecure still: it has a certificate, and lets in who comes without TLS, too"
    if plain:
        advice = f"give these nodes certificates: {', '.join(map(str, plain))}; then remove 'insecure: true'"
        return Finding(WARNING, "security", detail, advice)
    return Finding(WARNING, "security", detail, "once every node has a certificate, remove 'insecure: true'")


def _plain_programs(status: dict[str, Any]) -> list[Finding]:
    """Who has come without TLS lately; a closed node turns him away."""
    security, found = status.get("security"), status.get("plain_programs")
    is_closed = isinstance(security, dict) and security.get("mode") == "tls"
    detail = "it was turned away {} ago, because it came without TLS" if is_closed else "it came without TLS {} ago"
    advice = "have it use TLS, and show a certificate, a token or a password: docs/operations/security.md tells how"
    return [
        Finding(
            WARNING,
            f"program at {each.get('address')} ({each.get('port')})",
            detail.format(short_duration(each["since_ms"])),
            advice,
        )
        for each in (found if isinstance(found, list) else ())
        if isinstance(each, dict) and isinstance(each.get("since_ms"), int) and each["since_ms"] <= LATELY_MS
    ]


# --- its disk ----------------------------------------------------------------------------------


def _disk(disk: object) -> list[Finding]:
    """Whether it answers, and has room; nothing is told of programs that say nothing of it."""
    if not isinstance(disk, dict):
        return []
    if disk.get("standing_ms"):
        detail = f"it stands still: a write has taken {short_duration(disk['standing_ms'])} so far"
        advice = "look after the disk of its data_dir; the node is absent until that answers"
        return [Finding(PROBLEM, "disk", detail, advice)]
    if disk.get("shortage"):
        advice = "make room beside its data_dir, or move that to a larger disk; a node whose disk is full stops"
        return [Finding(WARNING, "disk", f"it is running full: {disk['shortage']}", advice)]
    detail = f"{about_size(disk.get('free_bytes') or 0)} are free; SQLite {disk.get('sqlite')}"
    return [Finding(OK, "disk", detail)]


def _corruption_check(check: object) -> list[Finding]:
    """Report the latest corruption check, if the node knows of one."""
    if not isinstance(check, dict):
        return []
    if check.get("reason"):
        advice = "see docs/operations/repair.md; after the repair, run vbcast check-corruption"
        return [Finding(PROBLEM, "data", str(check["reason"]), advice)]
    detail = f"the corruption check at seq {check.get('seq')} found no difference"
    if check.get("result") == "ok":
        return [Finding(OK, "data", detail)]
    advice = "run vbcast check-corruption when all nodes are up and have the same resource managers"
    return [Finding(WARNING, "data", f"{detail}, but could not compare every node", advice)]


# --- what tells of changes ---------------------------------------------------------------------


def _adapters(documents: object) -> list[Finding]:
    found = [document for document in documents if isinstance(document, dict)] if isinstance(documents, list) else []
    told = [_adapter(document) for document in found]
    if not any(document.get("kinds") for document in found):
        advice = "configure one under adapters, or have scripts call vbcast inactive run"
        told.append(Finding(WARNING, "adapters", "no platform tells this node of changes beforehand", advice))
    return told


def _adapter(document: dict[str, Any]) -> Finding:
    about = f"adapter {document.get('adapter')}"
    state, where = document.get("state"), document.get("where")
    since = short_duration(document.get("since_ms"))
    if state == "connected":
        in_progress = document.get("under_way") or ()
        doing = f", changes under way: {len(in_progress)}" if in_progress else ""
        return Finding(OK, about, f"hears {where or 'its platform'} since {since}{doing}")
    if state == "lost":
        advice = "it tries again by itself; until then changes come without a word. See its page in docs/adapters"
        return Finding(PROBLEM, about, f"has heard nothing for {since}: {document.get('problem')}", advice)
    return Finding(WARNING, about, f"{state} for {since}", "if that goes on, see the log of the node")


# --- what it runs when something happens -------------------------------------------------------------


def _hooks(documents: object) -> list[Finding]:
    hooks = documents if isinstance(documents, list) else []
    return [_hook(f"hooks[{place}]", hook) for place, hook in enumerate(hooks) if isinstance(hook, dict)]


def _hook(about: str, document: dict[str, Any]) -> Finding:
    """Whether its latest command went well, and whether it keeps up with the events."""
    program, counters = document.get("program"), document.get("counters") or {}
    if document.get("problem"):
        detail = f"{program} fails for {short_duration(document.get('problem_ms'))}: {document['problem']}"
        advice = "the log of the node has what it printed; its user must be able to run the program"
        return Finding(PROBLEM, about, detail, advice)
    if counters.get("dropped"):
        detail = f"{program} is too slow: events for which it was not run: {counters['dropped']}"
        return Finding(WARNING, about, detail, "make it faster, or have it run for fewer kinds of events")
    return Finding(OK, about, f"{program}: runs that went well: {counters.get('done', 0)}")


# --- how well absences are foretold ----------------------------------------------------------------


def of_history(ask: Callable[[], ApiResponse]) -> list[Finding]:
    """What a node's past absences say."""
    try:
        answer = ask()
        margin, absences = answer.field("margin", float), answer.objects("absences")
        try:
            predictions = msgspec.convert(answer.field("predictions", list), list[Prediction])
        except msgspec.ValidationError as error:
            raise answer.not_understood(str(error)) from error
        return [_unsafe(absences), *(_prediction(each, margin) for each in predictions)]
    except CommandError as failed:
        advice = "use a vbcast of the node's own version"
        return [Finding(WARNING, "history", failed.message, advice)]


def _unsafe(absences: list[dict[str, Any]]) -> Finding:
    """Absences that went ahead although the cluster could not afford them."""
    done = [absence for absence in absences if absence.get("outcome") == "done"]
    unsafe = [absence for absence in done if absence.get("unsafe")]
    detail = f"absences remembered: {len(absences)}"
    if not unsafe:
        return Finding(OK, "history", detail)
    advice = "let platforms that can wait be told to (longer holds), have more voters, or plan changes one by one"
    latest = unsafe[-1].get("unsafe")
    return Finding(
        WARNING, "history", f"{detail}; went ahead though unsafe: {len(unsafe)}, the latest: {latest}", advice
    )


def _prediction(prediction: Prediction, margin: float) -> Finding:
    count, outlasting = prediction.count, 1 - prediction.within_believed
    about = f"{prediction.kind} by {prediction.source}"
    said = (
        f"absences: {count}; in the median they took {percent(prediction.ratio)} of the announced time, "
        f"{percent(prediction.within_announced)} were over in time"
    )
    if outlasting > 0:
        grave = count >= PAST_MIN and outlasting > FAILED_SHARE_MAX
        detail = (
            f"announced times are too short: absences: {count}; {percent(outlasting)} took longer than is believed "
            f"({margin:g} times what was announced), and then the member is taken for failed"
        )
        return Finding(PROBLEM if grave else WARNING, about, detail, _longer(prediction))
    if prediction.ratio > 1:
        return Finding(WARNING, about, f"{said}: short, though within what is believed", _longer(prediction))
    if prediction.ratio < RATIO_MIN and count >= PAST_MIN and prediction.basis in (*_OWN_TIMES, "told"):
        detail = f"{said}: announced times are far too long, so a crash meanwhile is noticed late"
        return Finding(WARNING, about, detail, f"{_setting(prediction)} {_enough(prediction)} would do for nine of ten")
    return Finding(OK, about, said)


def _longer(prediction: Prediction) -> str:
    """What to do about announced times that are too short."""
    if prediction.basis in (*_OWN_TIMES, "told"):
        return f"{_setting(prediction)} {_enough(prediction)}, or more"
    margin = min(math.ceil(10 * prediction.needed_margin) / 10, MARGIN_MAX)
    return (
        f"these times are worked out ({prediction.basis}) and get better as the node learns; "
        f"until then set inactivity.margin to {margin:g} or more on every node"
    )


def _setting(prediction: Prediction) -> str:
    if prediction.basis == "told":
        return "whoever announces it gives the time: --expect"
    return f"set in this node's configuration: estimates: {prediction.kind}:"


def _enough(prediction: Prediction) -> str:
    return format_duration(max(1, math.ceil(prediction.needed_ms / 1000)))


# --- this machine ------------------------------------------------------------------------------


def of_machine() -> list[Finding]:
    """What the machine that this command runs on says."""
    return [_clock(Clocks()), _steal(PROC_STAT)]


def _clock(clocks: Clocks) -> Finding:
    if not hasattr(time, "CLOCK_BOOTTIME"):
        advice = "run nodes on Linux: elsewhere a machine's sleep is noticed by late ticks alone"
        return Finding(WARNING, "clock", "this system has no CLOCK_BOOTTIME", advice)
    slept_s = clocks.ahead_s()
    if slept_s < SLEPT_S_MIN:
        return Finding(OK, "clock", "this machine has not slept since it was started")
    advice = "configure the adapter logind, which announces sleep, or pause, which notices it"
    return Finding(WARNING, "clock", f"this machine slept for {short_duration(slept_s * 1000)} since its start", advice)


def _steal(proc_stat: Path) -> Finding:
    """What the hypervisor took of the processors since the start: on average, so that pauses hide in it."""
    try:
        words = proc_stat.read_text().partition("\n")[0].split()
        # user nice system idle iowait irq softirq steal; what follows is part of the first two
        ticks = [int(word) for word in words[1:9]]
        stolen = 100 * ticks[7] / sum(ticks)
    except (OSError, ValueError, IndexError, ZeroDivisionError):
        advice = "ask the host what the virtual machine waits for its processors"
        return Finding(WARNING, "processors", f"{proc_stat} does not tell what the hypervisor takes of them", advice)
    detail = f"the hypervisor took {stolen:.1f} % of them since this machine was started"
    if stolen <= STEAL_PERCENT_MAX:
        return Finding(OK, "processors", detail)
    advice = "give the virtual machine processors of its own, or raise heartbeat.timeout above its pauses"
    return Finding(WARNING, "processors", detail, advice)
