"""The state of one connection to a node, and its outstanding requests."""

import enum
from typing import Final

import attrs

from txvbcast.client.batch import Attempt
from txvbcast.client.query import Query
from txvbcast.client.targets import DialTarget
from txvbcast.wire.client_messages import NodeLine

#: The timeout for connecting and receiving the node's Welcome message. Connecting alone proves nothing, because the
#: kernel of a frozen host still accepts connections.
WELCOME_S: Final = 3.0
#: The ping interval on a link without outstanding requests.
IDLE_PING_S: Final = 5.0
#: How long a node may stay silent during a request, in seconds, if neither the application nor the node specifies it.
SILENCE_TIMEOUT_S: Final = 0.8


class LinkState(enum.Enum):
    """The states of a client's connection to a node."""

    DIALLING = "dialling"
    GREETING = "greeting"  # ClientHello sent, waiting for Welcome
    READY = "ready"
    SPARE = "spare"  # the node cannot serve requests itself at present, but forwards them
    LEAVING = "leaving"  # draining: no new requests, only waiting for outstanding responses


@attrs.define(eq=False)
class NodeLink:
    """A connection to a node.

    :ivar silence_timeout_s: how long the node may stay silent while a request is outstanding.
    :ivar since_s: the time at which the connection attempt began.
    :ivar heard_s: the time at which the last message was received.
    :ivar busy_s: the time since which requests have been outstanding, or None if the link is idle.
    :ivar pinged_s: the time at which the unanswered Ping was sent, or None.
    :ivar no_quorum_until_s: the time until which other nodes are preferred, because this one reported having no quorum.
    :ivar standby: whether the client has told the node that this connection is only kept open for failover.
    :ivar is_guest: whether the client serves an external resource manager whose home is another member.
    :ivar outstanding: the number of transactions that the node has not answered.
    :ivar newest: the highest message type number that the node understands.
    :ivar applied: the highest committed seq that the node has reported.
    :ivar members: the members that the node has last reported. The list is outdated while that node is behind.
    :ivar attempts: the Submit messages that are not fully answered, by message ID.
    :ivar queries: the outstanding queries, by message ID.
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
    is_guest: bool = False
    outstanding: int = 0
    outstanding_max: int = 0
    payload_bytes_max: int = 0
    newest: int = 0
    applied: int = 0
    members: tuple[NodeLine, ...] = ()
    attempts: dict[int, Attempt] = attrs.field(factory=dict)
    queries: dict[int, Query] = attrs.field(factory=dict)

    @property
    def leaving(self) -> bool:
        """Whether the link is being drained and takes no new requests."""
        return self.state is LinkState.LEAVING

    @property
    def idle(self) -> bool:
        """Whether no transaction or query on this connection is waiting for a response. Long polls do not count."""
        return not self.outstanding and not any(query.awaited for query in self.queries.values())

    def omits(self, target: DialTarget) -> bool:
        """Return whether the node at ``target`` is not a member, according to this link's node."""
        return bool(target.node_id and self.members) and all(line.node_id != target.node_id for line in self.members)

    @property
    def awaits_response(self) -> bool:
        """Whether the handshake or a Ping is unanswered, so that the connection is dropped at :meth:`check_s`."""
        return self.state in (LinkState.DIALLING, LinkState.GREETING) or self.pinged_s is not None

    def restart_timeouts(self, now_s: float) -> None:
        """Count the node's silence from now on."""
        self.since_s = self.heard_s = now_s
        self.busy_s = now_s if self.busy_s is not None else None
        self.pinged_s = now_s if self.pinged_s is not None else None

    def check_s(self) -> float:
        """Return the time at which this connection must be pinged or dropped if the node stays silent."""
        if self.state in (LinkState.DIALLING, LinkState.GREETING):
            return self.since_s + WELCOME_S
        if self.pinged_s is not None:
            return self.pinged_s + self.silence_timeout_s / 2
        if self.busy_s is None:
            return self.heard_s + IDLE_PING_S
        return max(self.heard_s, self.busy_s) + self.silence_timeout_s / 2
