"""The note with which ``vbcast init`` and ``vbcast join`` tell a new pair its choices."""

from typing import Final

from txvbcast.config import Config

_NOTE: Final = """\
This cluster has two nodes, so writes wait while either is paused or restarted. To avoid that, do one of these:
  - Add a third node. A witness (--witness) is enough, and also lets the cluster survive a failure.
  - Set 'quorum: {planned_floor: 1}' on both nodes. One then commits alone during an announced absence of the other,
    so losing or rolling back its disk can lose acknowledged writes."""


def pair_note(config: Config, role: str) -> str:
    """Return the note if a new node with this role completes a pair that needs both votes, or an empty string."""
    protocol = config.protocol
    return _NOTE if len(protocol.members) == 2 and role == "member" and not protocol.quorum.absences_take_votes else ""
