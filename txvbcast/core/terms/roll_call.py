"""Check that particular members respond over their links, before the master makes the cluster depend on them."""

from collections.abc import Iterable

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.wire.messages import QuorumCheck, QuorumCheckReply


@attrs.define(eq=False)
class RollCall:
    """A QUORUM_CHECK, and the members that have responded to it.

    Nodes respond to that message over the link, and without waiting for their disk.

    :ivar until_s: when the master stops waiting for responses.
    """

    request: QuorumCheck
    until_s: float
    present: set[int]

    def on_reply(self, peer: int, reply: QuorumCheckReply) -> bool:
        """Count a response, and return whether it belongs to this roll call."""
        if (reply.epoch, reply.nonce) != (self.request.epoch, self.request.nonce):
            return False
        self.present.add(peer)
        return True

    def on_link(self, context: ReplicaContext, peer: int) -> None:
        """Repeat the request, which may have been lost with the previous link to ``peer``."""
        if peer not in self.present:
            context.send(peer, self.request)

    def missing(self, members: Iterable[int]) -> list[int]:
        """Return those of ``members`` that have not responded."""
        return [member for member in members if member not in self.present]
