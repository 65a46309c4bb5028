"""The reasons why a node does not campaign, hand back, or leave for lack of CPU.

``docs/reference/reason-codes.md`` explains each code.
"""

import enum
from typing import NamedTuple

#: The addition to the reason against a handback, while the master is to reinstate another member.
PENDING_RETURN = "; mastership is due to return to node {node}, which an operator chose"


class Reason(enum.Enum):
    """A reason to leave mastership where it is. Its code is its name in lower case, and its value a format string."""

    # A node does not campaign.
    HAS_MASTER = "node {node} is the master"
    DISK_BUSY = "too many writes are waiting for its disk"
    BACKLOG_FULL = "too many entries are waiting for its resource managers"
    ABSENT = "it has announced an absence"
    NOT_VOTER = "it is a witness, a learner, or a member without a vote"
    ELECTION_IN_PROGRESS = "an election is still in progress"
    AWAITING_MEMBERS = "it is waiting for members that it may not know"
    LOG_BEHIND = "its log is behind or its disk is not admitted, so other voters go first"
    AWAITING_TURN = "it is waiting for the heartbeat timeout, and for the voters with lower IDs"
    NO_SUPPORT = "its pre-vote has not found a quorum"

    # A master does not hand back, or does not leave.
    LOWEST_ID = "no member has a lower ID"
    NOT_STARVED = "it has not measured a lasting lack of CPU"
    DISABLED = "the configuration turns that off"
    CHOSEN = "it was chosen as master, as with vbcast master move"
    RELIEVED_STARVED = "it took over from a starved master"
    PROBATION = "it took over from a starved master, and has not yet led with enough CPU for {probation_s} s"
    MASTER_BUSY = "it is starting its term, handing over, or unable to order entries"
    MEMBER_ABSENT = "node {node} is not normal, or not reachable"
    NO_SUCCESSOR = "no suitable member can take over"
    HANDBACK_DELAY = "node {node} has not been back for master.handback_delay yet"
    NO_REPORT = "node {node} has not reported its health recently"

    # The master has a concern about a member's health.
    MANAGERS_BEHIND = "the resource managers of node {node} are behind the log"
    SHORT_OF_CPU = "node {node} is short of CPU"
    SLOW_DISK = "node {node} has a slow disk"
    FAILED_TAKEOVER = "node {node} has recently failed to take over"
    REPEATED_PAUSES = "node {node} has had repeated unannounced pauses, disk stalls or link faults"
    LAGGING = "node {node} stores entries too slowly"
    DISTANT = "the round trips to node {node} are slow"
    POOR_LINKS = "node {node} has a slow, lossy or missing link to another voter"

    @property
    def code(self) -> str:
        """The name of the reason in the status."""
        return self.name.lower()


class Decision(NamedTuple):
    """A node's decision about a campaign or an optional handover.

    :ivar reason: why the node does nothing, or None if it acts.
    :ivar node_id: the successor, or the member that the reason concerns; otherwise 0.
    """

    reason: Reason | None
    node_id: int = 0
