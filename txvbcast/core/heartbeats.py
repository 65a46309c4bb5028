"""Heartbeats and their replies, and the check that a quorum still follows a master."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs
import msgspec
from msgspec import UNSET

from txvbcast.core.absence import AbsenceProtocol
from txvbcast.core.checksums import SnapshotChecksums
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.effects import SendDatagram
from txvbcast.core.election import Election
from txvbcast.core.follower import Follower
from txvbcast.core.journal import Journal, LogDiverged
from txvbcast.core.liveness import Liveness
from txvbcast.core.master_term import MasterTerm
from txvbcast.core.master_watch import MasterWatch
from txvbcast.core.mastership import Mastership
from txvbcast.core.reads import QuorumChecks
from txvbcast.core.standing import OwnStanding, Peer
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, QuorumCheck, QuorumCheckReply, Read, Standing

#: What a node says of itself in its replies, by the state of its own life; in any other it is catching up.
_STANDINGS = {"normal": Standing.NORMAL, "leaving": Standing.NORMAL, "inactive": Standing.INACTIVE}


@attrs.define(eq=False)
class Heartbeats:
    """What a master and its followers say to each other, whatever else happens.

    :ivar count_stored: a member's disk has the log of this term up to a seq.
    :ivar go_on_ordering: what came while mastership was paused has its turn.
    :ivar applied: what the other members have performed, as they have said to this master.
    """

    context: ReplicaContext
    journal: Journal
    liveness: Liveness
    peers: Mapping[int, Peer]
    own: OwnStanding
    disks: DiskRegistry
    mastership: Mastership
    following: Follower
    election: Election
    absence: AbsenceProtocol
    watch: MasterWatch
    checks: QuorumChecks
    sums: SnapshotChecksums
    count_stored: Callable[[MasterTerm, int, int], None]
    go_on_ordering: Callable[[], None]
    beat: int = 0
    applied: dict[int, int] = attrs.field(factory=dict)

    def send(self) -> None:
        """It is time for the next one."""
        term = self.mastership.core.term
        if term is None:
            if self.watch.master:
                self.absence.ask_again(self.watch.master)
            return
        self.beat += 1
        agreed = self.sums.agreed()
        self.sums.compare(agreed)
        check_sums = self.sums.checks.publish()
        for peer in self.context.others:
            heartbeat = msgspec.structs.replace(self._make(term, peer), state_sum=agreed, check_sums=check_sums)
            self.context.out.append(SendDatagram(peer, heartbeat))
            if self._is_strangely_silent(peer):
                self.context.send(peer, msgspec.structs.replace(heartbeat, urgent=True))
        self.checks.on_tick(term)
        self._go_on_if_proved(term)

    def send_to(self, term: MasterTerm, peer: int) -> None:
        """One member is not to wait for the next one."""
        self.context.out.append(SendDatagram(peer, self._make(term, peer)))

    def _is_strangely_silent(self, peer: int) -> bool:
        """Whether datagrams may be lost for good (a firewall), so that the link is tried before a member is accused."""
        present = self.peers[peer].core.standing in (Standing.NORMAL, Standing.CATCHING_UP)
        return present and self.liveness.silence_s(peer, self.context.now_s) > self.liveness.timeout_s / 2

    def _make(self, term: MasterTerm, peer: int) -> Heartbeat:
        member = self.journal.table[peer]
        return Heartbeat(
            epoch=term.epoch,
            beat=self.beat,
            committed=self.journal.committed,
            everywhere=term.everywhere,
            ordered=self.journal.tail,
            standing=member.standing,
            incarnation=member.incarnation,
            change_id=member.change_id,
            table_digest=self.journal.committed_table.digest,
            chain=self.journal.chain.at(self.journal.committed) or UNSET,
        )

    def on_heartbeat(self, peer: int, message: Heartbeat) -> None:
        """The master's: it tells how far its log is, and what it believes of this node."""
        if self._is_unchecked(peer, message.epoch) or not self.watch.is_master(peer, message.epoch):
            return
        if self.following.adopted:
            self.journal.check_hash(peer, message.committed, message.chain)
        if message.beat < self.following.beat:
            self.context.reach(CoverageProbe.HEARTBEAT_OVERTAKEN)
            return  # overtaken on the way
        self.following.beat = message.beat
        self.following.want_start()
        self.following.heard(message.ordered, message.committed, message.everywhere)
        self.following.drain()
        if self.following.adopted:
            self._compare_tables(peer, message)
            self.sums.compare(message.state_sum)
            self.sums.checks.on_published(message.check_sums)
        reply = self._reply(peer, message)
        self.context.out.append(SendDatagram(peer, reply))
        if message.urgent:
            self.context.send(peer, reply)
        self.absence.on_heartbeat(message)

    def _is_unchecked(self, peer: int, epoch: int) -> bool:
        """A datagram needs no link, but a new epoch is only trusted from a peer whose log was compared on a link."""
        return peer not in self.context.links and epoch != self.following.epoch and bool(self.journal.chain.last)

    def _reply(self, peer: int, message: Heartbeat) -> HeartbeatReply:
        durable = self.journal.stored >= 0
        return HeartbeatReply(
            epoch=message.epoch,
            beat=message.beat,
            log_epoch=self.journal.log_epoch if durable and peer not in self.context.mute_to else 0,
            stored=max(0, self.journal.stored),
            applied=self.journal.applied,
            standing=_STANDINGS.get(self.own.state, Standing.CATCHING_UP),
            incarnation=self.context.incarnation,
            disk_id=self.context.disk_id,
            state_sum=self.sums.told,
            check_sum=self.sums.checks.own or UNSET,
        )

    def _compare_tables(self, peer: int, message: Heartbeat) -> None:
        """Nodes that have committed the same log have the same table; anything else is a defect, and no small one."""
        journal = self.journal
        if journal.committed == message.committed and journal.committed_table.digest != message.table_digest:
            raise LogDiverged(peer, f"their membership tables differ at entry {journal.committed}")

    def on_reply(self, peer: int, message: HeartbeatReply) -> None:
        """A member's answer: what it has stored and performed."""
        term = self.mastership.core.term
        if term is None or message.epoch != term.epoch:
            return
        self.applied[peer] = message.applied
        self.sums.on_reply(peer, message.state_sum)
        self.sums.checks.on_reply(peer, message.check_sum)
        if message.log_epoch == term.epoch and self.disks.heeds(peer, message.disk_id):
            self.count_stored(term, peer, message.stored)
        if message.standing is Standing.NORMAL and self.peers[peer].core.deadline_s is not None:
            self.peers[peer].machine.returned()

    # --- does a quorum still follow? ------------------------------------------------------

    def on_quorum_check(self, peer: int, message: QuorumCheck) -> None:
        """The master wants to know whether anything higher is promised here."""
        if self.watch.is_master(peer, message.epoch):
            disk_id = self.context.disk_id if self.journal.table.level > 1 else UNSET
            self.context.send(peer, QuorumCheckReply(message.epoch, message.nonce, disk_id))

    def on_quorum_check_reply(self, peer: int, message: QuorumCheckReply) -> None:
        """Nothing higher is promised there."""
        term = self.mastership.core.term
        if term is not None and self.disks.heeds(peer, message.disk_id or ""):
            self.checks.on_reply(term, peer, message)
            self._go_on_if_proved(term)

    def prove(self, term: MasterTerm) -> None:
        """This node was stopped: a quorum has to say that it is master still, before it orders anything."""
        term.paused = "this node was stopped and proves that it still has a quorum"
        self.checks.prove(term)
        self._go_on_if_proved(term)

    def _go_on_if_proved(self, term: MasterTerm) -> None:
        if self.checks.proving or not term.paused or self.election.plan is not None:
            return
        if self.mastership.core.role not in ("starting", "master"):
            return
        self.context.reach(CoverageProbe.MASTERSHIP_PROVED)
        term.paused = ""
        self.go_on_ordering()

    def on_read(self, peer: int, message: Read) -> None:
        """A node asks what its clients' reads have to have seen."""
        term = self.mastership.core.term
        if term is not None:
            self.checks.on_read(term, peer, message.nonce)
        else:
            self.context.reach(CoverageProbe.READ_ASKED_OF_NO_MASTER)
