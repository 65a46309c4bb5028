"""The decisions of a leader, which the clients' ``lead`` and ``vbcast kv lead`` share. This module does no I/O."""

import re
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, Final

from txvbcast.client.kv_results import KeyInfo
from txvbcast.client.lock_steps import LockClaim
from txvbcast.events import as_event

#: The store and the timeout of each request, which are the defaults of the client's ``lock`` method.
RM: Final = "kv"
TIMEOUT_S: Final = 5.0

#: Receives an event and its age in seconds.
OnEvent = Callable[[Mapping[str, Any], float], None]

#: The age up to which an announcement counts before the status confirms it, which saves a round trip in the race with
#: the pause. An older event may be the replay of a finished absence. A wrong clock usually costs only that round trip.
FRESH_S: Final = 0.5
#: The field at the end of a contender's value that names the member on its machine.
_RUNS_ON: Final = re.compile(rb", runs_on=(\d{1,20})\Z")


class MemberView:
    """The members of the cluster, and which of them have announced an absence.

    :ivar names: the members' names by ID. It is empty until a node has responded.
    :ivar absent: the members whose current absence has, or once had, no fault.
    """

    def __init__(self) -> None:
        self.names: dict[int, str] = {}
        self.absent: set[int] = set()

    def find(self, member: str | int | None) -> int:
        """Return the ID of the member with this name or ID, or 0 if there is none."""
        by_id = {str(node_id): node_id for node_id in self.names}
        by_name: dict[object, int] = {name: node_id for node_id, name in self.names.items()}
        return by_name.get(member) or by_id.get(str(member), 0)

    def on_event(self, document: Mapping[str, Any], age_s: float) -> bool:
        """Record an event if it is a fresh announcement, and return whether it is."""
        event = as_event(document)
        if event["kind"] == "node_inactive" and "fault" not in event and abs(age_s) < FRESH_S:
            self.absent.add(event["node_id"])
            return True
        return False

    def on_status(self, status: Mapping[str, Any]) -> None:
        """Replace the view with that of a node's status."""
        self.names = {member["node_id"]: member["name"] for member in status["members"]}
        self.absent = {member["node_id"] for member in status["members"] if self._is_absent(member)}

    def _is_absent(self, member: Mapping[str, Any]) -> bool:
        # The status omits the fault of a member without a link.
        has_fault = member.get("fault") or member.get("unplanned") and not member["linked"]
        return member["standing"] == "inactive" and (not has_fault or member["node_id"] in self.absent)


def outdates_status(document: Mapping[str, Any]) -> bool:
    """Return whether an event reports a change that a :class:`MemberView` learns from the status."""
    return "standing" in document or document["kind"] == "member_removed"


def contender_value(holder: str, member: int) -> str:
    """Return the value of a contender's key, which tells the holder on which member's machine it runs."""
    return f"{holder}, runs_on={member}" if member else holder


class QueuePosition:
    """A claim's position in a lock's queue.

    :ivar token: the create revision of the claim's key, or 0 until it has joined.
    :ivar holds: whether no key is ahead of the claim's.
    :ivar is_displaced: whether the last listing had a key ahead of the holder's. A restore can bring one back.
    """

    def __init__(self, claim: LockClaim) -> None:
        self.claim = claim
        self.token = 0
        self.holds = self.is_displaced = False
        self._successor: KeyInfo | None = None

    def update(self, queue: Sequence[KeyInfo]) -> bool:
        """Record a linearizable listing of the contenders, oldest first. Return False if the claim's key is gone."""
        token = next((each.create_revision for each in queue if self.claim.owns(each)), 0)
        if not token or self.token not in (0, token):
            return False
        self.is_displaced = self.holds and queue[0].create_revision != token
        self.token, self.holds = token, queue[0].create_revision == token
        self._successor = next((each for each in queue if each.lease != self.claim.lease), None)
        return True

    def should_leave(self, member: int, absent: Set[int]) -> bool:
        """Return whether an absence requires a contender on the machine of ``member`` to leave the queue."""
        if not (member in absent and self.token):
            return False
        if not self.holds:
            return True
        if self._successor is None:
            return False
        # A waiter on an absent member's machine is about to leave, or was paused before it could.
        runs_on = _RUNS_ON.search(self._successor.value)
        return runs_on is None or int(runs_on[1]) not in absent
