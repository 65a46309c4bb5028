"""Steps that the cases about links, disks and invalid input have in common."""

from typing import Any, Final

from txvbcast.conformance.cluster import Cluster
from txvbcast.conformance.connection import Connection
from txvbcast.conformance.member import Member
from txvbcast.wire.messages import Hello, HelloRefused, MembersEntry, Standing

#: The incarnation that a member gets when it is re-admitted for the first time.
READMITTED_INCARNATION: Final = 1 << 32


def link_with(member: Member, **changes: Any) -> Hello:
    """Replace a member's link by one whose Hello has the given fields replaced, and return the node's Hello."""
    member.disconnect()
    connection = member.handshake(**changes)
    hello = connection.expect(Hello)
    member.use_link(connection, hello)
    member.sync()
    return hello


def expect_rejected(connection: Connection) -> HelloRefused:
    """Wait until the node has sent HelloRefused and closed the connection, and return that message."""
    refusal = connection.expect(HelloRefused)
    connection.expect_closed()
    return refusal


def readmit(cluster: Cluster) -> None:
    """Let the simulated master order the entry that registers the disk in the node's latest Hello."""
    master = cluster.master
    row = master.member_row(
        cluster.node_id,
        disk_id=cluster.hello.disk_id,
        voter=False,
        standing=Standing.CATCHING_UP,
        incarnation=READMITTED_INCARNATION,
        change_id=0,
    )
    master.order(MembersEntry((row,)))
