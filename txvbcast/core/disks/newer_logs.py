"""Collect the evidence of logs that are newer than this node's, so that a bootstrap passes over none of them.

A reverted node's log may predate joins and removals. Only its peers' Hello messages then show who the members are.
"""

from collections.abc import Collection, Iterable
from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.journal import Journal
from txvbcast.wire.messages import NewerLog

#: How long a bootstrap waits for the dials of members that this node may not know. They dial at least once a second.
#: The rest is a margin for the handshake. Dials do not depend on the heartbeat preset, so this time does not either.
ALONE_S = 1.5


@attrs.define(eq=False)
class NewerLogs:
    """The peers whose logs are newer than this node's, and the members that those logs list.

    :ivar identities: each peer's identity on its most recent link.
    :ivar lost: the nodes whose disks an operator has declared lost on this node.
    :ivar reports: by peer, the newer log of a third node that its latest PROBE_REPLY named.
    :ivar awaited_until_s: until when each later member that has lost its link still counts. It may only be paused.
    :ivar silent: the removed nodes that have let a pre-vote or a claim time out, and are not waited for again.
    """

    context: ReplicaContext
    journal: Journal
    identities: dict[int, Identity] = attrs.field(factory=dict)
    lost: set[int] = attrs.field(factory=set)
    reports: dict[int, NewerLog] = attrs.field(factory=dict)
    awaited_until_s: dict[int, float] = attrs.field(factory=dict)
    silent: set[int] = attrs.field(factory=set)

    def log_of(self, node_id: int) -> tuple[int, int]:
        """Return the (log_epoch, last seq) of this node, or of a peer as of its Hello."""
        if node_id == self.context.me:
            return self.journal.log_epoch, self.journal.tail
        return self.identities[node_id].log_epoch, self.identities[node_id].stored

    def members_of(self, node_id: int) -> frozenset[int]:
        """Return the members in a peer's log as of its Hello, or those in this node's log if the Hello lists none."""
        identity = self.identities.get(node_id)
        if identity is not None and identity.log and identity.names_members:
            return frozenset(identity.log.members)
        return frozenset(member.node_id for member in self.journal.table.members)

    def is_given_up(self, peer: int) -> bool:
        """Return whether the log of a linked node marks the peer's disk as lost."""
        identity = self.identities.get(peer)
        disk_ids = {identity.disk_id, *identity.was.split()} if identity else set()
        return any(its.log and disk_ids.intersection(its.log.given_up) for its in self.context.links.values())

    @property
    def _peers(self) -> set[int]:
        awaited = (peer for peer, until_s in self.awaited_until_s.items() if self.context.now_s < until_s)
        return {*self.context.links, *awaited}

    def _ahead(self, peers: Iterable[int]) -> list[int]:
        own = self.log_of(self.context.me)
        newer = (peer for peer in sorted(peers) if peer in self.identities and self.log_of(peer) > own)
        return [peer for peer in newer if peer not in self.lost and not self.is_given_up(peer)]

    def owner(self, among: Iterable[int] | None = None) -> int:
        """Return the node with the newest log: this node, or one of ``among``, which defaults to the linked peers."""
        peers = self.context.links if among is None else among
        return max(self._ahead(peers), key=self.log_of, default=self.context.me)

    @property
    def members(self) -> frozenset[int]:
        """The members in the newest log of this node and its linked peers."""
        return self.members_of(self.owner())

    def has_left(self, peer: int) -> bool:
        """Return whether a newer log has removed one of this node's members, or has given up its disk."""
        return (self.journal.table.get(peer) is not None and peer not in self.members) or self.is_given_up(peer)

    @property
    def later_nodes(self) -> list[int]:
        """The nodes that this node's log does not list, but that have a newer log or are members in the newest."""
        nodes = {*self._ahead(self._peers), *self.members, *(log.node_id for log in self.reports.values())}
        return sorted(nodes.difference(self.context.others, (self.context.me,)))

    def passed_over(self, present: Collection[int], best: tuple[int, int]) -> list[int]:
        """Return the nodes other than ``present`` that forbid a bootstrap from the log ``best``."""
        newer = {peer for peer in self._ahead(self._peers) if self.log_of(peer) > best}
        reported = (log.node_id for log in self.reports.values() if (log.log_epoch, log.stored) > best)
        newer.update(node_id for node_id in reported if not self.is_given_up(node_id))
        return sorted(newer.difference(present, self.lost, self.silent))

    @property
    def report(self) -> NewerLog | None:
        """The peers' newest log, if its owner joined after this node's log ends. A candidate may not know of it."""
        owner = self.owner(peer for peer in self._peers if peer in self.members_of(peer))
        is_known = owner == self.context.me or self.journal.table[owner].has_joined
        return None if is_known else NewerLog(owner, *self.log_of(owner))

    def on_reply(self, peer: int, report: NewerLog | None, is_supporting: bool) -> None:
        """Record a peer's response to this node's pre-vote."""
        self.reports.pop(peer, None)
        if report is not None:
            self.reports[peer] = report
        if is_supporting:
            self.silent.discard(peer)

    def on_timeout(self, present: Collection[int]) -> None:
        """Stop waiting for the removed nodes that have not supported this node's pre-vote or claim in time."""
        self.silent.update(set(self._ahead(self.context.links)).difference(present, self.members))

    def on_link_lost(self, peer: int) -> None:
        """Forget a peer's report, but keep waiting for it if it is a later member with a newer log."""
        self.reports.pop(peer, None)
        self.silent.discard(peer)
        self.awaited_until_s.pop(peer, None)
        if self._ahead([peer]) and peer in self.members_of(peer) and not self.journal.table[peer].has_joined:
            self.awaited_until_s[peer] = inf

    def on_refused(self, peer: int) -> None:
        """Wait only briefly for a later member whose process has exited, as if it had been down from the start."""
        if peer in self.awaited_until_s:
            self.awaited_until_s[peer] = min(self.awaited_until_s[peer], self.context.now_s + ALONE_S)
