"""Invariants 47 and 48: a bootstrap passes over no known node with a newer log, and promotes no learner needlessly."""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Sequence
from functools import reduce

from tests.simulation.checks.facts import MembersView
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Effect, Persist, ResetLinks, Send
from txvbcast.core.base.inputs import Input, PeerDown, PeerUp, Received
from txvbcast.core.base.membership_table import NO_DISK
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between
from txvbcast.wire.messages import Entry, MembersEntry, ProbeReply, Role

#: The log epoch and the length of each linked peer's log, according to its Hello.
Hellos = dict[int, tuple[int, int]]


class Bootstraps(SimObserver):
    """A check of each bootstrap entry that a candidate writes, in a run in which no disk is declared lost.

    A member counts as known if its Hello has reached the candidate, or a node that then replied to the pre-vote.

    :param may_miss_members: returns whether the injected faults can keep a member unknown for the whole wait.
    :ivar has_missed_members: whether nodes have bootstrapped without an unknown member, and such faults explain that.
    """

    def __init__(self, may_miss_members: Callable[[], bool]) -> None:
        self.has_missed_members = False
        self._may_miss_members = may_miss_members
        self._hellos: dict[SimNode, Hellos] = defaultdict(dict)
        self._sent: dict[tuple[int, int], deque[tuple[ProbeReply, Hellos]]] = defaultdict(deque)
        self._reported: dict[SimNode, dict[int, Hellos]] = defaultdict(dict)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if type(event) is PeerUp:
            self._hellos[node][event.peer] = event.identity.log_epoch, event.identity.stored
        elif type(event) is PeerDown:
            self._forget(node, event.peer)
        elif type(event) is Received and type(event.message) is ProbeReply:
            self._on_probe_reply(node, event.peer, event.message)
        for effect in effects:
            if type(effect) is ResetLinks:
                for peer in effect.peers or tuple(self._hellos[node]):
                    self._forget(node, peer)
            elif type(effect) is Send and type(effect.message) is ProbeReply:
                self._sent[node.node_id, effect.to].append((effect.message, dict(self._hellos[node])))
            elif type(effect) is Persist and effect.log_epoch and epochs.master_of(effect.log_epoch) == node.node_id:
                for entry in effect.entries[-1:]:
                    if entry.epoch == effect.log_epoch and entry.members:
                        self.world.count_check("bootstrap", bool(self.world.given_up))
                        if not self.world.given_up:
                            self._check_newer_logs(node, entry.first, entry.members)

    def _forget(self, node: SimNode, peer: int) -> None:
        self._hellos[node].pop(peer, None)
        self._reported[node].pop(peer, None)

    def _on_probe_reply(self, node: SimNode, peer: int, reply: ProbeReply) -> None:
        sent = self._sent[peer, node.node_id]
        while sent:  # the earlier replies were lost with a link
            message, hellos = sent.popleft()
            if message == reply:
                self._reported[node][peer] = hellos
                return

    def _check_newer_logs(self, node: SimNode, seq: int, founding: MembersEntry) -> None:
        world, members = self.world, {row.node_id for row in founding.rows if row.disk_id != NO_DISK}
        best = max((world.disks[k] for k in members), key=lambda disk: (disk.log_epoch, disk.last_seq))
        listed = reduce(MembersView.after, best.entries, MembersView.first(())).disks
        links = {node.node_id: self._hellos[node], **self._reported[node]}
        bootstrap = f"invariant 47: node {node.node_id} bootstraps at seq {seq} with nodes {sorted(members)}"
        for peer in sorted(world.present.keys() - members):
            for linked, hellos in links.items():
                if hellos.get(peer, (0, 0)) > (best.log_epoch, best.last_seq) and hellos[peer][1] >= seq:
                    raise Violation(
                        f"{bootstrap}, although node {peer}, which is linked to node {linked}, has a newer log of "
                        f"{hellos[peer][1]} entries"
                    )
            if listed.get(peer, NO_DISK) != NO_DISK and not self.has_missed_members:
                raise Violation(f"{bootstrap}, although their newest log lists node {peer}")
        self.has_missed_members |= not members.issuperset(world.present) and self._may_miss_members()

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        is_own = epochs.master_of(entry.epoch) == node.node_id
        if not (is_own and entry.members and entry.members.founding):
            return
        # A reverted node may have fetched its earlier bootstrap while its disk still has older roles.
        is_skipped = bool(self.world.given_up) or node.disk.last_seq < entry.seq
        self.world.count_check("learner promotion", is_skipped)
        if is_skipped:
            return
        before = _roles(between(node.disk.entries, 0, entry.seq - 1))
        voters = {row.node_id: before.get(row.node_id) for row in entry.members.rows if row.voter}
        if {Role.LEARNER, Role.MEMBER} <= set(voters.values()):
            raise Violation(f"invariant 48: a bootstrap promotes a learner beside a full member: {voters}")


def _roles(log: Iterable[Entry]) -> dict[int, Role]:
    return {row.node_id: row.role for entry in log if entry.members for row in entry.members.rows if row.role}
