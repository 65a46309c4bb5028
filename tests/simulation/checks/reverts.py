"""Invariants 33 and 34: no intact disk is doubted, and a peer notices the loss of what a disk has acknowledged.

Invariant 4 is also checked here, for the transactions that are pending in a VM snapshot.
"""

from collections.abc import Sequence

from txvbcast.core.base.effects import Effect, Persist, Send
from txvbcast.core.base.inputs import (
    DiskUntrusted,
    Input,
    MemberReverted,
    PauseSeen,
    PeerUp,
    Received,
    Restored,
    WasBusy,
)
from txvbcast.errors import Aborted, NoQuorum, Overloaded
from txvbcast.node.managers.resource_managers import flight_name
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire import messages
from txvbcast.wire.messages import Doubt, Entry, Message, Standing, Stored

#: The messages with which a node takes part in a quorum, or adds to the log.
_ACTIONS = (
    messages.Claim,
    messages.Grant,
    messages.Handoff,
    messages.Order,
    messages.Stored,
    messages.QuorumCheck,
    messages.QuorumCheckReply,
    messages.Propose,
    messages.Forward,
)


class IntactDisks(SimObserver):
    """A check that a disk becomes untrusted only if its node was reverted, or may have been.

    That is so if its platform reports a revert, or if it starts from a log that ends within a VM snapshot.
    """

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is Send and type(effect.message) is Doubt:
                if effect.message.disk_id not in self.world.reverted_disks:
                    raise Violation(f"invariant 33: node {node.node_id} doubts an intact disk: {effect.message}")
            elif type(effect) is Persist and effect.disk_id and effect.was:
                cause = event.message if type(event) is Received else event
                was_told = isinstance(cause, DiskUntrusted | MemberReverted | PauseSeen | Doubt)
                if type(event) is Restored and _ends_within_vm_snapshot(node):
                    continue
                if not was_told and effect.was.split()[-1] not in self.world.reverted_disks:
                    raise Violation(f"invariant 33: node {node.node_id} distrusts its intact disk after {event}")


def _ends_within_vm_snapshot(node: SimNode) -> bool:
    standings = [each.standing for each in node.disk.entries if each.standing and each.standing.node_id == node.node_id]
    absences = [each for each in standings[-1:] if each.standing is Standing.INACTIVE]
    return any(each.kind == "snapshot" or (each.traits and each.traits.snapshot) for each in absences)  # REVERT-18


class RepeatedOutcomes(SimObserver):
    """A check that a reverted node reports no definite failure for a committed transaction of its VM snapshot.

    It is skipped only if the node cannot have noticed the pause.
    """

    def __init__(self) -> None:
        self._resuming: dict[SimNode, tuple[float, Sequence[Outcome]]] = {}
        self._has_noticed: dict[Outcome, bool] = {}

    def note_image(self, image: SimNode, outcomes: Sequence[Outcome]) -> None:
        """Follow the transactions that are pending in a memory image. Call this before the image is moved."""
        pending = [each for each in outcomes if each.node_id == image.node_id and each.answer is None]
        self._resuming[image] = image.clock.seconds(), pending

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if node in self._resuming:
            saved_s, pending = self._resuming.pop(node)
            heartbeat = node.driver.config.heartbeat
            has_jumped = node.clock.seconds() - saved_s > heartbeat.timeout_s
            had_ticked = saved_s > node.driver.replica.context.started_s + heartbeat.interval_s
            self._has_noticed |= dict.fromkeys(pending, has_jumped and had_ticked and type(event) is not WasBusy)

    def on_end(self) -> None:
        seqs = {payload: seq for node in self.world.serving.values() for seq, payload in node.recorder.applied}
        for outcome, has_noticed in self._has_noticed.items():
            if outcome.payload not in seqs:
                continue
            has_failed = isinstance(outcome.answer, Aborted | NoQuorum | Overloaded)
            self.world.count_check("failure after a revert", has_failed and not has_noticed)
            if has_failed and has_noticed:
                raise Violation(
                    f"invariant 4: {outcome.payload!r} was applied at seq {seqs[outcome.payload]}, but node "
                    f"{outcome.node_id} reported it as {outcome.kind} after its revert"
                )


