"""The turn of a migration: wait until no other member is being migrated, and hold the turn until a watcher has it.

libvirt runs no hook when a migration ends. The destination's watcher announces ``migrate_in`` with the turn, but only
once QEMU has started, which takes minutes for a large guest with preallocated memory. The hook's own absence bridges
that time, or the whole migration if that watcher is down, and expires if its process is killed.

The source's watcher announces its copy without the turn, so only the destination's hook waits for it.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.absences.quorum_monitor import POLL_INTERVAL_S, QuorumMonitor, advertised, distinct, is_transient
from txvbcast.cli.session import to_ms
from txvbcast.config.units import format_duration
from txvbcast.node.absence.absence_key import AbsenceKey
from txvbcast.node.absence.policy import VMOTION
from txvbcast.runtime.threads import call_in_thread
from txvbcast.wire.absence_sources import parse_source

SOURCE: Final = "libvirt-hook"
#: The time for which the turn is held unless the source's watcher reports the migration. It covers the start of QEMU on
#: a busy host, and is the longest delay that a migration which fails before that causes for the next one.
HOLD_S: Final = 20.0
#: The longest wait in one node's queue. The node is then chosen again, because it may have been paused or cut off.
ROUND_S: Final = 10.0
#: The time that a node gets to respond, in addition to any wait in its queue.
RESPONSE_S: Final = 2.0

_ANNOUNCEMENT: Final = {
    "kind": "migrate_in",
    "source": SOURCE,
    "expected_ms": to_ms(HOLD_S),
    "copying": VMOTION.copying,
    "during_copies": VMOTION.during_copies,
    "on_timeout": "refuse",
}


@attrs.frozen
class Turn:
    """A member's turn.

    :ivar key: the key of the absence that holds it.
    :ivar nodes: the other members' nodes, beginning with the one that has announced that absence.
    """

    key: str
    nodes: Sequence[Api]


def wait_for_turn(given: Sequence[Api], name: str, wait_s: float) -> Turn | None:
    """Wait until a member may be migrated. Return None if it is down, so that its migration takes nothing away.

    :param name: the member's name or ID.
    :raises CommandError: if the turn does not come within ``wait_s``, the cluster has no quorum, no node responds, or a
        node rejects the request.
    """
    until_s, reason = time.monotonic() + wait_s, "the cluster did not confirm it"
    monitor = QuorumMonitor(given, name, RESPONSE_S)
    while (left_s := until_s - time.monotonic()) > 0:
        api, status, member = monitor.choose_node()
        if member["standing"] == "failed" or (member["standing"] == "inactive" and not member["linked"]):
            return None
        round_s = min(left_s, ROUND_S)
        body = {**_ANNOUNCEMENT, "member": member["node_id"], "wait_ms": max(to_ms(round_s), 1)}
        request = call_in_thread(partial(api.send, "POST", "/v1/inactive", body=body, wait_s=round_s + RESPONSE_S))
        monitor.wait_for(request)  # if this raises, the hook's exit closes the connection, which withdraws the request
        try:
            response = request.result().to_json()
        except CommandError as failed:
            if not is_transient(failed):
                raise
            response = {"unsafe": failed.message}
        if "key" in response:
            others = advertised(api, [each for each in status["members"] if each is not member])
            return Turn(str(response["key"]), distinct([api, *others]))
        reason = str(response.get("unsafe") or reason)
        if response.get("ended") or response.get("indispensable"):
            raise CommandError("unsafe", reason, code=ExitCode.REFUSED)
    raise CommandError("unsafe", f"waited {format_duration(wait_s)}: {reason}", code=ExitCode.REFUSED)


def pass_to_watcher(turn: Turn) -> None:
    """End the absence that holds a turn, once the destination's watcher has it, or no watcher reports the migration.

    :raises CommandError: if the node that has announced the absence cannot end it. The absence then expires.
    """
    key, held_since_s, outcome = AbsenceKey.parse(turn.key), time.monotonic(), "done"
    announcer, path = turn.nodes[0], f"/v1/inactive/{key.change_id}"  # an extension changes the key, but not the ID
    while "migrate_in" not in (kinds := _watched_kinds(turn.nodes, key)):
        held_s = time.monotonic() - held_since_s
        if "migrate_out" in kinds and held_s > HOLD_S / 2:
            held_since_s += held_s
            with suppress(CommandError):  # the absence lasts until the next attempt
                announcer.send("PATCH", path, body={"expected_ms": _ANNOUNCEMENT["expected_ms"]}, wait_s=RESPONSE_S)
        elif held_s > HOLD_S:
            outcome = "cancelled"
            break
        time.sleep(POLL_INTERVAL_S)
    announcer.send("DELETE", path, {"outcome": outcome})


def _watched_kinds(nodes: Sequence[Api], key: AbsenceKey) -> set[str]:
    """Return the kinds of the absences that watchers have announced for the migration that has this turn."""
    kinds: set[str] = set()
    for api in nodes:
        with suppress(CommandError):
            changes = api.get("/v1/inactive", wait_s=RESPONSE_S).objects("changes")
            kinds.update(str(each.get("kind")) for each in changes if _belongs_to(each, key))
    return kinds


def _belongs_to(change: Mapping[str, Any], key: AbsenceKey) -> bool:
    """Return whether a listed absence is a watcher's for this migration. The incoming one may already be over."""
    has_followed = change.get("kind") == "migrate_in" and change.get("began", 0) * 1e6 >= key.began_us
    is_current = has_followed or not change.get("outcome")
    return change.get("member") == key.member and is_current and parse_source(str(change.get("source"))).is_watcher
