"""Fetch a node's status, and format it as text."""

from __future__ import annotations

import shlex
import time
from typing import Any

from rich.console import Group, RenderableType
from rich.text import Text

from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.admin_client.status_fields import kv_stores
from txvbcast.cli.output import action_text
from txvbcast.cli.output.tables import short_duration, standing_text, table
from txvbcast.cli.session import CommandSession
from txvbcast.runtime.text import printable
from txvbcast.store.space import format_approximate_size

#: Width of a progress bar, in characters.
BAR_CHARS = 30
HEADINGS = (">id", "name", "standing", "absence", ">timeouts", ">stored", ">applied", ">queue", "vms")


def fetch(session: CommandSession) -> ApiResponse:
    """Fetch the status of the session's node.

    :raises CommandError: if the request fails or the status lacks required fields.
    """
    return fetch_from(session.api)


def fetch_from(api: Api, wait_s: float | None = None) -> ApiResponse:
    """Fetch and validate a node's status.

    :param wait_s: the timeout, or None for the default.
    :raises CommandError: if the request fails or the status lacks required fields.
    """
    response = api.get("/v1/status", wait_s=wait_s)
    response.field("node_id", int)
    response.field("quorum", dict)
    for member in response.field("members", list):
        if not isinstance(member, dict):
            raise response.not_understood("an item in the member list is not a JSON object")
    return response


