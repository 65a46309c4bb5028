"""Who is master in this node's eyes, who is told when that changes, and since when nobody is."""

from __future__ import annotations

import attrs

from txvbcast.core import epochs
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.election import Election
from txvbcast.core.follower import Follower
from txvbcast.core.journal import Journal
from txvbcast.core.mastership import Mastership
from txvbcast.core.operator_requests import OperatorRequests
from txvbcast.core.reads import Reads
from txvbcast.wire.messages import Refuse

#: A node without a master for this many heartbeat timeouts refuses transactions at the door.
QUORUM_LOST_AFTER_TIMEOUTS = 3
#: The same for one that has had none since it was started: the others may be about to start, too.
STARTING_TIMEOUTS = 25


@attrs.define(eq=False)
class MasterWatch:
    """What a node makes of the masters that it hears, itself included.

    :ivar told: who orders and in which epoch, as the other parts were told last; (0, 0): nobody does.
    :ivar told_master: the master of whom people were told last, 0 for none.
    :ivar masterless_since_s: since when nobody orders; None while somebody does.
    """

    context: ReplicaContext
    journal: Journal
    following: Follower
    mastership: Mastership
    election: Election
    submissions: Coordinator
    reads: Reads
    operator_requests: OperatorRequests
    told: tuple[int, int] = (0, 0)
    told_master: int = 0
    masterless_since_s: float | None = 0.0

    @property
    def master(self) -> int:
        """The node id of the master whose log this node has adopted; 0 when none is known."""
        core = self.mastership.core
        if core.term is not None:
            return self.context.me if core.role in ("starting", "master") else 0
        if not self.following.adopted or not self.election.hears_master():
            return 0
        return self.following.master

    def look(self) -> bool:
        """Tell the other parts if another node orders than they know, or nobody does; whether that is so."""
        term = self.mastership.core.term
        master = self.master if term is None or not term.paused else 0
        now = (master, self.journal.log_epoch) if master else (0, 0)
        if now == self.told:
            return False
        # The same node in its next term is another master: what it was told in the last one is forgotten.
        self.told = now
        self._tell(*now)
        return True

    def _tell(self, master: int, epoch: int) -> None:
        self.submissions.on_master(master)
        self.reads.on_master(master)
        if not master:
            self.masterless_since_s = self.context.now_s
            return
        self.masterless_since_s = None
        if self.submissions.refusing and not self.operator_requests.stopping:
            self.context.reach(CoverageProbe.QUORUM_REGAINED)
            self.submissions.refusing = ""
            self.context.notify("quorum_regained", 0, f"node {master} is master", {})
        if master != self.told_master:
            facts = {"master": master, "before": self.told_master or None, "epoch": epoch}
            self.told_master = master
            self.context.notify("master_changed", master, f"epoch {epochs.text(epoch)}", facts)
        self.operator_requests.on_master(master)

    @property
    def _patience(self) -> int:
        return QUORUM_LOST_AFTER_TIMEOUTS if self.told_master else STARTING_TIMEOUTS

    def on_tick(self) -> None:
        """Refuse transactions once there has been no master for too long."""
        since_s = self.masterless_since_s
        if since_s is None or self.submissions.refusing:
            return
        if self.election.hears_master():  # whose log this node does not have yet
            self.masterless_since_s = self.context.now_s
        elif self.context.now_s - since_s > self._patience * self.context.config.heartbeat.timeout_s:
            reason = "no majority of the voters has a master"
            self.submissions.refuse_all(reason)
            self.context.notify("quorum_lost", 0, reason, {})

    def is_master(self, peer: int, epoch: int) -> bool:
        """Whether a peer may speak as master of ``epoch``; a deposed one is told so."""
        if peer != epochs.master_of(epoch):
            return False
        self.election.saw(epoch)
        if epoch < self.journal.promised:
            self.context.send(peer, Refuse(epoch, self.journal.promised, "a higher epoch is promised"))
            return False
        self.following.follow(epoch)
        self.election.on_master_heard()
        if self.mastership.core.role != "follower":
            if self.mastership.core.term is not None:
                self.context.reach(CoverageProbe.MASTER_HEARS_HIGHER_MASTER)
            self.mastership.machine.stand_down(f"node {peer} is master of epoch {epochs.text(epoch)}")
        return True
