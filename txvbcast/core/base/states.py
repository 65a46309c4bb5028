"""The states of the core's Automat machines. A member's state is its :class:`~txvbcast.wire.messages.Standing`.

These are plain enums, because the type checker accepts the comparison of a ``StrEnum`` with any string. Their values
appear in the status and in events.
"""

from enum import Enum


class OwnState(Enum):
    """This node's progress through its own absence."""

    NORMAL = "normal"
    LEAVING = "leaving"
    INACTIVE = "inactive"
    RETURNING = "returning"
    CATCHING_UP = "catching_up"


class MastershipRole(Enum):
    """This node's role in elections."""

    FOLLOWER = "follower"
    PROBING = "probing"
    CLAIMING = "claiming"
    STARTING = "starting"
    MASTER = "master"
    HANDING_OVER = "handing_over"


class CoordinatorPhase(Enum):
    """The progress of a flight that this node has proposed."""

    VOTING = "voting"
    DECIDED = "decided"
    APPLIED = "applied"
    DONE = "done"


class ParticipantPhase(Enum):
    """The progress of this node's vote on a flight."""

    HELD = "held"
    PREPARING = "preparing"
    VOTED = "voted"
    OVER = "over"
