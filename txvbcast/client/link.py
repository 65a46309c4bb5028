"""One connection to a node: what it is good for, and what is under way on it."""

from __future__ import annotations

import enum
from typing import Final

import attrs

from txvbcast.client.batch import Attempt
from txvbcast.client.query import Query
from txvbcast.client.targets import DialTarget

#: How long a connection and its Welcome may take.  The kernel of a frozen host accepts connections.
WELCOME_S: Final = 3.0
#: How often a link is tried on which nothing is unanswered.
IDLE_PING_S: Final = 5.0
#: How long a node may be silent while something is unanswered, in seconds, if neither the user nor the node says it.
SILENCE_TIMEOUT_S: Final = 0.8


class LinkState(enum.Enum):
    """What a link is good for."""

    DIALLING = "dialling"
    GREETING = "greeting"  # ClientHello is sent, Welcome is due
    READY = "ready"
    SPARE = "spare"  # its node is not normal, and passes on what it is asked
    LEAVING = "leaving"  # only what is under way there is still waited for


@attrs.define(eq=False)
class NodeLink:
    """A connection to a node.

    :ivar silence_timeout_s: how long the node may be silent while something is unanswered.
    :ivar since_s: when it was dialled; from the Welcome on, when something was last heard.
    :ivar busy_s: since when something is unanswered, None while nothing is.
    :ivar pinged_s: when the Ping was sent that is not answered, None if there is none.
    :ivar no_quorum_until_s: until then another node is the better one: this one has said that it sees no quorum.
    :ivar standby: what the node was told: that another one is in use.
    :ivar outstanding: transactions that the node has not answered.
    :ivar newest: the highest type number of a message that its node understands.
    :ivar attempts, queries: what is under way, by the numbers that it was sent under.
    """

    number: int
    target: DialTarget
    since_s: float
    silence_timeout_s: float
    state: LinkState = LinkState.DIALLING
    node_id: int = 0
    heard_s: float = 0.0
    busy_s: float | None = None
    pinged_s: float | None = None
    no_quorum_until_s: float = 0.0
    standby: bool = False
    outstanding: int = 0
    outstanding_max: int = 0
    payload_bytes_max: int = 0
    newest: int = 0
    attempts: dict[int, Attempt] = attrs.field(factory=dict)
    queries: dict[int, Query] = attrs.field(factory=dict)

    @property
    def leaving(self) -> bool:
        """Whether its node said that it leaves."""
        return self.state is LinkState.LEAVING

    @property
    def idle(self) -> bool:
        """Whether the node owes no answer."""
        return not self.outstanding and not any(query.awaited for query in self.queries.values())

    def check_s(self) -> float:
        """When something has to be done about its silence."""
        if self.state in (LinkState.DIALLING, LinkState.GREETING):
            return self.since_s + WELCOME_S
        if self.pinged_s is not None:
            return self.pinged_s + self.silence_timeout_s / 2
        if self.busy_s is None:
            return self.heard_s + IDLE_PING_S
        return max(self.heard_s, self.busy_s) + self.silence_timeout_s / 2
