"""What an operator asks of a node: another master, or a stop."""

from __future__ import annotations

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import MoveAnswered, StopAllowed
from txvbcast.core.election import Election
from txvbcast.core.inputs import MasterMoveRequested, ReplaceRequested
from txvbcast.wire.messages import HandoverWhy, MoveMaster, MoveRefused

#: A move of mastership is given up after this many heartbeat timeouts.
MOVE_AFTER_TIMEOUTS = 3
#: After a disk was given up for lost a master is waited for so long; the operator's word stays in force.
REPLACE_AFTER_TIMEOUTS = 6


@attrs.define(eq=False)
class OperatorRequests:
    """Moves of mastership under way, and the stop of this node.

    :ivar moves: per ticket the wanted master, and until when it is waited for.
    :ivar replaces: per ticket until when a master is waited for.
    """

    context: ReplicaContext
    submissions: Coordinator
    election: Election
    moves: dict[int, tuple[int, float]] = attrs.field(factory=dict)
    replaces: dict[int, float] = attrs.field(factory=dict)
    stopping: bool = False

    # --- another master -------------------------------------------------------------

    def on_move_requested(self, event: MasterMoveRequested, master: int) -> None:
        """Pass the request on to the master, unless it is fulfilled already."""
        if master == event.to:
            self.context.out.append(MoveAnswered(event.ticket))
            return
        if not master:
            self.context.out.append(MoveAnswered(event.ticket, "this node knows of no master", no_quorum=True))
            return
        until_s = self.context.now_s + MOVE_AFTER_TIMEOUTS * self.context.config.heartbeat.timeout_s
        self.moves[event.ticket] = (event.to, until_s)
        self.context.send(master, MoveMaster(event.to))

    def on_move_master(self, peer: int, message: MoveMaster) -> None:
        """Somebody's operator wants mastership elsewhere."""
        refused = self._why_not(message.to)
        if refused:
            self.context.send(peer, MoveRefused(message.to, refused))
        else:
            self.election.plan_handover(message.to, HandoverWhy.OPERATOR)

    def _why_not(self, to: int) -> str:
        term = self.election.mastership.term
        if term is None or not term.opened:
            self.context.reach(CoverageProbe.MOVE_ASKED_OF_NO_MASTER)
            return "the node that was asked is not master"
        if term.paused:
            self.context.reach(CoverageProbe.MOVE_MEETS_BUSY_MASTER)
            return f"the master is busy: {term.paused}"
        if to == self.context.me:
            return "it is master already"
        if not self.election.can_take_over(to):
            self.context.reach(CoverageProbe.MOVE_TO_UNFIT_MEMBER)
            peer = self.election.peers.get(to)
            standing = peer.core.standing.value if peer is not None else "unknown"
            return f"node {to} cannot be master now: it is {standing}, or not linked to the master"
        return ""

    def on_move_refused(self, peer: int, message: MoveRefused) -> None:
        """The master says why not."""
        self._answer(message.to, message.reason)

    def on_master(self, master: int) -> None:
        """Another master is known: somebody may have wished for it."""
        self._answer(master, "")
        self.election.disks.lost.clear()
        for ticket in self.replaces:
            self.context.out.append(MoveAnswered(ticket))
        self.replaces.clear()

    def _answer(self, to: int, refused: str) -> None:
        for ticket, (wanted, _) in tuple(self.moves.items()):
            if wanted == to:
                del self.moves[ticket]
                self.context.out.append(MoveAnswered(ticket, refused))

    # --- a disk that is lost for good --------------------------------------------------

    def on_replace_requested(self, event: ReplaceRequested) -> None:
        """The members that are there go on without what only that disk knew, if they have waited for it."""
        refused = self._why_not_replace(event.member)
        if refused:
            self.context.out.append(MoveAnswered(event.ticket, refused))
            return
        self.context.reach(CoverageProbe.DISK_GIVEN_UP)
        self.election.mastership.machine.stand_down("an operator gives up a disk that it waits for")
        self.context.set_wall_clock(event.unix_s)
        self.election.disks.lost.add(event.member)
        until_s = self.context.now_s + REPLACE_AFTER_TIMEOUTS * self.context.config.heartbeat.timeout_s
        self.replaces[event.ticket] = until_s
        reason = f"an operator has given up the disk of node {event.member}, and what only it knew"
        self.context.notify("node_disk", event.member, reason, {})

    def _why_not_replace(self, member: int) -> str:
        term = self.election.mastership.term
        if self.election.hears_master() and (term is None or term.opened):
            return f"the cluster has a master, which takes in any disk that node {member} starts with: just start it"
        if member == self.context.me:
            return "this is its own disk: ask another node, one that has the cluster's log"
        if not self.election.journal.tail:
            return "this node's own disk is new: ask a node that has the cluster's log"
        return ""

    # --- a stop -----------------------------------------------------------------------

    def on_stop_requested(self) -> None:
        """Take nothing more, and hand mastership over if there is somebody to take it."""
        self.stopping = True
        self.submissions.refuse_all("this node is stopping")
        term, successor = self.election.mastership.term, self.election.successor()
        if term is not None and term.opened and not term.paused and successor:
            self.context.reach(CoverageProbe.HANDED_OVER_FOR_STOP)
            self.election.plan_handover(successor, HandoverWhy.STOPPING)
        self._go_on_stopping()

    def _go_on_stopping(self) -> None:
        """Stop once mastership is in other hands, or nobody takes it, and own flights have their answers."""
        handing_over = self.election.plan is not None or self.election.mastership.core.role == "handing_over"
        unanswered = self.submissions.in_progress or self.submissions.forwarding.in_progress
        if self.stopping and not handing_over and not unanswered:
            self.context.out.append(StopAllowed())

    def on_tick(self) -> None:
        """Give up on moves that take too long; stop when nothing keeps this node."""
        for ticket, (to, until_s) in tuple(self.moves.items()):
            if until_s <= self.context.now_s:
                self.context.reach(CoverageProbe.MOVE_NOT_DONE_IN_TIME)
                del self.moves[ticket]
                self.context.out.append(MoveAnswered(ticket, f"node {to} did not become master in time"))
        for ticket, until_s in tuple(self.replaces.items()):
            if until_s <= self.context.now_s:
                del self.replaces[ticket]
                self.context.out.append(MoveAnswered(ticket))
        self._go_on_stopping()