class RevertEvidence(SimObserver):
    """A record of the evidence of each revert, and a check that the peers that have some use it.

    :ivar has_acted_unaware: whether a reverted node has acted before any evidence could reach it.
    """

    def __init__(self) -> None:
        self.has_acted_unaware = False
        self._received: dict[SimNode, dict[str, tuple[int, int]]] = {}
        self._lost: dict[tuple[SimNode, str], tuple[int, int]] = {}
        self._ordered: dict[SimNode, Entry] = {}  # the first entry that each process has ordered while it was unaware
        self._unaware: dict[int, str] = {}

    def on_revert(self, node_id: int) -> None:
        """Find the processes that have received acknowledgements which the node no longer has."""
        disk = self.world.disks[node_id]
        self._unaware[node_id] = disk.disk_id
        for peer, received in self._received.items():
            if received.get(disk.disk_id, (0, 0)) > (disk.log_epoch, disk.last_seq):
                self._lost[peer, disk.disk_id] = received[disk.disk_id]

    def on_recovered(self) -> None:
        """Forget the reverts so far, because all nodes have the cluster's log again and vote."""
        self.has_acted_unaware = False
        self._unaware.clear()
        self._ordered.clear()

    def _is_unaware(self, node_id: int, disk_id: str) -> bool:
        return self._unaware.get(node_id) == disk_id

    def on_death(self, node: SimNode) -> None:
        """Count an unaware master's entry as an action if it stays on the disk. Only its process could drop it."""
        self.has_acted_unaware |= node in self._ordered and self._ordered[node] in node.disk.entries

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        if type(message) is Stored:
            self._received.setdefault(self.world.nodes[to], {})[message.disk_id] = (message.epoch, message.seq)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if type(event) is PauseSeen and event.loaded:
            self._unaware.pop(node.node_id, None)
        elif type(event) is PeerUp:
            self._check_hello(node, event, effects)
        replica = node.driver.replica
        if not self._is_unaware(node.node_id, replica.context.disk_id):
            return
        self.has_acted_unaware |= replica.journal.table.voters == (node.node_id,)
        for effect in effects:
            if type(effect) is Persist and effect.entries and replica.term is not None:
                self._ordered.setdefault(node, effect.entries[0])
            elif type(effect) is Send and type(effect.message) is messages.Withdraw and effect.message.seq == 0:
                committed = (entry.flight.id for entry in self.world.applied if entry.flight)
                if effect.message.flight in committed:  # its vote has timed out in the image
                    self.world.falsely_aborted.add(flight_name(effect.message.flight))
            elif type(effect) is Send and self._is_action(node, effect.message):
                is_linked = self.world.network.sample_link(node.node_id, effect.to) is not None
                has_evidence = (self.world.nodes[effect.to], replica.context.disk_id) in self._lost
                self.has_acted_unaware |= is_linked and not has_evidence

    def _is_action(self, node: SimNode, message: Message) -> bool:
        """Return whether a message counts as an action. A fetched entry does if the node has ordered it unaware."""
        if type(message) is messages.Entries and node in self._ordered:
            return any(entry.seq >= self._ordered[node].seq for entry in message.entries)
        return isinstance(message, _ACTIONS)

    def _check_hello(self, node: SimNode, event: PeerUp, effects: Sequence[Effect]) -> None:
        hello = event.identity
        lost = self._lost.get((node, hello.disk_id))
        if lost is None or any(type(effect) is Send and type(effect.message) is Doubt for effect in effects):
            return
        is_adopting = hello.promised > hello.log_epoch == lost[0]
        if (hello.log_epoch, hello.stored) < lost and not is_adopting:
            raise Violation(
                f"invariant 34: node {event.peer} has acknowledged seq {lost[1]} to node {node.node_id}, which accepts "
                f"its log of {hello.stored} entries"
            )
        del self._lost[node, hello.disk_id]  # the node has obtained the entries from elsewhere
        self.has_acted_unaware = True
