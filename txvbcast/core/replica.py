"""The one door of the protocol: :meth:`Replica.step`.

Pure: inputs and the time go in, an ordered list of effects comes out.  The replica routes
between the parts; each part keeps to its own subject.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from txvbcast.config import ProtocolConfig
from txvbcast.core import inputs, signals
from txvbcast.core.absence import AbsenceProtocol
from txvbcast.core.catchup import FetchServer
from txvbcast.core.checksums import SnapshotChecksums
from txvbcast.core.compaction import Compaction
from txvbcast.core.context import NEWS, TICK, TURN, ReplicaContext
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.divergence import Divergence
from txvbcast.core.effects import (
    Apply,
    DropDatagrams,
    Effect,
    LeaseMessageReceived,
    LevelReached,
    ResetLinks,
    SetTimer,
    SubmitForwarded,
)
from txvbcast.core.election import Election
from txvbcast.core.follower import Follower
from txvbcast.core.heartbeats import Heartbeats
from txvbcast.core.inputs import Identity, Input, StoredState
from txvbcast.core.journal import Journal, LogDiverged
from txvbcast.core.liveness import TICKS_PER_HEARTBEAT, Liveness
from txvbcast.core.master_term import EVERYBODY, MasterTerm
from txvbcast.core.master_watch import MasterWatch
from txvbcast.core.mastership import Mastership
from txvbcast.core.member_events import MemberEvents
from txvbcast.core.member_monitor import MemberMonitor
from txvbcast.core.membership_table import initial, is_quorum
from txvbcast.core.operator_requests import OperatorRequests
from txvbcast.core.participant import Participant
from txvbcast.core.proxy_announcements import ProxyAnnouncements
from txvbcast.core.reads import QuorumChecks, Reads
from txvbcast.core.reconfiguration import Reconfiguration
from txvbcast.core.standing import OwnStanding, Peers
from txvbcast.core.vm_changes import VmChanges
from txvbcast.core.witness_snapshot import WitnessSnapshots
from txvbcast.errors import LocalProtocolError
from txvbcast.wire import messages
from txvbcast.wire.messages import Flight, FlightId, Standing


class Replica:
    """One node's protocol state.

    :param config: the protocol's part of the configuration.
    :param stored: what the store knew when it was opened.
    """

    def __init__(self, config: ProtocolConfig, stored: StoredState) -> None:
        context = self.context = ReplicaContext(config, stored)
        journal = self.journal = Journal(context, initial(member.id for member in config.members))
        self.liveness = Liveness(config.heartbeat)
        self.peers = Peers(context)
        self.own = OwnStanding.make(context)
        self.disks = DiskRegistry(context, journal)
        self.divergence = Divergence(context, journal, self.disks)
        self.changes = VmChanges(context)
        self.proposals = Participant(context, journal)
        self.submissions = Coordinator(context, journal)
        self.following = Follower(context, journal, self.proposals)
        self.mastership = Mastership.make(context, journal, self.disks)
        self.monitor = MemberMonitor(context, journal, self.liveness, self.peers, self.own, self.disks)
        self.election = Election(
            context, journal, self.liveness, self.peers, self.own, self.disks, self.following, self.mastership
        )
        self.absence = AbsenceProtocol(
            context,
            journal,
            self.peers,
            self.own,
            self.disks,
            self.changes,
            self.submissions,
            self.proposals,
            self.following,
            self.monitor,
            self.election,
            self._reconcile,
        )
        self.server = FetchServer(context, journal)
        self.copies = WitnessSnapshots(context, journal, self.following)
        self.compaction = Compaction(context, journal, self.following, self.mastership, self.server, self.copies)
        self.third_party = ProxyAnnouncements(context, journal, self.peers)
        self.operator_requests = OperatorRequests(context, self.submissions, self.election)
        self.membership = Reconfiguration(context, journal, self.disks, self.election)
        self.checks = QuorumChecks(context, journal)
        self.sums = SnapshotChecksums(context, journal)
        self.reads = Reads(context, journal)
        self.watch = MasterWatch(
            context,
            journal,
            self.following,
            self.mastership,
            self.election,
            self.submissions,
            self.reads,
            self.operator_requests,
        )
        self.heartbeats = Heartbeats(
            context,
            journal,
            self.liveness,
            self.peers,
            self.own,
            self.disks,
            self.mastership,
            self.following,
            self.election,
            self.absence,
            self.watch,
            self.checks,
            self.sums,
            self._count_stored,
            self._go_on_ordering,
        )
        self.members = MemberEvents(
            context,
            journal,
            self.peers,
            self.own,
            self.disks,
            self.changes,
            self.proposals,
            self.submissions,
            self.mastership,
            self.monitor,
            self.absence,
            self.third_party,
            self.heartbeats,
            self._reconcile,
        )
        self.vms: dict[int, tuple[str, ...]] = {}
        self._ticks = 0
        self._on_input = self._input_handlers()
        self._on_message = self._message_handlers()
        self._on_signal = self._signal_handlers()

    def _input_handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            inputs.SnapshotLoaded: self._on_state_loaded,
            inputs.Restored: self._on_restored,
            inputs.Received: self._on_received,
            inputs.PeerUp: self._on_peer_up,
            inputs.PeerDown: self._on_peer_down,
            inputs.PeerDiverged: self._on_peer_diverged,
            inputs.PeerRefused: lambda event: self.election.on_refused(event.peer),
            inputs.TimerFired: self._on_timer,
            inputs.Persisted: self._on_persisted,
            inputs.LogRead: lambda event: self.server.on_read(event.token, event.entries),
            inputs.SnapshotRetained: self._on_state_kept,
            inputs.Checksummed: lambda event: self.sums.checks.on_own(event.state_sum),
            inputs.SnapshotRead: self.server.on_state_read,
            inputs.SnapshotChunkStored: self._on_state_taken,
            inputs.SnapshotCorrupt: lambda event: self.compaction.on_snapshot_corrupt(),
            inputs.SnapshotUnreadable: lambda event: self.server.on_snapshot_unreadable(event.token),
            inputs.CoveredEntriesCorrupt: lambda event: self.compaction.on_entries_corrupt(event.token),
            inputs.Submitted: self.submissions.submit,
            inputs.Prepared: lambda event: self.proposals.on_prepared(event.flight, event.refused),
            inputs.ReadRequested: self.reads.on_request,
            inputs.ChangeBegan: self.absence.on_change_began,
            inputs.ChangeUpdated: self.absence.on_change_updated,
            inputs.ChangeEnded: self._on_change_ended,
            inputs.MemberAbsent: lambda event: self.third_party.begin(event, self.changes.next_id()),
            inputs.PauseSeen: lambda event: self._on_woke(event.pause_s, event.evidence, event.loaded),
            inputs.DiskUntrusted: lambda event: self._on_doubt(event.evidence),
            inputs.ReplaceRequested: self.operator_requests.on_replace_requested,
            inputs.MemberChangeRequested: lambda event: self.membership.on_requested(event, self.master),
            inputs.MasterMoveRequested: lambda event: self.operator_requests.on_move_requested(event, self.master),
            inputs.StopRequested: lambda event: self.operator_requests.on_stop_requested(),
        }

    def _message_handlers(self) -> dict[type, Callable[[int, Any], None]]:
        return {
            messages.KeepLeases: self._on_lease_message,
            messages.LeasesKept: self._on_lease_message,
            messages.Propose: self._on_propose,
            messages.Vote: self.submissions.on_vote,
            messages.Decide: self._on_decide,
            messages.Order: self._on_order,
            messages.Stored: self._on_stored,
            messages.Committed: self._on_committed,
            messages.Withdraw: lambda peer, message: self.proposals.on_withdraw(message),
            messages.AskFlight: self._on_ask_flight,
            messages.Suspect: self._on_suspect,
            messages.Forward: self._on_forward,
            messages.ForwardRefused: self.submissions.on_forward_refused,
            messages.ForwardCommitted: lambda peer, message: self.submissions.forwarding.on_committed(message),
            messages.ForwardFailed: lambda peer, message: self.submissions.forwarding.on_failed(message),
            messages.Probe: self.election.on_probe,
            messages.ProbeReply: self.election.on_probe_reply,
            messages.Claim: self.election.on_claim,
            messages.Grant: self.mastership.on_grant,
            messages.Refuse: lambda peer, message: self.election.on_refuse(message),
            messages.Start: self._on_start,
            messages.WantStart: self._on_want_start,
            messages.Fetch: self.server.on_fetch,
            messages.Entries: self._on_entries,
            messages.FetchRefused: self._on_fetch_refused,
            messages.FetchSnapshot: self.server.on_fetch,
            messages.SnapshotChunk: self._on_state_piece,
            messages.Handoff: self.election.on_handoff,
            messages.MoveMaster: self.operator_requests.on_move_master,
            messages.MoveRefused: self.operator_requests.on_move_refused,
            messages.ChangeMember: self.membership.on_change,
            messages.ChangeRefused: lambda peer, message: self.membership.on_refused(message),
            messages.Doubt: self._on_peers_doubt,
            messages.Inactive: self.members.on_inactive,
            messages.Confirmed: self.absence.on_answer,
            messages.Unsafe: self.absence.on_answer,
            messages.Resumed: self.members.on_resumed,
            messages.Normal: self.members.on_normal,
            messages.AbsenceOver: lambda peer, message: self.members.on_absence_over(message),
            messages.Heartbeat: self.heartbeats.on_heartbeat,
            messages.HeartbeatReply: self.heartbeats.on_reply,
            messages.QuorumCheck: self.heartbeats.on_quorum_check,
            messages.QuorumCheckReply: self.heartbeats.on_quorum_check_reply,
            messages.Read: self.heartbeats.on_read,
            messages.ReadAt: lambda peer, message: self.reads.on_read_at(message),
        }

    def _signal_handlers(self) -> dict[type, Callable[[Any], None]]:
        return {
            signals.ClaimWon: self._on_claim_won,
            signals.TermBegun: self._on_term_begun,
            signals.TermOpened: self._on_term_opened,
            signals.TermContinues: lambda signal: self._go_on_ordering(),
            signals.TermEnded: self._on_term_ended,
            signals.HandedOver: self._on_handed_over,
            signals.Advanced: lambda signal: self._apply(),
            signals.SnapshotInstalled: lambda signal: self._on_installed(),
            signals.MembersChanged: lambda signal: self.members.on_members_changed(),
            signals.IncarnationKept: self.members.on_life_kept,
            signals.OwnStandingChanged: self.absence.on_own_standing,
            signals.PeerChanged: self.members.on_peer_changed,
        }

    # --- the door ------------------------------------------------------------------

    def step(self, now_s: float, event: Input) -> list[Effect]:
        """Let something happen.

        :param now_s: the time on a monotonic clock; never falls.
        :returns: what is to be done about it, in order.
        """
        context = self.context
        context.now_s = now_s
        if now_s > self.liveness.stopped_after_s:  # what comes now may have lain here all the time
            self._on_woke(self.liveness.on_tick(now_s), "its ticks came late")
            self._settle()
            if _is_heartbeat(event):
                return context.take_effects()  # it goes with the other datagrams: what it says of this node may be old
        try:
            self._on_input[type(event)](event)
        except LogDiverged as error:
            self._on_log_diverged(error.peer, str(error))
        if context.signals or context.loopback:
            self._settle()
        if context.started and self.watch.look():
            self._settle()
        return context.take_effects()

    def _settle(self) -> None:
        context = self.context
        while context.signals or context.loopback:
            try:
                if context.signals:
                    signal = context.signals.popleft()
                    self._on_signal[type(signal)](signal)
                else:
                    message = context.loopback.popleft()
                    self._on_message[type(message)](context.me, message)
            except LogDiverged as error:
                self._on_log_diverged(error.peer, str(error))

    @property
    def term(self) -> MasterTerm | None:
        """The present term, while this node is master."""
        return self.mastership.core.term

    @property
    def master(self) -> int:
        """The node id of the master whose log this node has adopted; 0 when none is known."""
        return self.watch.master

    @property
    def has_quorum(self) -> bool:
        """Whether this node is, or follows, a master with a quorum."""
        term = self.term
        if term is None:
            return self.master != 0 and self.journal.is_founded
        heard = filter(self.disks.speaks, (self.context.me, *self.context.links))
        return term.opened and is_quorum(self.journal.table.voters, heard)

    @property
    def identity(self) -> Identity:
        """This node's part of a Hello."""
        return msgspec.structs.replace(self.disks.identity, log=self.divergence.summary(self.has_quorum))

    # --- start ---------------------------------------------------------------------

    def _on_state_loaded(self, event: inputs.SnapshotLoaded) -> None:
        self.journal.begin_with(event.prefix, self.context.now_s - event.age_s)
        self.compaction.on_loaded()
        self._follow_table()

    def _on_state_kept(self, event: inputs.SnapshotRetained) -> None:
        self.compaction.on_kept(event.seq)
        self.sums.on_kept(event.state_sum)

    def _follow_table(self) -> None:
        """The log speaks of members in entries that this node never sees: it has their table instead."""
        self.members.follow_log()
        for member in self.journal.applied_table.members:
            self.members.on_member(member)

    def _on_restored(self, event: inputs.Restored) -> None:
        self.journal.restore(event.entries)
        self._apply()
        if not event.last:
            return
        now_s = self.context.now_s
        self.context.started, self.context.started_s = True, now_s
        self.context.set_wall_clock(event.unix_s)
        self.liveness.begin(now_s, self.context.others)
        self.liveness.on_tick(now_s)
        self.mastership.core.quiet_since_s = now_s
        self.mastership.core.highest_seen = self.journal.promised
        self.watch.masterless_since_s = now_s
        self.context.out.append(SetTimer(TICK, self.liveness.tick_s))
        if self.context.stored.doubt:
            self.disks.tell_doubt(self.context.stored.doubt)
        self.compaction.on_started()

    # --- the store, the network, the clock -------------------------------------------

    def _on_persisted(self, event: inputs.Persisted) -> None:
        if not self.journal.on_persisted(event.token):
            return
        term = self.term
        if term is not None and term.epoch == self.journal.log_epoch:
            self._count_stored(term, self.context.me, self.journal.stored)
            self.election.go_on()
            return
        if self.following.ahead:
            self.following.drain()
        if not self.journal.writing:  # else the disk may have more to say in this turn: one STORED tells it all
            self.following.say_stored()
        if self.journal.writing or self.following.has_news:
            self.context.need_turn()

    def _on_received(self, event: inputs.Received) -> None:
        is_known = event.peer in self.context.others or event.peer in self.context.links
        if not self.context.started or not is_known or event.peer in self.divergence.conflicts:
            return
        self.liveness.on_heard(event.peer, self.context.now_s)
        self._on_message[type(event.message)](event.peer, event.message)

    def _on_log_diverged(self, peer: int, evidence: str) -> None:
        """Stop listening to the peer.  The next Hello tells it why, and decides which of the two must stop."""
        reason = self.divergence.describe(peer, evidence)
        self.divergence.record(peer, self.disks.start_of(peer), reason, was_master=peer == self.following.master)
        if self.mastership.core.candidacy is not None:
            self.mastership.give_up(reason)
        self.following.transfer = None
        self.following.ahead.clear()
        self.election.on_master_gone(peer)
        self._reset_links(reason)

    def _on_peer_diverged(self, event: inputs.PeerDiverged) -> None:
        self.election.on_master_gone(event.peer)
        self.divergence.on_link_rejected(event.peer, event.identity, event.reason, self.has_quorum)

    def _on_peer_up(self, event: inputs.PeerUp) -> None:
        self.divergence.on_link(event.peer, event.identity)
        before, identity = self.disks.heard.get(event.peer, event.identity), event.identity
        self.disks.on_link(event.peer, identity)
        if (before.incarnation, before.start) != (identity.incarnation, identity.start):
            self.election.on_master_gone(event.peer)  # a term does not outlive a start
        self.context.listen_to(event.peer, identity)
        self.vms[event.peer] = event.vms
        self.liveness.theirs_s[event.peer] = identity.heartbeat_timeout_ms / 1000
        self.liveness.on_heard(event.peer, self.context.now_s)
        self.submissions.on_link(event.peer)
        self.reads.on_link(event.peer)
        self.following.on_link(event.peer)
        candidacy = self.mastership.core.candidacy
        if candidacy is not None and candidacy.asked_others:
            self.context.reach(CoverageProbe.CLAIM_OVER_NEW_LINK)
            self.context.send(event.peer, messages.Claim(candidacy.epoch, candidacy.why, candidacy.of_epoch))
        if self.term is not None:
            self.context.send(event.peer, self.term.start_message())

    def _on_peer_down(self, event: inputs.PeerDown) -> None:
        self.context.links.pop(event.peer, None)
        self.context.heed_levels()
        self.submissions.on_link_lost(event.peer)
        self.election.told.pop(event.peer, None)

    def _on_timer(self, event: inputs.TimerFired) -> None:
        if event.key == TICK:
            self._on_tick()
        elif event.key == TURN:
            self.context.turn_armed = False
            self._on_turn()
        elif event.key == NEWS:
            if self.term is not None:
                self.term.on_news_due()
        else:
            raise LocalProtocolError(f"no timer is called {event.key!r}")

    def _on_turn(self) -> None:
        """What has gathered in the turn of the event loop that is over goes out."""
        if self.own.state == "normal":
            self.submissions.dispatch()
        elif self.election.hears_master():
            self.submissions.forward(self.following.master)
        self.reads.ask()
        if self.term is not None:
            self.term.tell_whom_it_concerns()
        else:
            self.following.say_stored()
            self.following.believe()

    def _on_tick(self) -> None:
        self.context.out.append(SetTimer(TICK, self.liveness.tick_s))
        self.liveness.on_tick(self.context.now_s)
        self._ticks += 1
        if self.term is not None:
            self.term.tell_everybody()
        self.absence.on_tick()
        self.third_party.on_tick()
        for node_id, peer in self.peers.items():
            peer.on_tick(self.journal.table[node_id].standing)
        self.monitor.on_tick()
        self._reconcile()  # before the quorum is looked at: a last man standing lets the silent go first
        self.election.on_tick()
        self.proposals.on_tick()
        self.submissions.on_tick()
        self.reads.on_tick(self.election.hears_master())
        self.following.on_tick(self.liveness.timeout_s)
        self.compaction.on_tick()
        self.copies.on_tick()
        self.operator_requests.on_tick()
        self.membership.on_tick(self.master)
        self.watch.on_tick()
        if self._ticks % TICKS_PER_HEARTBEAT == 0:
            self.heartbeats.send()

    def _on_woke(self, late_s: float, evidence: str, loaded: bool = False) -> None:
        """This node was stopped: what it knows may be old, so it asks before it acts.

        :param loaded: what it knows may even be older than what it has said: on new links the others compare that.
        """
        self._reach_woke()
        self.context.out.append(DropDatagrams())
        if loaded or late_s > self.context.config.heartbeat.timeout_s:
            self._reset_links("this node was stopped for a while")
        self.mastership.core.quiet_since_s = self.context.now_s
        self.election.on_master_heard()  # nobody's silence meanwhile counts
        reason = f"this node was stopped for about {late_s:.1f} s: {evidence}"
        self.context.notify("own_standing", self.context.me, reason, {})
        self.own.machine.woke()
        if self.mastership.core.role in ("probing", "claiming"):
            self.mastership.machine.stand_down("this node was stopped meanwhile")
        term = self.term
        if term is not None and self.mastership.core.role in ("starting", "master"):
            self.election.cancel_plan("this node was stopped meanwhile")
            self.heartbeats.prove(term)

    def _reset_links(self, reason: str) -> None:
        """Close all links and forget them now: whatever is sent before the network reports the loss would be lost."""
        self.context.out.append(ResetLinks(reason))
        for peer in tuple(self.context.links):
            self._on_peer_down(inputs.PeerDown(peer, reason))

    def _on_peers_doubt(self, peer: int, message: messages.Doubt) -> None:
        if message.disk_id == self.context.disk_id:  # else it has another name already
            self._on_doubt(f"node {peer} says: {message.reason}")

    def _on_doubt(self, evidence: str) -> None:
        """This node's disk may have forgotten something: it keeps its log, and no promise of it counts any more."""
        self.mastership.machine.stand_down("this node's disk is in doubt")
        self.disks.doubt(evidence)
        self.own.machine.woke()

    def _reach_woke(self) -> None:
        role = self.mastership.core.role
        if role in ("probing", "claiming"):
            self.context.reach(CoverageProbe.WOKE_AS_CANDIDATE)
        elif role in ("starting", "master"):
            self.context.reach(CoverageProbe.WOKE_AS_MASTER)
        elif role == "handing_over":
            self.context.reach(CoverageProbe.WOKE_WHILE_HANDING_OVER)
        if self.election.plan is not None:
            self.context.reach(CoverageProbe.WOKE_BEFORE_HANDOVER)
        if self.own.state == "leaving":
            self.context.reach(CoverageProbe.WOKE_WHILE_LEAVING)

    # --- who is master ---------------------------------------------------------------

    def _on_claim_won(self, signal: signals.ClaimWon) -> None:
        candidacy = self.mastership.core.candidacy
        if candidacy is not None and candidacy.epoch == signal.epoch == self.journal.promised:
            self.mastership.machine.won()
        else:
            self.context.reach(CoverageProbe.BEST_LOG_ADOPTED_IN_VAIN)

    def _on_term_begun(self, signal: signals.TermBegun) -> None:
        term = self.term
        if term is None:
            return
        deposed = self.following.master
        self.following.follow(term.epoch)
        # Followers do not hear each other, so nobody's silence counts yet, but the deposed master's.
        deposed_heard_s = self.context.now_s - self.liveness.silence_s(deposed, self.context.now_s)
        self.liveness.begin(self.context.now_s, self.context.others)
        if deposed in self.context.others:
            self.liveness.on_heard(deposed, deposed_heard_s)
        self.monitor.reset()
        self.checks.reset()
        self.heartbeats.applied.clear()
        self.sums.heard.clear()
        self._count_stored(term, self.context.me, self.journal.stored)
        self._order_waiting()
        self.heartbeats.send()

    def _on_term_opened(self, signal: signals.TermOpened) -> None:
        for peer in self.context.others:  # whose announcement came before this, such as the last master's
            self.monitor.answer(peer, self.journal.committed_table[peer].absence)
        self._reconcile()
        if self.term is not None:
            self.checks.begin(self.term)  # reads that came before this

    def _on_term_ended(self, signal: signals.TermEnded) -> None:
        self.election.plan = None
        self.monitor.reset()
        self.checks.reset()
        self.proposals.decisions.clear()
        self.absence.go_on_leaving()

    def _on_handed_over(self, signal: signals.HandedOver) -> None:
        if self.mastership.core.role == "handing_over":
            self.mastership.machine.handed()
        else:
            self.context.reach(CoverageProbe.HANDOFF_AFTER_DEPOSITION)

    # --- flights -----------------------------------------------------------------------

    @property
    def _votes(self) -> bool:
        return self.own.state in ("normal", "leaving")

    def _on_propose(self, peer: int, message: messages.Propose) -> None:
        flight = message.flight
        if flight.id.origin != peer:
            return
        if peer == self.context.me and self._order_at_once(flight):
            return
        if self.proposals.on_propose(flight, self._votes):
            self._order(flight.id)
        if self.term is not None and flight.mode.voted:
            self.term.notify_now(EVERYBODY)  # who lacks what its coordinator has applied does not vote on it
        self.following.drain()

    def _order_at_once(self, flight: Flight) -> bool:
        """Put an own flight on which nobody votes in the log, if that is possible now: it need not be held for that."""
        term = self.term
        if term is None or term.waits or flight.mode.voted or not self.proposals.may_be_ordered(flight):
            return False
        term.order_flight(flight, None)
        return True

    def _on_forward(self, peer: int, message: messages.Forward) -> None:
        """A node that is away has clients, whose transactions are to go on."""
        if self.own.state == "normal" and not self.submissions.refusing:
            self.context.out.append(SubmitForwarded(peer, message))
        else:
            self.context.reach(CoverageProbe.FORWARDED_TO_ABSENT)
            self.context.send(peer, messages.ForwardRefused(message.id))

    def _on_ask_flight(self, peer: int, message: messages.AskFlight) -> None:
        if self.disks.is_named:  # another disk knows nothing of what the one before has proposed
            self.submissions.on_ask(peer, message.flight)

    def _on_decide(self, peer: int, message: messages.Decide) -> None:
        if self.term is not None and message.flight.origin == peer:
            self.proposals.on_decide(message)
            self._order(message.flight)

    def _order(self, fid: FlightId) -> None:
        term = self.term
        if term is None or term.waits:
            if term is not None:
                self.context.reach(CoverageProbe.FLIGHT_WAITS_FOR_PAUSED_MASTER)
            return
        ready = self.proposals.ready(fid)
        if ready is not None:
            term.order_flight(*ready)

    def _go_on_ordering(self) -> None:
        """What came while mastership was paused has its turn."""
        self._order_waiting()
        self._reconcile()

    def _order_waiting(self) -> None:
        for fid in sorted(self.proposals.held):
            self._order(fid)

    def _on_suspect(self, peer: int, message: messages.Suspect) -> None:
        reason = f"it has not voted on a flight of node {peer} in time"
        self.context.notify("mastership", message.member, reason, {"suspect": message.member})

    # --- the log ------------------------------------------------------------------------

    def _on_start(self, peer: int, message: messages.Start) -> None:
        if self.watch.is_master(peer, message.epoch):
            self.following.on_start(message)
        else:
            self.context.reach(CoverageProbe.START_BELOW_PROMISE)

    def _on_want_start(self, peer: int, message: messages.WantStart) -> None:
        if self.term is not None and self.term.epoch == message.epoch:
            self.context.send(peer, self.term.start_message())

    def _on_order(self, peer: int, message: messages.Order) -> None:
        if not self.watch.is_master(peer, message.epoch):
            self.context.reach(CoverageProbe.ORDER_BELOW_PROMISE)
            return
        self.following.on_order(message, self._is_waiting)

    @property
    def _is_waiting(self) -> bool:
        """Whether a client, a vote or a standing here may wait for what is committed next."""
        has_standings = self.journal.table is not self.journal.applied_table
        return bool(self.submissions.in_progress or self.reads.batches or self.proposals.held or has_standings)

    def _on_committed(self, peer: int, message: messages.Committed) -> None:
        if self.watch.is_master(peer, message.epoch):
            self.following.heard(0, message.committed, message.everywhere)
            self.following.drain()

    def _on_entries(self, peer: int, message: messages.Entries) -> None:
        candidacy = self.mastership.core.candidacy
        if candidacy is not None and candidacy.transfer is not None and candidacy.transfer.source == peer:
            if candidacy.transfer.take(message):
                self.mastership.go_on()
        else:
            self.following.on_entries(message)

    def _on_fetch_refused(self, peer: int, message: messages.FetchRefused) -> None:
        self.election.on_fetch_refused(message)
        self.following.on_fetch_refused(message)

    def _on_state_piece(self, peer: int, message: messages.SnapshotChunk) -> None:
        candidacy = self.mastership.core.candidacy
        if candidacy is not None and candidacy.transfer is not None and candidacy.transfer.source == peer:
            self.mastership.on_state_piece(candidacy.transfer, message)
        elif not self.copies.on_piece(peer, message):
            self.following.on_state_piece(message)

    def _on_state_taken(self, event: inputs.SnapshotChunkStored) -> None:
        candidacy = self.mastership.core.candidacy
        if candidacy is not None and candidacy.transfer is not None:
            self.mastership.on_state_taken(candidacy, event)
        elif not self.copies.on_taken(event):
            self.following.on_state_taken(event)

    def _on_installed(self) -> None:
        """The state of another node has taken the place of this node's log."""
        self.context.reach(CoverageProbe.STATE_INSTALLED)
        self.compaction.on_loaded()
        self.submissions.on_installed()
        self.proposals.on_installed()
        self._follow_table()
        self.membership.on_applied()
        self._apply()

    def _on_lease_message(self, peer: int, message: messages.KeepLeases | messages.LeasesKept) -> None:
        self.context.out.append(LeaseMessageReceived(peer, message))

    def _on_stored(self, peer: int, message: messages.Stored) -> None:
        term = self.term
        if term is not None and message.epoch == term.epoch:
            if self.disks.heeds(peer, message.disk_id):
                self._count_stored(term, peer, message.seq)
        elif term is not None:
            self.context.reach(CoverageProbe.STORED_OF_ANOTHER_EPOCH)

    def _count_stored(self, term: MasterTerm, node_id: int, seq: int) -> None:
        term.on_stored(node_id, seq)
        if not term.opened and self.mastership.core.role == "starting" and term.has_majority():
            self.mastership.machine.opened()
        if self.election.plan is not None:
            self.election.go_on()
        if term.opened and self.journal.table[node_id].standing is Standing.CATCHING_UP:
            self._reconcile()

    def _apply(self) -> None:
        """Perform what is committed; whoever waits for it hears of it."""
        standings_changed = False
        level = self.journal.applied_table.level
        for entry, dead in self.journal.take_applicable():
            self.context.out.append(Apply(entry, dead))
            if entry.flight is not None:
                self.proposals.on_applied(entry.flight.id)
                if not dead:
                    self.submissions.on_applied(entry.flight.id, entry.seq)
                self.compaction.on_applied()
            else:
                standings_changed = True
                before, level = level, self.journal.applied_table.level
                if level > before:
                    self.context.out.append(LevelReached(level, entry.seq))
                self.members.on_applied(entry)
                if any(map(self.divergence.is_given_up, self.context.links.values())):
                    self._reset_links("the disk of a linked node was given up")
                self.membership.on_applied()
        term = self.term
        if self.submissions.in_progress:
            everywhere = term.everywhere if term is not None else self.following.everywhere
            self.submissions.on_everywhere(min(everywhere, self.journal.applied))
        if self.reads.batches:
            self.reads.on_applied()
        if self.proposals.held and self._votes:
            self.proposals.go_on_voting()
        if term is not None and standings_changed:
            term.count()  # other members are counted now
            self._go_on_ordering()

    # --- absence ---------------------------------------------------------------------------

    def _on_change_ended(self, event: inputs.ChangeEnded) -> None:
        if event.change_id in self.third_party.announcements:
            self.third_party.end(event.change_id, event.outcome)
        else:
            self.absence.end_change(event.change_id, event.outcome)

    def _reconcile(self) -> None:
        term = self.term
        if term is None or not term.opened or term.waits:
            return
        self.monitor.reconcile(term)
        self.absence.check_told_normal(self.journal.tail)


def _is_heartbeat(event: Input) -> bool:
    return isinstance(event, inputs.Received) and isinstance(event.message, messages.Heartbeat)
