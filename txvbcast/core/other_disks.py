"""Determine how far the cluster gets without this node's disk. Safety does not depend on this module."""

from typing import NamedTuple

from txvbcast.core.base.membership_table import majority_watermark
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import Standing


class OtherDisks(NamedTuple):
    """The progress of the voters that would commit during this node's absence.

    :ivar ordered: the last seq of the master's log.
    :ivar stored: the seq up to which they have stored it, where that is beyond what this node has stored.
    """

    ordered: int
    stored: int


def other_disks(replica: Replica) -> OtherDisks | None:
    """Return the other voters' progress, or None if this node has no contact with a master.

    The commit watermark shows it, unless the quorum needs this node until its absence takes a vote.
    """
    term, table, me = replica.term, replica.journal.table, replica.context.me
    step = replica.monitor.leave_step(me)
    takes_vote = step.voter != table[step.node_id].voter
    if term is not None:
        staying = [term.stored.get(k, 0) for k in table.voters_of(Standing.NORMAL) if takes_vote and k != me]
        # A voter whose fetch waits for this node's disk would get the entries from another master.
        stored = {k: seq for k, seq in term.stored.items() if k != me}
        stored |= dict.fromkeys(
            filter(replica.server.is_reading_for, replica.context.links), max(stored.values(), default=0)
        )
        reachable = majority_watermark(table.voters, stored)
        return OtherDisks(replica.journal.tail, max(replica.journal.committed, reachable, min(staying, default=0)))
    if not replica.election.has_live_master():
        return None
    follower = replica.follower
    return OtherDisks(follower.ordered, max(follower.committed, replica.heartbeats.master_stored if takes_vote else 0))
