"""When to claim, whom to grant, and planned handovers: what drives :mod:`~txvbcast.core.mastership`."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

import attrs
from msgspec import UNSET

from txvbcast.core import epochs
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.effects import Send
from txvbcast.core.follower import Follower
from txvbcast.core.journal import Journal
from txvbcast.core.liveness import Liveness
from txvbcast.core.mastership import Mastership
from txvbcast.core.membership_table import claim_rank, is_quorum
from txvbcast.core.signals import TermContinues
from txvbcast.core.standing import OwnStanding, Peer
from txvbcast.wire.messages import (
    Claim,
    ClaimWhy,
    FetchRefused,
    Handoff,
    HandoverWhy,
    Probe,
    ProbeReply,
    Refuse,
    Role,
    Standing,
)

#: So long a node waits before it begins a cluster of its own: members dial each other once a second at least.
ALONE_S = 1.5
#: Mastership is offered to a member that does not take it ever more rarely, at last with such pauses.
HANDBACK_PAUSE_S_MAX = 600.0


@attrs.define(eq=False)
class HandoverPlan:
    """A handover that waits until the successor holds the whole log."""

    to: int
    why: HandoverWhy
    until_s: float


@attrs.define(eq=False)
class Election:
    """Claims, grants and handovers of one node.

    :ivar master_heard_s: when the master followed last spoke as one.
    :ivar refused_s: when it was last known that nobody listens at the master's address.
    :ivar told: by peer, why there can be no master, by its log.
    :ivar pauses_s: by peer to which mastership was handed back and which was not heard as master since, how much longer
        than usual the next attempt waits: each one costs the cluster up to a heartbeat timeout.
    """

    context: ReplicaContext
    journal: Journal
    liveness: Liveness
    peers: Mapping[int, Peer]
    own: OwnStanding
    disks: DiskRegistry
    following: Follower
    mastership: Mastership
    master_heard_s: float = -inf
    refused_s: float = -inf
    plan: HandoverPlan | None = None
    all_back_since_s: float | None = None
    told: dict[int, str] = attrs.field(factory=dict)
    pauses_s: dict[int, float] = attrs.field(factory=dict)
    _asked: dict[int, int] = attrs.field(factory=dict)

    # --- is there a master? --------------------------------------------------------

    def hears_master(self) -> bool:
        """Whether this node has reason to believe in a living master that stays."""
        if self.mastership.term is not None:
            return True
        epoch, master = self.following.epoch, self.following.master
        if epoch == 0 or epoch < self.journal.promised or master == self.context.me or self._is_leaving(master):
            return False  # of nobody, of a deposed one, of this node's own lost term, of a departed one
        return self.context.now_s - self.master_heard_s <= self.liveness.timeout_of(master)

    def on_master_heard(self) -> None:
        """A word that only a master says; others' frames prove life, but not mastership."""
        self.master_heard_s = self.context.now_s
        self.pauses_s.pop(self.following.master, None)

    def on_master_gone(self, node_id: int) -> None:
        """A node shows that it is not master: whoever follows it need not wait for its silence."""
        if node_id == self.following.master:
            self.context.reach(CoverageProbe.MASTER_SHOWS_IT_IS_NONE)
            self.master_heard_s = -inf
            asked, self._asked = self._asked, {}
            for peer, nonce in asked.items():  # who has asked heard that there is a master
                self._answer_probe(peer, nonce)

    def on_refused(self, peer: int) -> None:
        """Nobody listens at the address of a member: if it was the master, the others are asked who has lost it, too.

        The first in turn asks at once, and need not contend with those behind it.
        A firewall may have said so: then the others hear it, and nothing comes of that.
        """
        if peer == self.following.master and self.mastership.core.role == "follower":
            self.context.reach(CoverageProbe.MASTER_REFUSES_CONNECTIONS)
            self.on_master_gone(peer)
            self.refused_s = self.context.now_s
            if self.journal.promised <= self.following.epoch:
                self.mastership.core.quiet_since_s = -inf  # no other claim is to be waited for
            self._maybe_suspect()

    @property
    def hindrance(self) -> str:
        """Why there can be no master now, as far as is known here; empty if there may be one."""
        if self.hears_master():
            term = self.mastership.term
            return term.waits if term is not None and not term.opened else ""
        own = self.disks.hindrance(self.context.links)
        if self.journal.tail or not self.told:
            return own
        return next(iter(self.told.values()))  # a node without a log knows nothing of disks

    def _is_leaving(self, node_id: int) -> bool:
        peer = self.peers[node_id].core
        return peer.standing is Standing.INACTIVE

    def on_tick(self) -> None:
        """Look at timeouts, claims and plans."""
        core = self.mastership.core
        if core.role == "follower":
            self._maybe_suspect()
        elif core.probing is not None:
            if self.context.now_s >= core.probing.until_s:
                self.mastership.machine.found()
            else:
                self.context.send_others(Probe(self.journal.promised, core.probing.nonce))
        elif core.candidacy is not None and self.context.now_s >= core.candidacy.until_s:
            self.context.reach(CoverageProbe.CLAIM_NOT_GRANTED_IN_TIME)
            self.mastership.give_up("no quorum has granted the claim in time")
        elif self.mastership.term is not None:
            self._on_term_tick()

    def _maybe_suspect(self) -> None:
        me, table, now_s = self.context.me, self.journal.table, self.context.now_s
        if self.own.state in ("leaving", "inactive") or self.hears_master() or not self.disks.may_lead:
            return
        if self._may_have_been_one_of_several:
            return
        master = self.following.master if self.following.master != me else 0
        core = self.mastership.core
        stagger_s = self.context.config.heartbeat.interval_s * claim_rank(table, me, without=master)
        is_behind = (self.journal.log_epoch, self.journal.stored) < core.lost_by
        is_stranger = self.journal.tail > 0 and not self.disks.speaks(me) and not self.disks.lost
        if is_behind or is_stranger:
            # By a newer log it could not be master, or not by its own: each of its claims would put the others' off.
            stagger_s += 2 * self.liveness.timeout_s
        if master and self._is_leaving(master) and self.following.epoch >= self.journal.promised:
            # Its HANDOFF may still be on its way: wait for another heartbeat.
            quiet_s = now_s - max(self.peers[master].core.since_s, core.quiet_since_s)
            if quiet_s > stagger_s + self.context.config.heartbeat.interval_s:
                self.context.reach(CoverageProbe.PROBED_FOR_MASTERS_INACTIVE)
                self._suspect(f"node {master}, the master, has announced its absence")
            return
        is_silent = now_s - max(self.master_heard_s, core.quiet_since_s) > self.liveness.timeout_of(master) + stagger_s
        if is_silent and now_s - self.refused_s >= stagger_s:
            self._suspect(self._why_suspect())

    @property
    def _may_have_been_one_of_several(self) -> bool:
        """Whether this node, alone by its configuration and with an empty disk, might hear at once that it is not.

        The cluster may have grown since that was written, and the disk may be lost: then the others dial this node.
        """
        is_alone = not self.journal.tail and not self.context.others
        return is_alone and self.context.now_s - self.context.started_s < ALONE_S

    def _suspect(self, reason: str) -> None:
        """Ask the others first: what this node believes may be old, and a claim deposes whoever is master."""
        self.mastership.machine.suspect(reason)
        self._check_probe()

    def _why_suspect(self) -> str:
        if self.following.epoch == 0:
            return "no master was ever heard"
        if self.following.master == self.context.me:
            self.context.reach(CoverageProbe.NO_MASTER_AFTER_OWN_TERM)
            return "this node is no longer master and hears of no other one"
        return f"node {self.following.master} is silent"

    # --- others' claims ------------------------------------------------------------

    def on_probe(self, peer: int, probe: Probe) -> None:
        """A node asks whether this one has lost the master too."""
        self.saw(probe.epoch)
        self.on_master_gone(peer)  # a master does not probe
        self._answer_probe(peer, probe.nonce)

    def _answer_probe(self, peer: int, nonce: int) -> None:
        lost = not self.hears_master() and not self._takes_over
        if not lost:
            self._asked[peer] = nonce
        hindrance = self.disks.hindrance(self.context.links) if lost and self.journal.tail else ""
        self.context.send(peer, ProbeReply(self.journal.promised, nonce, lost, hindrance or UNSET))

    @property
    def _takes_over(self) -> bool:
        """Whether the master has named this node its successor, of which the others may not have heard yet."""
        candidacy = self.mastership.core.candidacy
        return candidacy is not None and candidacy.why is ClaimWhy.HANDOVER

    def on_probe_reply(self, peer: int, reply: ProbeReply) -> None:
        """A node has, or has not, lost the master."""
        self.saw(reply.epoch)
        self.told.pop(peer, None)
        if reply.hindrance:
            self.told[peer] = f"node {peer} says: {reply.hindrance}"
        probing = self.mastership.core.probing
        if probing is not None and probing.nonce == reply.nonce and reply.lost:
            probing.lost.add(peer)
            self._check_probe()

    def _check_probe(self) -> None:
        probing = self.mastership.core.probing
        if probing is not None and (not self.disks.hindrance(probing.lost) or self._knows_better(probing.lost)):
            self.mastership.machine.claim(ClaimWhy.SILENCE, self.following.epoch, None)

    def _knows_better(self, lost: set[int]) -> bool:
        """Whether all who are there have lost the master, and by the newer log of one of them there can be another."""
        if not lost.issuperset(self.context.links) or not self.disks.speaks(self.context.me):
            return False  # a disk that no log names could not win, and would put off whoever can
        return any(peer not in self.told and self.disks.is_ahead(peer) for peer in lost)

    def on_claim(self, peer: int, claim: Claim) -> None:
        """A candidate asks for a promise."""
        journal = self.journal
        self.saw(claim.epoch)
        if peer != epochs.master_of(claim.epoch):
            return
        if claim.epoch < journal.promised or journal.log_epoch >= claim.epoch:
            self.context.reach(CoverageProbe.CLAIM_BELOW_PROMISE)
            self.context.send(peer, Refuse(claim.epoch, journal.promised, "a higher epoch is promised"))
            return
        claimant = (claim.epoch, self.disks.start_of(peer))
        if claim.epoch == journal.promised and self.mastership.core.granted not in (None, claimant):
            self.context.reach(CoverageProbe.CLAIMED_AGAIN_FROM_ANOTHER_START)
            self.context.send(peer, Refuse(claim.epoch, journal.promised, "it is promised to an earlier life of yours"))
            return
        handover = claim.why is ClaimWhy.HANDOVER and claim.of_epoch >= self.following.epoch
        if claim.epoch > journal.promised:
            if self.hears_master() and not handover:
                self.context.reach(CoverageProbe.CLAIM_REFUSED_FOR_LIVE_MASTER)
                reason = f"the master, node {self.following.master or self.context.me}, is heard"
                self.context.send(peer, Refuse(claim.epoch, journal.promised, reason))
                return
            if handover:
                self.context.reach(CoverageProbe.GRANTED_FOR_HANDOVER)
            elif self._is_leaving(self.following.master or peer):
                self.context.reach(CoverageProbe.GRANTED_FOR_MASTERS_INACTIVE)
            if self.mastership.term is not None:
                self.context.reach(CoverageProbe.MASTER_GRANTS_CLAIM)
            if self.mastership.core.role == "claiming":
                self.context.reach(CoverageProbe.CLAIM_LOST_TO_HIGHER)
            journal.promise(claim.epoch)
            self.mastership.machine.stand_down(f"node {peer} claims epoch {epochs.text(claim.epoch)}")
            self.mastership.core.quiet_since_s = self.context.now_s
        else:
            self.context.reach(CoverageProbe.GRANT_REPEATED)
        self.mastership.core.granted = claimant
        journal.when_durable((Send(peer, self.mastership.core.own_grant(claim.epoch)),))

    def on_refuse(self, refuse: Refuse) -> None:
        """Somebody has promised more than this node's term or claim is worth."""
        self.saw(refuse.promised)
        core = self.mastership.core
        epoch = core.term.epoch if core.term else core.candidacy.epoch if core.candidacy else 0
        if refuse.epoch == epoch and refuse.promised > epoch:
            self.context.reach(CoverageProbe.TERM_BELOW_PROMISE if core.term else CoverageProbe.OWN_CLAIM_BELOW_PROMISE)
            self.mastership.machine.stand_down(f"epoch {epochs.text(refuse.promised)} is promised: {refuse.reason}")

    def on_fetch_refused(self, refused: FetchRefused) -> None:
        """A granter has moved on while this candidate fetched its log: claim anew."""
        candidacy = self.mastership.core.candidacy
        if candidacy is None or candidacy.transfer is None:
            return
        if (candidacy.transfer.epoch, candidacy.transfer.log_epoch) != (refused.epoch, refused.log_epoch):
            return
        if refused.corrupt:  # an immediate new claim would meet the same answer
            self.mastership.give_up(refused.reason)
        else:
            self.context.reach(CoverageProbe.GRANTER_MOVED_ON)
            self.mastership.machine.claim(candidacy.why, candidacy.of_epoch, None)

    def on_handoff(self, peer: int, handoff: Handoff) -> None:
        """The leaving master names this node its successor."""
        self.saw(handoff.epoch)
        if epochs.master_of(handoff.epoch) != self.context.me or epochs.master_of(handoff.grant.log_epoch) != peer:
            return
        if handoff.epoch == self.journal.promised:
            self.context.reach(CoverageProbe.HANDOFF_MEETS_OWN_CLAIM)
            self.mastership.on_grant(peer, handoff.grant)  # this node claims the same epoch already
        elif handoff.epoch > self.journal.promised:
            if self.mastership.term is not None:
                self.mastership.machine.stand_down(f"node {peer}, master since, hands over")
            self.mastership.machine.claim(ClaimWhy.HANDOVER, handoff.grant.log_epoch, handoff)
        else:
            self.context.reach(CoverageProbe.HANDOFF_BELOW_PROMISE)

    def saw(self, epoch: int) -> None:
        """An epoch was heard of: an own claim must be higher."""
        core = self.mastership.core
        core.highest_seen = max(core.highest_seen, epoch)

    # --- planned handovers ---------------------------------------------------------

    def successor(self) -> int:
        """Who takes over when this node leaves: the normal voter with the lowest id; 0 for nobody."""
        return min(filter(self.can_take_over, self.context.others), default=0)

    def can_take_over(self, node_id: int) -> bool:
        """Whether mastership may be given to that node now."""
        member = self.journal.table.get(node_id)
        return (
            member is not None
            and member.voter
            and member.role is not Role.WITNESS
            and member.standing is Standing.NORMAL
            and node_id in self.context.links
            and self.disks.speaks(node_id)
            and self.peers[node_id].core.standing is Standing.NORMAL
        )

    def plan_handover(self, to: int, why: HandoverWhy) -> None:
        """Stop ordering, wait until ``to`` holds the whole log, then hand over to it."""
        term = self.mastership.term
        assert term is not None
        self.plan = HandoverPlan(to, why, self.context.now_s + self.context.config.heartbeat.timeout_s)
        term.paused = f"handing over to node {to}"
        self.go_on()

    def cancel_plan(self, reason: str) -> None:
        """Go on as master."""
        term = self.mastership.term
        if self.plan is not None and term is not None and self.mastership.core.role != "handing_over":
            self.context.notify("mastership", self.context.me, f"no handover to node {self.plan.to}: {reason}", {})
            term.paused = ""
            self.context.signal(TermContinues())
        elif self.mastership.core.role == "handing_over":
            self.context.reach(CoverageProbe.HANDOVER_CANCELLED_TOO_LATE)
        self.plan = None

    def go_on(self) -> None:
        """Hand over as soon as the successor (and the own disk) has the whole log."""
        term, plan = self.mastership.term, self.plan
        if term is None or plan is None or self.mastership.core.role not in ("starting", "master"):
            return
        held = min(term.stored.get(plan.to, -1), self.journal.stored)
        if held >= self.journal.tail:
            self.mastership.machine.hand_over(plan.to, plan.why)
            return
        if self.context.now_s < plan.until_s and self.can_take_over(plan.to):
            return
        if plan.why is HandoverWhy.ABSENCE and plan.to in self.context.links:
            self.context.reach(CoverageProbe.HANDED_OVER_WITHOUT_WHOLE_LOG)
            self.mastership.machine.hand_over(plan.to, plan.why)  # it will fetch the rest, if it can
        else:
            self.context.reach(CoverageProbe.SUCCESSOR_LACKS_LOG_IN_TIME)
            self.cancel_plan("it does not hold the whole log in time")

    def _on_term_tick(self) -> None:
        term = self.mastership.term
        assert term is not None
        if self.mastership.core.role == "handing_over":
            return
        heard = {self.context.me} | {
            peer
            for peer in self.context.others
            if not self.liveness.is_silent(peer, self.context.now_s) and self.disks.speaks(peer)
        }
        if not is_quorum(self.journal.table.voters, heard):
            self.context.reach(CoverageProbe.MASTER_HEARS_NO_QUORUM)
            self.mastership.machine.stand_down("it has not heard a quorum for a heartbeat timeout")
            return
        for peer in term.missing_founders & self.context.links.keys():
            if not self.disks.speaks(peer):
                self.mastership.machine.stand_down(
                    f"node {peer} has another disk than the one that was to store the log"
                )
                return
        self.go_on()
        self._maybe_hand_back()

    def _maybe_hand_back(self) -> None:
        term = self.mastership.term
        lower = self._returned_lower()
        if term is None or not term.opened or term.paused or self.plan is not None or not lower:
            if self.all_back_since_s is not None:
                self.context.reach(CoverageProbe.HANDBACK_CALLED_OFF)
            self.all_back_since_s = None
            return
        if self.all_back_since_s is None:
            self.all_back_since_s = self.context.now_s
        pause_s = self.pauses_s.get(lower, 0.0)
        if self.context.now_s - self.all_back_since_s >= self.context.config.master.handback_delay_s + pause_s:
            self.all_back_since_s = None
            self.pauses_s[lower] = min(2 * pause_s + self.liveness.timeout_s, HANDBACK_PAUSE_S_MAX)
            self.plan_handover(lower, HandoverWhy.HANDBACK)

    def _returned_lower(self) -> int:
        """The lowest normal voter, if mastership is to be handed back to it now; 0 if not."""
        term, table = self.mastership.term, self.journal.table
        if term is None or term.sticky or not self.context.config.master.handback:
            return 0
        if self.own.state != "normal" or table.ids_of(Standing.INACTIVE, Standing.CATCHING_UP):
            if 0 < self.successor() < self.context.me:
                self.context.reach(CoverageProbe.HANDBACK_WAITS_FOR_ABSENT)
            return 0  # while anybody is away or catching up mastership does not change hands for comfort
        if any(peer.core.standing in (Standing.INACTIVE, Standing.CATCHING_UP) for peer in self.peers.values()):
            self.context.reach(CoverageProbe.HANDBACK_WAITS_FOR_ANNOUNCED)
            return 0
        lowest = self.successor()
        return lowest if 0 < lowest < self.context.me else 0
