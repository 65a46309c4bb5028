"""The addresses at which to dial each member.

The log has each member's peer address, but changing it needs a quorum. After most addresses have changed, the nodes
must therefore find each other by other means: from their configurations, and from what other nodes report. Dialling a
wrong address is harmless, because the handshake verifies which node has responded.
"""

from collections.abc import Iterable

from txvbcast.config import Address, MemberConfig
from txvbcast.config.addresses import is_wildcard, parse_address


def usable(text: str) -> Address | None:
    """Parse a peer address that another node has sent. Return None if it cannot be dialled."""
    try:
        address = parse_address(text)
    except ValueError:
        return None
    return None if is_wildcard(address.host) else address


class AddressBook:
    """Up to three addresses of each other member: the listed, the configured and the last reported one.

    :ivar listed: the peer address of each other member, according to the member list.
    """

    def __init__(self, configured: Iterable[MemberConfig]) -> None:
        self.listed: dict[int, Address] = {}
        self._configured = {member.id: member.peer for member in configured}
        self._reported: dict[int, Address] = {}

    def candidates(self, peer: int) -> tuple[Address, ...]:
        """Return the addresses of ``peer`` in the order in which to try them; none if it is not a member."""
        if peer not in self.listed:
            return ()
        found = (self._reported.get(peer), self.listed[peer], self._configured.get(peer))
        return tuple(dict.fromkeys(filter(None, found)))

    def set_members(self, listed: dict[int, Address]) -> None:
        """Replace the member list. A report about a member is dropped when its listed address changes."""
        self._reported = {peer: at for peer, at in self._reported.items() if listed.get(peer) == self.listed[peer]}
        self.listed = listed

    def report(self, peer: int, text: str) -> None:
        """Record an address that a node of this cluster has reported for a member, unless it is invalid."""
        address = usable(text)
        if address is not None and peer in self.listed:
            self._reported[peer] = address

    def linked(self, peer: int, text: str) -> None:
        """Record the address in a linked member's own Hello, which supersedes this node's configuration."""
        if usable(text) is not None:
            self._configured.pop(peer, None)
            self.report(peer, text)
