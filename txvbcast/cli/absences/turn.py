"""The turn of a migration: wait until no other member is being migrated, and hold the turn until a watcher has it.

libvirt runs no hook when a migration ends. The destination's watcher announces ``migrate_in`` with the turn, but only
once QEMU has started. The hook's own absence bridges that time, and expires if its process is killed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import attrs

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import complete
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.session import to_ms
from txvbcast.config.units import format_duration
from txvbcast.node.absence.absence_key import AbsenceKey
from txvbcast.node.absence.policy import VMOTION
from txvbcast.watcher.sources import is_watcher
from txvbcast.wire.levels import PROXY_TURNS_LEVEL
from txvbcast.wire.status import MemberStatus, NodeStatus

SOURCE: Final = "libvirt-hook"
#: The time for which the turn waits for the watcher. It covers the start of QEMU on a busy host, and is the delay that
#: a migration which fails before that causes for the next one.
HOLD_S: Final = 20.0
#: The longest wait in one node's queue. The node is then chosen again, because it may have been paused or cut off.
ROUND_S: Final = 10.0
#: The time that a node gets to respond, in addition to any wait in its queue.
RESPONSE_S: Final = 2.0
POLL_INTERVAL_S: Final = 0.25

_ANNOUNCEMENT: Final = {
    "kind": "migrate_in",
    "source": SOURCE,
    "expected_ms": to_ms(HOLD_S),
    "keep_vote": VMOTION.keep_vote,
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
    :raises CommandError: if the turn does not come within ``wait_s``, no node responds, or a node rejects the request.
    """
    until_s, nodes, reason = time.monotonic() + wait_s, list(given), "the cluster did not confirm it"
    while (left_s := until_s - time.monotonic()) > 0:
        api, status, member = _choose_node(nodes, name)
        if _has_quorum(status):
            if member["standing"] == "failed" or (member["standing"] == "inactive" and not member["linked"]):
                return None
            if status["level"] < PROXY_TURNS_LEVEL:
                raise CommandError(
                    "unsafe", "migrations take no turns until all nodes are upgraded", code=ExitCode.REFUSED
                )
        round_s = min(left_s, ROUND_S)
        body = {**_ANNOUNCEMENT, "member": member["node_id"], "wait_ms": max(to_ms(round_s), 1)}
        try:
            response = api.send("POST", "/v1/inactive", body=body, wait_s=round_s + RESPONSE_S).to_json()
        except CommandError as failed:
            if not _is_transient(failed):
                raise
            response = {"unsafe": failed.message}
        if "key" in response:
            others = _advertised(api, [each for each in status["members"] if each is not member])
            return Turn(str(response["key"]), _distinct([api, *others]))
        reason = str(response.get("unsafe") or reason)
        if response.get("ended") or response.get("indispensable"):
            raise CommandError("unsafe", reason, code=ExitCode.REFUSED)
        time.sleep(POLL_INTERVAL_S)
    raise CommandError("unsafe", f"waited {format_duration(wait_s)}: {reason}", code=ExitCode.REFUSED)


def _choose_node(nodes: list[Api], name: str) -> tuple[Api, NodeStatus, MemberStatus]:
    """Return a node with its status and the member's row: if possible, another member's node that has a quorum.

    :param nodes: the known nodes. Those that the member lists reveal are added, and the chosen one moves to the front.
    """
    found, failures = [], []
    for api in nodes:
        try:
            status = complete(api.get("/v1/status", wait_s=RESPONSE_S).to_json())
        except CommandError as failed:
            failures.append(failed)
            continue
        member = next((each for each in status["members"] if name in (each["name"], str(each["node_id"]))), None)
        if member is None:
            failures.append(CommandError("not-found", f"the cluster at {api.url} has no member {name!r}"))
            continue
        found.append((api, status, member))
        if _has_quorum(status) and status["node_id"] != member["node_id"]:
            break
        nodes[:] = _distinct([*nodes, *_advertised(api, status["members"])])
    if not found:
        raise min(failures, key=_is_transient)
    best = max(reversed(found), key=lambda each: _has_quorum(each[1]))
    nodes[:] = _distinct([best[0], *nodes])
    return best


def _advertised(api: Api, members: Sequence[MemberStatus]) -> Iterator[Api]:
    for member in members:
        with suppress(ValueError):  # the member has not reported a usable address
            yield api.for_address(member["http"] or "")


def _has_quorum(status: NodeStatus) -> bool:
    return status["master"] is not None and status["quorum"]["ok"]


def _is_transient(failed: CommandError) -> bool:
    return failed.code in (ExitCode.UNREACHABLE, ExitCode.UNKNOWN)


def _distinct(nodes: Sequence[Api]) -> list[Api]:
    return list({api.url: api for api in nodes}.values())


def pass_to_watcher(turn: Turn) -> None:
    """End the absence that holds a turn, once a watcher has announced the migration, or after :data:`HOLD_S`.

    :raises CommandError: if no node can end it.
    """
    key, until_s = AbsenceKey.parse(turn.key), time.monotonic() + HOLD_S
    outcome = "cancelled"
    while time.monotonic() < until_s:
        if any(_has_taken_over(api, key) for api in turn.nodes):
            outcome = "done"
            break
        time.sleep(POLL_INTERVAL_S)
    path, query = f"/v1/inactive/keys/{turn.key}", {"source": SOURCE, "outcome": outcome}
    Failover(turn.nodes).call(lambda api: api.send("DELETE", path, query, wait_s=RESPONSE_S))


def _has_taken_over(api: Api, key: AbsenceKey) -> bool:
    with suppress(CommandError):
        return any(_is_successor(each, key) for each in api.get("/v1/inactive", wait_s=RESPONSE_S).objects("changes"))
    return False


def _is_successor(change: Mapping[str, Any], key: AbsenceKey) -> bool:
    """Return whether a listed absence is a watcher's for the same migration, which may already be over."""
    is_migration = (change.get("member"), change.get("kind")) == (key.member, "migrate_in")
    is_current = not change.get("outcome") or change.get("began", 0) * 1e6 >= key.began_us
    return is_migration and is_current and is_watcher(str(change.get("source")))
