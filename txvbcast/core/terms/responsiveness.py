"""Tell a member that is only being copied from one whose pause has begun.

A platform reports a migration for minutes, but not the moment at which it stops the guest. Only the master can see
that. Safety does not depend on this module.
"""

from collections.abc import Mapping

import attrs

from txvbcast.core.node_states.liveness import Liveness
from txvbcast.core.node_states.standing import Peer
from txvbcast.core.terms.pace import TermProgress


@attrs.define(eq=False)
class Responsiveness:
    """The master's observations of the members that have announced a copy.

    :ivar responded_s: the time of each member's last message while its link and its disk were working.
    :ivar stored: the seq that each member had stored at the previous tick.
    """

    responded_s: dict[int, float] = attrs.field(factory=dict)
    stored: dict[int, int] = attrs.field(factory=dict)

    def on_tick(self, term: TermProgress, liveness: Liveness, peers: Mapping[int, Peer]) -> None:
        """Record which members have responded. A disk works if it has stored the whole log, or more than before."""
        responded_s, stored = self.responded_s, self.stored
        self.responded_s, self.stored = {}, {}
        for node_id, peer in peers.items():
            if not peer.core.is_copying:
                continue
            seq = self.stored[node_id] = term.stored.get(node_id, -1)
            is_linked = node_id == term.context.me or node_id in liveness.working
            works = is_linked and (seq >= term.journal.tail or seq > stored.get(node_id, seq))
            heard_s = liveness.heard_s.get(node_id, term.context.now_s)
            self.responded_s[node_id] = heard_s if works else responded_s.get(node_id, heard_s)

    def stalled_s(self, liveness: Liveness, node_id: int, now_s: float) -> float:
        """Return the time since a member that has announced a copy last responded with a working link and disk."""
        return now_s - self.responded_s.get(node_id, liveness.heard_s.get(node_id, now_s))