def others(api: Api, document: dict[str, Any]) -> dict[int, Api]:
    """Return an API client for each of the other members that a node's status lists, keyed by node id."""
    found = document.get("http")  # older versions do not report it
    known = [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []
    return {each["node_id"]: api.for_address(each["address"]) for each in known}


def view(document: dict[str, Any]) -> RenderableType:
    """Render a node's status for display, or the error message if ``document`` describes a failed request."""
    if "members" not in document:
        return Text(f"{time.strftime('%H:%M:%S')} {printable(document['detail'])}", style="red")
    master = master_of(document)
    marks = f"committed {document.get('committed')}, fully replicated {document.get('everywhere')}"
    applied = Text(printable(f"{marks}, applied {document.get('applied')}"))
    rows = [_row(member, master) for member in document["members"]]
    return Group(_head(document, master), applied, *notes(document), Text(), table(HEADINGS, rows))


def notes(document: dict[str, Any], only_troubles: bool = False) -> list[Text]:
    """Return the status lines about adapters, hooks, actions, peer connections, security, the disk and the stores.

    :param only_troubles: omit adapters that are connected, and the sizes of the stores.
    """
    found = document.get("adapters")
    adapters = [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []
    lines = [_adapter(each) for each in adapters if not only_troubles or each.get("state") != "connected"]
    lines += [Text(printable(failing)) for failing in _failing_hooks(document.get("hooks"))]
    for name, detail, advice in action_text.alarms(document.get("actions")):
        lines.append(Text(printable(f"ACTION {name}: {detail}; {advice}"), style="bold red"))
    lines += [Text(printable(held)) for held in _held_leases(document.get("leases"))]
    lines += [Text(printable(f"node {k} was stopped")) for k in _stopped(document)]
    lines += [Text(printable(f"no link with node {k}: {reason}")) for k, reason in refusals(document).items()]
    lines += [Text(printable(f"node {k}: {reason}")) for k, reason in differences(document).items()]
    lines += [Text(warning, style="red") for warning in _insecure(document.get("security"))]
    lines += [Text(printable(plain)) for plain in _plaintext_clients(document.get("plain_programs"))]
    if snapshot := _receiving(document.get("state_on_disk")):
        lines.append(Text(snapshot))
    if isinstance(check := document.get("corruption_check"), dict) and check.get("reason"):
        lines.append(Text(printable(str(check["reason"])), style="bold red"))
    if disk := _disk(document.get("disk")):
        lines.append(Text(printable(disk), style="bold red"))
    for store in kv_stores(document):
        if not only_troubles:
            lines.append(Text(printable(f"store {store.get('name')}: {store_size(store)}")))
        lines += [Text(printable(f"ALARM {detail}; {advice}"), style="bold red") for detail, advice in alarms(store)]
    lines += [Text(printable(f"REPAIRED: {detail}; {advice}"), style="yellow") for detail, advice in repairs(document)]
    return lines


def _insecure(security: object) -> list[str]:
    """Return warnings if the node accepts plaintext connections, and name the members that use them."""
    if not isinstance(security, dict) or security.get("mode") not in ("plain", "both"):
        return []
    if security["mode"] == "plain":
        return ["insecure: anyone who can connect has full access"]
    members = [f"node {node_id} connects without TLS" for node_id in security.get("plain_members") or ()]
    return ["still insecure: anyone who connects without TLS has full access", *members]


def _stopped(document: dict[str, Any]) -> list[object]:
    """Return the ids of the failed members that were shut down cleanly."""
    found = document.get("stopped")
    failed = {member.get("node_id") for member in document["members"] if member.get("standing") == "failed"}
    return [node_id for node_id in found if node_id in failed] if isinstance(found, list) else []


def _plaintext_clients(found: object) -> list[str]:
    """Return a line for each client that has connected without TLS."""
    return [
        f"a client at {each.get('address')} connected to listen.{each.get('port')} without TLS "
        f"{short_duration(each.get('since_ms'))} ago"
        for each in (found if isinstance(found, list) else ())
        if isinstance(each, dict)
    ]


def _receiving(snapshot: object) -> str:
    """Return a progress bar for the snapshot that the node is receiving, or an empty string if there is none."""
    if not isinstance(snapshot, dict) or not snapshot.get("receiving_bytes"):
        return ""
    done, size = int(snapshot.get("received_bytes") or 0), int(snapshot["receiving_bytes"])
    return (
        f"receiving a snapshot: {bar(done / size)} {format_approximate_size(done)} of {format_approximate_size(size)}"
    )


def bar(fraction: float) -> str:
    """Render a progress bar for a fraction between 0 and 1."""
    return f"[{'#' * int(BAR_CHARS * min(max(fraction, 0.0), 1.0)):.<{BAR_CHARS}}]"


def _head(document: dict[str, Any], master: object) -> Text:
    """Render the headline with the master and the quorum. If there is no master, begin with the reason."""
    quorum, epoch = document["quorum"], f"epoch {document.get('epoch_text')}"
    node = f"node {document['node_id']} ({document.get('name')})"
    if master is None:
        waits = f"no master yet; {needed(quorum)} to elect one"
        why = printable(f"NO QUORUM: {quorum.get('hindrance') or waits}")
        return Text.assemble((why, "bold red"), "\n", printable(f"{node} has no active master; {epoch}"))
    headline = f"{node} is {standing_text(document.get('standing'))}; master is node {master}, {epoch}"
    return Text(printable(f"{headline}; quorum: {needed(quorum)}"))


def master_of(document: dict[str, Any]) -> object:
    """Return the master's id, or None if there is no master with a quorum."""
    quorum = document["quorum"]
    return document.get("master") if quorum.get("ok") and not quorum.get("hindrance") else None


def needed(quorum: dict[str, Any]) -> str:
    """Describe the quorum size, as in "2 of 3 voters are needed"."""
    return f"{quorum.get('needed')} of {voters(quorum)} voters are needed"


def voters(quorum: dict[str, Any]) -> int:
    """Return the number of voters."""
    found = quorum.get("voters")
    return len(found) if isinstance(found, list) else 0


def standing(member: dict[str, Any], master: object) -> object:
    """Return the text of a member's "standing" column, such as ``normal``, ``inactive`` or ``unreachable``.

    A member is shown as normal only if this node is connected to it and there is a master. Without a master, only its
    reachability is known. A member that runs on a data directory other than its registered one is flagged instead,
    because the standing recorded in the log does not apply to that directory.
    """
    if member.get("has_joined") is False:
        return "not joined yet"
    if member.get("has_named_disk") is False:
        return "unregistered disk"
    if member.get("standing") != "normal":
        return standing_text(member.get("standing"))
    if member.get("linked") is False:
        return "unreachable" if master is None else "no link"
    return "reachable" if master is None else "normal"


def refusals(document: dict[str, Any]) -> dict[object, str]:
    """Return the reason for each rejected peer connection, keyed by node id.

    Either one node has rejected the other, or their logs have diverged.
    """
    return _rejections(document, are_linked=False) | diverged(document)


def diverged(document: dict[str, Any]) -> dict[object, str]:
    """Return, by node id, why a peer's log conflicts with this node's."""
    found = (each for each in document.get("diverged") or () if isinstance(each, dict))
    return {each.get("node_id"): str(each.get("reason")) for each in found}


def differences(document: dict[str, Any]) -> dict[object, str]:
    """Return a description of each connected member's mismatched settings, keyed by node id."""
    return _rejections(document, are_linked=True)


def _rejections(document: dict[str, Any], are_linked: bool) -> dict[object, str]:
    linked = {member.get("node_id") for member in document["members"] if member.get("linked")}
    found = [each for each in document.get("objections") or () if isinstance(each, dict)]
    return {
        each.get("node_id"): str(each.get("reason")) for each in found if (each.get("node_id") in linked) == are_linked
    }


def repairs(document: dict[str, Any]) -> list[tuple[str, str]]:
    """Return a description and advice for each folder of corrupt files that a repair has moved aside."""
    disk = document.get("disk")
    folders = disk.get("set_aside") if isinstance(disk, dict) else None
    return [_repair(folder) for folder in (folders if isinstance(folders, list) else ()) if isinstance(folder, dict)]


def _repair(folder: dict[str, Any]) -> tuple[str, str]:
    size, path = format_approximate_size(folder.get("size_bytes") or 0), shlex.quote(str(folder.get("path")))
    error = str(folder.get("reason")).partition(";")[0]  # without its advice, which the repair has followed
    detail = f"this node set {size} of corrupt files aside and rejoined as a new disk ({error})"
    return detail, f"check the disk; once the node is normal, remove them: rm -r {path}"


def store_size(store: dict[str, Any]) -> str:
    """Describe the size of a key-value store, as in "1.5MiB in 1000 keys, quota 2.0GiB"."""
    keys, quota_bytes = store.get("keys"), store.get("quota_bytes")
    quota = f"quota {format_approximate_size(quota_bytes)}" if quota_bytes else "no quota"
    return f"{format_approximate_size(store.get('size_bytes') or 0)} in {keys} key{'' if keys == 1 else 's'}, {quota}"


def alarms(store: dict[str, Any]) -> list[tuple[str, str]]:
    """Return a description and advice for each reason why a key-value store has an alarm."""
    found = []
    if store.get("quota_bytes") and store["size_bytes"] > store["quota_bytes"]:
        detail = f"NOSPACE: store {store.get('name')} is above its quota, and rejects writes that would grow it"
        found.append((detail, "delete keys, or raise kv.quota on every node and run vbcast reload"))
    for kind in sorted({alarm["alarm"] for alarm in store.get("alarms") or () if alarm["manual"]}):
        found.append((f"{kind}: raised through the etcd API", "clear it with: etcdctl alarm disarm"))
    return found


def _disk(disk: object) -> str:
    """Return a warning if the node's disk is stalled or low on space, or an empty string."""
    if not isinstance(disk, dict):
        return ""
    if disk.get("standing_ms"):
        return f"DISK STALLED: a write has taken {short_duration(disk['standing_ms'])} so far"
    return f"DISK LOW ON SPACE: {disk['shortage']}" if disk.get("shortage") else ""


def _adapter(document: dict[str, Any]) -> Text:
    """Describe whether an adapter is connected to its platform."""
    since = short_duration(document.get("since_ms"))
    if document.get("state") == "connected":
        return Text(printable(f"adapter {document.get('adapter')} connected to {document.get('where')} for {since}"))
    problem = document.get("problem") or "no response yet"
    return Text(printable(f"adapter {document.get('adapter')}: NOT CONNECTED for {since}: {problem}"))


def _failing_hooks(documents: object) -> list[str]:
    """Return a line for each hook whose latest run failed or whose executable is missing."""
    hooks = documents if isinstance(documents, list) else []
    return [
        f"hooks[{index}] ({hook.get('program')}) FAILING: {hook['problem']}"
        for index, hook in enumerate(hooks)
        if isinstance(hook, dict) and hook.get("problem")
    ]


def _held_leases(document: object) -> list[str]:
    """Return a line for each absent member whose leases are suspended, listing the keys attached to those leases."""
    held = document.get("held") if isinstance(document, dict) else None
    return [
        f"leases are suspended while node {each.get('member')} is absent ({each.get('kind')}): "
        + (", ".join(map(str, each.get("keys") or ())) or f"{each.get('leases')} of them")
        for each in (held if isinstance(held, list) else ())
        if isinstance(each, dict)
    ]


def _row(member: dict[str, Any], master: object) -> list[object]:
    star = "*" if member.get("node_id") == master else ""
    return [
        f"{star}{member.get('node_id')}",
        member.get("name"),
        standing(member, master),
        absence_text(member),
        f"{short_duration(member.get('heartbeat_timeout_ms'))}/{short_duration(member.get('response_timeout_ms'))}",
        member.get("stored"),
        member.get("applied"),
        queue_text(member),
        ", ".join(map(str, member.get("vms") or ())),
    ]


def queue_text(member: dict[str, Any]) -> str:
    """Format the number and size of the entries queued for a member, or return an empty string if there are none."""
    entries = member.get("queue_entries")
    return f"{entries} ({format_approximate_size(member.get('queue_bytes') or 0)})" if entries else ""


def absence_text(member: dict[str, Any]) -> str:
    """Format the kind and remaining time of a member's absence, or return an empty string if it has none."""
    if not member.get("kind"):
        return ""
    expected, remaining = member.get("expected_ms"), member.get("remaining_ms")
    if not expected:
        return str(member["kind"])
    return f"{member['kind']}, {short_duration(remaining)} left of {short_duration(expected)}"
