"""The members of the backup from which a cluster was restored, whose hosts get their names back."""

import contextlib
import ipaddress
from collections.abc import Iterable

import attrs

from txvbcast.wire.messages import MemberLine


@attrs.frozen
class FormerMember:
    """A member of the restored backup.

    :ivar has_returned: whether a member of the new cluster has joined at its address. No later host gets its name.
    """

    node_id: int
    name: str
    peer: str
    has_returned: bool = False

    def is_at(self, peer: str) -> bool:
        """Return whether ``peer`` is this member's peer address. Host names are not resolved."""
        return _normalized(self.peer) == _normalized(peer)


def former_members(lines: Iterable[MemberLine]) -> tuple[FormerMember, ...]:
    """Return the former members that a restore has listed."""
    return tuple(FormerMember(line.id, line.name, line.peer) for line in lines)


def with_returns(former: tuple[FormerMember, ...], joined_peers: Iterable[str]) -> tuple[FormerMember, ...]:
    """Mark the former members at whose addresses a member has joined."""
    if all(each.has_returned for each in former):
        return former
    peers = set(map(_normalized, joined_peers))
    return tuple(attrs.evolve(each, has_returned=True) if _normalized(each.peer) in peers else each for each in former)


def _normalized(peer: str) -> tuple[str, str]:
    host, _, port = peer.lower().rpartition(":")
    with contextlib.suppress(ValueError):  # an IPv6 address has many spellings
        host = ipaddress.IPv6Address(host.strip("[]")).exploded
    return host, port
