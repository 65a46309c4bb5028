"""Determine which members respond to a node while it has no master.

Only a master records failures, so the standings in the log are outdated without one. The link to a paused or
partitioned member also stays open for a long time. Silence alone proves nothing, because followers exchange no
messages: it counts only if a message was due.
"""

from math import inf
from typing import Final, Literal

from txvbcast.core.view import ReplicaView
from txvbcast.wire.messages import Role

#: ``heard``: a message has arrived since the master was lost. ``silent``: a message is overdue. ``unknown``: none has
#: arrived for long, but none was due.
Contact = Literal["heard", "silent", "unknown"]

#: The roles in which a node keeps sending pre-votes or heartbeats, which every member answers.
_ASKING: Final = ("probing", "starting", "master")

#: A full member without a master sends a pre-vote within this many heartbeat timeouts, even if its log is behind. A
#: smaller value would report members that only wait for their turn, and a larger one delays the view of a witness.
CAMPAIGN_TIMEOUTS: Final = 5


class Contacts:
    """One node's evidence about the other members. Times are those of the replica."""

    def __init__(self, view: ReplicaView) -> None:
        self._view = view
        self._asking_since_s = inf
        self._answered_by_s = -inf

    def on_role(self, role: str) -> None:
        """Record that this node's role in elections has changed."""
        self._answered_by_s = self._answers_due_s()
        self._asking_since_s = min(self._asking_since_s, self._view.now_s) if role in _ASKING else inf

    def _answers_due_s(self) -> float:
        """Return the latest time after which a running member must have been heard from, because it was asked."""
        since_s = self._view.now_s - self._view.config.heartbeat.timeout_s
        return since_s if self._asking_since_s <= since_s else self._answered_by_s

    def current(self) -> dict[int, Contact]:
        """Return the contact with each other member, unless there is a master or it is too early to tell."""
        view = self._view
        if view.live_master or (lost_s := view.masterless_since_s) is None:
            return {}
        found = {peer: self._contact(peer, lost_s) for peer in view.member_ids if peer != view.node_id}
        return {peer: contact for peer, contact in found.items() if contact is not None}

    def _contact(self, peer: int, lost_s: float) -> Contact | None:
        view = self._view
        heard_s, timeout_s = view.heard_s(peer), view.timeout_of(peer)
        was_due = heard_s <= self._answers_due_s() or (peer == view.last_master and heard_s < lost_s)
        if was_due and view.now_s - heard_s > timeout_s:
            return "silent"
        if view.now_s - max(heard_s, lost_s) > CAMPAIGN_TIMEOUTS * timeout_s:  # a witness or a learner never asks
            row = view.table[peer]
            return "silent" if row.voter and row.role is Role.MEMBER else "unknown"
        return "heard" if heard_s > lost_s else None
