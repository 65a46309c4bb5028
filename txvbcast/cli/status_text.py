"""What a node says of its cluster, for people."""

from __future__ import annotations

import shlex
import time
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from txvbcast.cli.http_client import Api, ApiResponse
from txvbcast.cli.session import CommandSession, printable
from txvbcast.cli.tables import short_duration, table
from txvbcast.store.space import about_size

#: How long a whole bar is.
BAR_CHARS = 30
HEADINGS = (">id", "name", "standing", "what", ">timeouts", ">stored", ">applied", ">queue", "vms")


def fetch(session: CommandSession) -> ApiResponse:
    """The status of the node.

    :raises Failed: it cannot be had, or lacks what every status has.
    """
    return ask(session.api)


def ask(api: Api, wait_s: float | None = None) -> ApiResponse:
    """The status of a node, which may take that long to answer; None: as long as with everything.

    :raises Failed: it cannot be had, or lacks what every status has.
    """
    answer = api.get("/v1/status", wait_s=wait_s)
    answer.field("node_id", int)
    answer.field("quorum", dict)
    for member in answer.field("members", list):
        if not isinstance(member, dict):
            raise answer.not_understood("a member is not a JSON object")
    return answer


def others(api: Api, document: dict[str, Any]) -> dict[int, Api]:
    """The other members by their ids, as far as the node that has said this knows where they are."""
    found = document.get("http")  # a program of before says nothing of it
    known = [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []
    return {each["node_id"]: api.beside(each["address"]) for each in known}


def view(document: dict[str, Any]) -> RenderableType:
    """A status, or a problem document, for people."""
    if "members" not in document:
        return Text(f"{time.strftime('%H:%M:%S')} {printable(document['detail'])}", style="red")
    master = master_of(document)
    marks = f"committed {document.get('committed')}, everywhere {document.get('everywhere')}"
    applied = Text(printable(f"{marks}, applied here {document.get('applied')}"))
    rows = [_row(member, master) for member in document["members"]]
    return Group(_head(document, master), applied, *notes(document), Text(), table(HEADINGS, rows))


def notes(document: dict[str, Any], only_troubles: bool = False) -> list[Text]:
    """What there is to say beside the members.

    :param only_troubles: nothing of adapters that hear their platforms.
    """
    found = document.get("adapters")
    adapters = [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []
    told = [_adapter(each) for each in adapters if not only_troubles or each.get("state") != "connected"]
    told += [Text(printable(failing)) for failing in _failing_hooks(document.get("hooks"))]
    told += [Text(printable(held)) for held in _held_leases(document.get("leases"))]
    told += [Text(printable(f"node {k} was stopped")) for k in _stopped(document)]
    told += [Text(printable(f"no link with node {k}: {reason}")) for k, reason in refusals(document).items()]
    told += [Text(printable(f"node {k}: {reason}")) for k, reason in differences(document).items()]
    told += [Text(open_to, style="red") for open_to in _insecure(document.get("security"))]
    told += [Text(printable(plain)) for plain in _plain_programs(document.get("plain_programs"))]
    if state := _receiving(document.get("state_on_disk")):
        told.append(Text(state))
    if isinstance(check := document.get("corruption_check"), dict) and check.get("reason"):
        told.append(Text(printable(str(check["reason"])), style="bold red"))
    if disk := _disk(document.get("disk")):
        told.append(Text(printable(disk), style="bold red"))
    told += [Text(printable(f"REPAIRED: {detail}; {advice}"), style="yellow") for detail, advice in repairs(document)]
    return told


def _insecure(security: object) -> list[str]:
    """Whether the node lets in who comes without TLS, and which members do."""
    if not isinstance(security, dict) or security.get("mode") not in ("plain", "both"):
        return []
    if security["mode"] == "plain":
        return ["insecure: whoever can connect may do everything"]
    members = [f"node {node_id} comes without TLS" for node_id in security.get("plain_members") or ()]
    return ["insecure still: whoever comes without TLS may do everything", *members]


def _stopped(document: dict[str, Any]) -> list[object]:
    """Of the members that have failed, those that have ended in order."""
    found = document.get("stopped")
    failed = {member.get("node_id") for member in document["members"] if member.get("standing") == "failed"}
    return [node_id for node_id in found if node_id in failed] if isinstance(found, list) else []


def _plain_programs(found: object) -> list[str]:
    """Who has still to turn to TLS."""
    return [
        f"a program at {each.get('address')} came without TLS, to listen.{each.get('port')}, "
        f"{short_duration(each.get('since_ms'))} ago"
        for each in (found if isinstance(found, list) else ())
        if isinstance(each, dict)
    ]


def _receiving(state: object) -> str:
    """How much has come of a state that the node is sent, as a bar; empty if it is sent none."""
    if not isinstance(state, dict) or not state.get("receiving_bytes"):
        return ""
    done, size = int(state.get("received_bytes") or 0), int(state["receiving_bytes"])
    return f"getting the state of the others: {bar(done / size)} {about_size(done)} of {about_size(size)}"


def bar(share: float) -> str:
    """How much is done, from 0 to 1."""
    return f"[{'#' * int(BAR_CHARS * min(max(share, 0.0), 1.0)):.<{BAR_CHARS}}]"


def _head(document: dict[str, Any], master: object) -> Text:
    """Who is master; if nobody is, why, before anything else."""
    quorum, epoch = document["quorum"], f"epoch {document.get('epoch_text')}"
    node = f"node {document['node_id']} ({document.get('name')})"
    if master is None:
        waits = f"no master is heard yet; for one, {needed(quorum)}"
        why = printable(f"NO QUORUM: {quorum.get('hindrance') or waits}")
        return Text.assemble((why, "bold red"), "\n", printable(f"{node} has no master at work; {epoch}"))
    led = f"{node} is {document.get('standing')}; master is node {master}, {epoch}"
    return Text(printable(f"{led}; quorum: {needed(quorum)}"))


def master_of(document: dict[str, Any]) -> object:
    """The master, if it can decide anything; else None."""
    quorum = document["quorum"]
    return document.get("master") if quorum.get("ok") and not quorum.get("hindrance") else None


def needed(quorum: dict[str, Any]) -> str:
    """How many voters a master needs."""
    return f"{quorum.get('needed')} of {voters(quorum)} voters are needed"


def voters(quorum: dict[str, Any]) -> int:
    """How many voters there are."""
    found = quorum.get("voters")
    return len(found) if isinstance(found, list) else 0


def standing(member: dict[str, Any], master: object) -> object:
    """How a member stands; normal is only who is there, and nobody knows more than that without a master.

    What the log says of it counts only for the disk that the log names.
    """
    if member.get("has_joined") is False:
        return "not joined yet"
    if member.get("has_named_disk") is False:
        return "other disk"
    if member.get("standing") != "normal":
        return member.get("standing")
    if member.get("linked") is False:
        return "not there" if master is None else "no link"
    return "there" if master is None else "normal"


def refusals(document: dict[str, Any]) -> dict[object, str]:
    """Why there can be no link with a member, by its id: one of the two refuses the other."""
    return _objections(document, are_linked=False) | diverged(document)


def diverged(document: dict[str, Any]) -> dict[object, str]:
    """Return, by node id, why a peer's log conflicts with this node's."""
    found = (each for each in document.get("diverged") or () if isinstance(each, dict))
    return {each.get("node_id"): str(each.get("reason")) for each in found}


def differences(document: dict[str, Any]) -> dict[object, str]:
    """Which settings of a linked member should be as they are here, by its id."""
    return _objections(document, are_linked=True)


def _objections(document: dict[str, Any], are_linked: bool) -> dict[object, str]:
    linked = {member.get("node_id") for member in document["members"] if member.get("linked")}
    found = [each for each in document.get("objections") or () if isinstance(each, dict)]
    return {
        each.get("node_id"): str(each.get("reason")) for each in found if (each.get("node_id") in linked) == are_linked
    }


def repairs(document: dict[str, Any]) -> list[tuple[str, str]]:
    """Return a description and advice for each folder of corrupt files that the node has set aside."""
    disk = document.get("disk")
    folders = disk.get("set_aside") if isinstance(disk, dict) else None
    return [_repair(folder) for folder in (folders if isinstance(folders, list) else ()) if isinstance(folder, dict)]


def _repair(folder: dict[str, Any]) -> tuple[str, str]:
    size, path = about_size(folder.get("size_bytes") or 0), shlex.quote(str(folder.get("path")))
    error = str(folder.get("reason")).partition(";")[0]  # without its advice, which the repair has followed
    detail = f"this node set {size} of corrupt files aside and rejoined as a new disk ({error})"
    return detail, f"check the disk; once the node is normal, remove them: rm -r {path}"


def _disk(disk: object) -> str:
    """What is wrong with the node's disk, or empty."""
    if not isinstance(disk, dict):
        return ""
    if disk.get("standing_ms"):
        return f"DISK STANDS STILL: a write has taken {short_duration(disk['standing_ms'])} so far"
    return f"DISK IS RUNNING FULL: {disk['shortage']}" if disk.get("shortage") else ""


def _adapter(document: dict[str, Any]) -> Text:
    """Whether an adapter of the node hears its platform."""
    since = short_duration(document.get("since_ms"))
    if document.get("state") == "connected":
        return Text(printable(f"adapter {document.get('adapter')} hears {document.get('where')} since {since}"))
    problem = document.get("problem") or "it has not been heard yet"
    return Text(printable(f"adapter {document.get('adapter')}: NOTHING HEARD for {since}: {problem}"))


def _failing_hooks(documents: object) -> list[str]:
    """What is wrong with each hook whose latest command has failed, or whose program is not there."""
    hooks = documents if isinstance(documents, list) else []
    return [
        f"hooks[{place}] ({hook.get('program')}) FAILS: {hook['problem']}"
        for place, hook in enumerate(hooks)
        if isinstance(hook, dict) and hook.get("problem")
    ]


def _held_leases(document: object) -> list[str]:
    """Because of which members leases stand still, and what goes with them."""
    held = document.get("held") if isinstance(document, dict) else None
    return [
        f"leases stand still while node {each.get('member')} is away ({each.get('kind')}): "
        + (", ".join(map(str, each.get("keys") or ())) or "they have no keys")
        for each in (held if isinstance(held, list) else ())
        if isinstance(each, dict)
    ]


def _row(member: dict[str, Any], master: object) -> list[object]:
    star = "*" if member.get("node_id") == master else ""
    return [
        f"{star}{member.get('node_id')}",
        member.get("name"),
        standing(member, master),
        what(member),
        f"{short_duration(member.get('heartbeat_timeout_ms'))}/{short_duration(member.get('response_timeout_ms'))}",
        member.get("stored"),
        member.get("applied"),
        owed(member),
        ", ".join(map(str, member.get("vms") or ())),
    ]


def owed(member: dict[str, Any]) -> str:
    """What is kept for a member that lacks it."""
    entries = member.get("queue_entries")
    return f"{entries} ({about_size(member.get('queue_bytes') or 0)})" if entries else ""


def what(member: dict[str, Any]) -> str:
    """What a member that is away is doing, and for how long yet."""
    if not member.get("kind"):
        return ""
    expected, remaining = member.get("expected_ms"), member.get("remaining_ms")
    if not expected:
        return str(member["kind"])
    return f"{member['kind']}, {short_duration(remaining)} left of {short_duration(expected)}"
