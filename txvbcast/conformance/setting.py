"""The state that all simulated members of one case share."""

from typing import Final

import attrs

from txvbcast.conformance.certificates import Authority
from txvbcast.conformance.loop import Loop
from txvbcast.conformance.ports import HOST, Ports
from txvbcast.wire.messages import Flight, FlightId, Hello, MemberLine

CLUSTER_NAME: Final = "conformance"
HEARTBEAT_INTERVAL_S: Final = 0.05


@attrs.define(eq=False)
class Setting:
    """The identity and the addresses of a simulated cluster, and what its members have learned about the node.

    :ivar node_id: the ID of the node under test.
    :ivar member_ids: the IDs of all configured members, including the node under test.
    :ivar authority: the CA if the cluster uses TLS, otherwise None.
    :ivar hello: the node's latest Hello on an established link, or None.
    :ivar has_dialled: whether the node's current process has connected to a simulated member.
    :ivar proposals: all flights that the node or a simulated member has proposed.
    """

    loop: Loop
    ports: Ports
    cluster_id: str
    node_id: int
    member_ids: tuple[int, ...]
    authority: Authority | None
    hello: Hello | None = None
    has_dialled: bool = False
    proposals: dict[FlightId, Flight] = attrs.field(factory=dict)

    def line(self, node_id: int) -> MemberLine:
        """Return the name and the peer address of a present or future member."""
        return MemberLine(node_id, f"node{node_id}", f"{HOST}:{self.ports.peer(node_id)}")
