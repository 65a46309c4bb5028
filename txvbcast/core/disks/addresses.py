"""The addresses that members advertise: how the log records them, and what member lists show.

Each node states its configured addresses in Hello. The master copies them into the member's
row, so that every node knows them while the member is down.
"""

from collections.abc import Mapping
from functools import lru_cache

import msgspec

from txvbcast.config import ProtocolConfig
from txvbcast.config.addresses import parse_address, reached_by
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.membership_table import Member, MembershipTable
from txvbcast.wire.messages import Addresses, MemberRow


def own_addresses(config: ProtocolConfig) -> Addresses:
    """Return the addresses that a node with this configuration advertises."""
    peer = next((member.peer for member in config.members if member.id == config.node_id), None)
    ports = config.advertised
    return Addresses(str(peer or ""), str(ports.client or ""), str(ports.http or ""), str(ports.etcd or ""))


def advertised_by(
    node_id: int, context: ReplicaContext, table: MembershipTable, identities: Mapping[int, Identity]
) -> Addresses:
    """Return a member's addresses from its running process, or else from the log, or else from its last Hello."""
    if node_id == context.me:
        return own_addresses(context.config)
    recorded = table[node_id].advertised
    if recorded and node_id not in context.links:
        return recorded
    return identities[node_id].addresses if node_id in identities else Addresses()


def member_addresses(
    context: ReplicaContext, table: MembershipTable, identities: Mapping[int, Identity]
) -> dict[int, Addresses]:
    """Return the addresses at which each member is reached, by node ID. An unknown address is empty."""
    return {
        line.id: resolved(advertised_by(line.id, context, table, identities), line.peer) for line in context.members
    }


def with_addresses(row: MemberRow, member: Member, advertised: Addresses) -> MemberRow:
    """Return ``row``, a new row for ``member``, with the addresses that the member now advertises.

    The member's peer address follows its configuration only when that configuration changes. An operator's change of
    the address therefore stays in effect while the member still has its old file.
    """
    before = member.advertised or Addresses()
    if advertised == before:
        return row
    has_moved = before.peer and advertised.peer not in ("", before.peer)
    return msgspec.structs.replace(row, advertised=advertised, peer=advertised.peer if has_moved else row.peer)


@lru_cache(maxsize=256)  # every new client receives the member list, and parsing addresses is slow
def resolved(advertised: Addresses, peer: str) -> Addresses:
    """Return the addresses at which a member whose peer address is ``peer`` is reached. None of them is a wildcard."""
    host = parse_address(peer).host
    return Addresses(peer, *(reached_by(each, host) for each in (advertised.client, advertised.http, advertised.etcd)))
