"""Fault injection for simulated clusters, with one function for each kind of fault."""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from random import Random

from twisted.python.failure import Failure

from tests.simulation.world import World
from txvbcast.config import CHANGE_OUTCOMES
from txvbcast.core.base.effects import Apply, Effect
from txvbcast.core.base.inputs import Input
from txvbcast.core.base.journal import RUNS_MAX
from txvbcast.core.base.membership_table import is_same_disk
from txvbcast.core.base.notice import Notice
from txvbcast.errors import NoQuorum, OutcomeUnknown, Unsafe
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import Clearance
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR, requested_policy
from txvbcast.sim.base.network import PACKET_BYTES, SimNetwork
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import entry_at
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK, ChangeMember, Entry, MemberChange, Role

#: Number of handovers in the ``restless`` fault. It exceeds the number of epochs that fit in the START message with
#: which a new master describes its log.
MOVES = 2 * RUNS_MAX

#: Cluster size at which the ``joined`` fault stops adding members.
NODES_MAX = 7

#: How long a change of the ``queued`` fault may wait, and how long it says that it will last. No run reaches either.
QUEUED_S = 120.0

#: What becomes of the member that does not start with the others after an upgrade.
UPGRADE_FAULTS = ("late", "wiped", "removed")

Fault = Callable[["FaultInjector", int], None]

#: Every kind of fault, by name.
FAULTS: dict[str, Fault] = {}


def _fault(function: Fault) -> Fault:
    FAULTS[function.__name__] = function
    return function


def _swallow(failure: Failure, *expected: type[Exception]) -> None:
    failure.trap(*expected)


def _log_of(node: SimNode) -> tuple[int, int]:
    """Return a sort key that orders nodes by how up to date their logs are: (log epoch, length)."""
    return (node.disk.log_epoch, node.disk.last_seq)


class CommitWatermark(SimObserver):
    """An observer that tracks the latest entry that any node has dispatched, even if its managers are far behind."""

    def __init__(self) -> None:
        self.last: Entry | None = None

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is Apply and (self.last is None or effect.entry.seq > self.last.seq):
                self.last = effect.entry


class FaultInjector:
    """Injects faults into a simulated cluster. Each fault ends automatically after a while.

    :param pauses_lose_packets: whether a pause stops a node's whole machine, and not only its process.
    :param has_traits: whether some announcements come from a platform.
    """

    def __init__(
        self, world: World, random: Random, pauses_lose_packets: bool = False, has_traits: bool = False
    ) -> None:
        self.has_traits = has_traits
        self.pauses_lose_packets = pauses_lose_packets
        self.world = world
        self.random = random
        self.watermark = CommitWatermark()
        self.originals: dict[int, Disk] = {}
        self.disks = 0
        world.observers.add(self.watermark)
        self.stopping: set[SimNode] = set()
        self.held: list[Absence] = []
        self.restless = False
        self.faults_stopped = False

    def inject(self, kind: str) -> None:
        """Inject a fault of the given kind at a random node."""
        node_id = self.random.choice(list(self.world.nodes))
        self.world.note(f"{kind} at node {node_id}")
        FAULTS[kind](self, node_id)

    def delay_upgrade(self, kind: str, down_s: float) -> None:
        """Keep a random member down from the start, so that the stored log cannot rise for ``down_s``.

        :param kind: one of ``UPGRADE_FAULTS``.
        """
        world, node_id = self.world, self.random.choice(list(self.world.nodes))
        world.note(f"{kind}_in_upgrade at node {node_id}")
        world.crash(node_id)
        if kind == "wiped" and world.serving.keys() - {node_id}:
            world.change_disk(node_id, Disk(self.new_disk_id()))
        if kind == "removed" and len(world.nodes) > 2:
            self.later(down_s, self._remove, node_id)
        else:
            self.revive(node_id, down_s)

    def _remove(self, node_id: int) -> None:
        """Request the removal of a member again and again, for as long as it is down."""
        if self.world.nodes[node_id].running or self.faults_stopped:
            return
        self.later(1.0, self._remove, node_id)
        if self.knows(asked := self.random.choice(self.others(node_id)), node_id):
            removed = self.world.change_member(asked, ChangeMember(MemberChange.REMOVE, node_id))
            removed.addErrback(_swallow, Unsafe, NoQuorum, OutcomeUnknown)

    def stop_faults(self) -> None:
        """End all faults: heal the network, resume or restart every node, and end every VM change."""
        world = self.world
        self.faults_stopped = True
        world.note("peace")
        world.network.heal()
        world.disk_factor.update(dict.fromkeys(world.disks, 1.0))
        self.restless = False
        self.originals.clear()
        for held in self.held:
            held.end("cancelled")
        for node_id, node in list(world.nodes.items()):
            node.sends_left = None
            world.disks[node_id].error = None
            if node.running and node.frozen:
                node.thaw()
            if node.running and node in self.stopping:
                world.crash(node_id)
            if not node.running and node_id not in world.removed:
                world.restart(node_id)
            for record in world.nodes[node_id].driver.absences.documents():
                self.end(node_id, int(str(record["change_id"])))

    def operate(self) -> None:
        """Act as the cluster's operator.

        Start newly added members. If a missing disk blocks an election, declare that disk lost.
        """
        known = self.newest.driver.replica.journal.dispatched_table
        for node_id in {member.node_id for member in known.members} - self.world.nodes.keys():
            self.world.begin_member(self.newest.node_id, node_id)
        strangers = self.newest.driver.replica.disks.strangers
        present = self.world.present.values()
        asked = [node for node in present if node.node_id not in strangers]
        candidates = [node for node in asked if node.node_id not in self.world.witnesses]  # a witness never campaigns
        node = max(candidates or asked or present, key=_log_of)
        if not node.driver.replica.journal.tail or not node.driver.replica.election.blocked_reason:
            return
        disks = node.driver.replica.disks
        if strangers and strangers <= disks.lost and self.newest.node_id in self.world.witnesses:
            # Only the witness's log may register its new disk. The asked node then still waits for the former one.
            strangers |= disks.strangers
        for member in strangers - {node.node_id}:
            self.world.given_up.add(member)
            self.world.note(f"the disk of node {member} is given up at node {node.node_id}")
            node.driver.replace_member(member).addErrback(_swallow, Unsafe, NoQuorum, OutcomeUnknown)

    # --- building blocks of faults ----------------------------------------------------------

    def later(self, delay_s: float, function: Callable[..., object], *args: object) -> None:
        """Call ``function`` after ``delay_s`` virtual seconds."""
        self.world.clock.post(delay_s, function, *args)

    def able(self, node_id: int) -> bool:
        """Return whether a node is running and not frozen."""
        return self.world.nodes[node_id].able

    def knows(self, asked: int, node_id: int) -> bool:
        """Return whether the node with ID ``asked`` is running and has ``node_id`` in its member list."""
        return self.able(asked) and self.world.nodes[asked].driver.replica.context.is_member(node_id)

    def others(self, node_id: int) -> list[int]:
        """Return the IDs of all nodes except ``node_id``."""
        return [peer for peer in self.world.nodes if peer != node_id]

    def draw_copying(self) -> bool:
        """Return whether an announcement is that of a guest that is only being copied."""
        return self.has_traits and self.random.random() < 0.6

    def announce(
        self,
        node_id: int,
        expected_s: float,
        holdable: bool,
        then: Callable[[Absence], None],
        member: int | None = None,
    ) -> None:
        """Make a running node announce an absence, its own or that of ``member``, and call ``then`` with the result."""
        if self.knows(node_id, member or node_id) and not self.faults_stopped:
            begun = self.world.nodes[node_id].driver.absences.begin(
                "migrate_out",
                expected_s,
                holdable=holdable,
                wait_s=1.0,
                member=member,
                policy=requested_policy(self.draw_copying()),
            )
            begun.addCallback(then)
            begun.addErrback(_swallow, NoQuorum)

    def freeze(
        self, node_id: int, seconds: float, then: Callable[[], None] | None = None, clock_stands: bool = False
    ) -> None:
        """Freeze a running node for ``seconds``. Then resume it and call ``then``, unless it has crashed meanwhile."""
        node = self.world.nodes[node_id]
        if node.able and not self.faults_stopped:
            node.freeze(self.pauses_lose_packets)
            self.later(seconds, self._thaw, node, then, clock_stands)

    def _thaw(self, node: SimNode, then: Callable[[], None] | None, clock_stood: bool) -> None:
        if self.world.nodes[node.node_id] is node and node.running and node.frozen:
            node.thaw(clock_stood)
            if then is not None:
                then()

    def end(self, node_id: int, change_id: int, outcome: ChangeOutcome = "done") -> None:
        """End an announced absence, if the node is running and the absence has not already ended."""
        if self.able(node_id):
            driver = self.world.nodes[node_id].driver
            if any(
                record["change_id"] == change_id and not record["outcome"] for record in driver.absences.documents()
            ):
                driver.absences.end(change_id, outcome)

    def kill(self, node_id: int) -> None:
        """Kill a node, keeping a random fraction of its pending writes, and restart it later."""
        if self.world.nodes[node_id].running:
            self.world.crash(node_id, self.random.choice([0.0, 1.0, self.random.random()]))
        self.revive(node_id)

    def revive(self, node_id: int, delay_s: float | None = None) -> None:
        """Restart a node after a delay, by default a random one, if it is down at that time."""
        self.later(delay_s or self.random.choice([0.05, 0.5, 3.0]), self._restart, node_id)

    def _restart(self, node_id: int) -> None:
        if not self.world.nodes[node_id].running:
            self.world.disks[node_id].error = None
            self.world.restart(node_id)

    def is_expendable(self, node_id: int) -> bool:
        """Return whether a node's disk can be destroyed without losing a committed entry.

        Another member's registered disk must hold every committed entry. A witness's disk does not count, since an
        operator would first have to make the witness a full member. A removed node always keeps its disk, because with
        an empty disk it might bootstrap a second cluster.
        """
        if node_id in self.world.removed or not self._is_member(node_id):
            return False
        last, newest = self.watermark.last, self.newest.driver.replica.journal.table
        disks = (
            disk
            for other, disk in self.world.disks.items()
            if other != node_id
            and other in self.world.serving
            and self._is_member(other)
            and is_same_disk(newest[other].disk_id, disk.disk_id)
        )
        return last is not None and any(entry_at(disk.entries, last.seq) == last for disk in disks)

    def _is_member(self, node_id: int) -> bool:
        return self.newest.driver.replica.journal.table.get(node_id) is not None

    @property
    def disks_are_registered(self) -> bool:
        """Whether every node is running on its registered disk, according to the most up-to-date log."""
        newest = self.newest.driver.replica.journal.table
        return all(newest[node_id].disk_id == self.world.disks[node_id].disk_id for node_id in self.world.present)

    @property
    def newest(self) -> SimNode:
        """The node whose disk has the most up-to-date log, by epoch and then by length."""
        return max(self.world.present.values(), key=_log_of)

    def new_disk_id(self) -> str:
        """Return a disk ID that has not been used before."""
        self.disks += 1
        return f"{NEW_DISK}another-{self.disks}"

    def change_disk(self, node_id: int, disk: Disk) -> None:
        """Kill a node, and restart it later on a different disk."""
        if self.world.nodes[node_id].running:
            self.world.crash(node_id)
        self.world.change_disk(node_id, disk)
        self.revive(node_id)

    def cut(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Drop all traffic for these (sender, receiver) pairs for a while."""
        cut = set(pairs)
        self.world.network.cut |= cut
        self.later(self.random.choice([0.3, 1.0, 3.0]), self.world.network.cut.difference_update, cut)

    def drop_connections(self, node_id: int) -> None:
        """Silently drop a node's established connections, in one direction or in both."""
        directions = self.random.choice([(1,), (-1,), (1, -1), (1, -1)])
        for other in self.others(node_id):
            for direction in directions:
                self.world.network.drop_flow(*(node_id, other)[::direction])

    def block_tcp(self, node_id: int) -> None:
        """Reset or drop a node's connections, and let it open no others until it leaves ``without_tcp``."""
        self.world.network.without_tcp.add(node_id)
        if self.random.random() < 0.5:
            self.drop_connections(node_id)
            return
        for other in self.others(node_id):
            self.world.network.break_link(node_id, other, "the connection was reset")

    def drop_large_packets(self, node_id: int) -> None:
        """Drop a node's large packets until it leaves ``small_mtu``, and submit a transaction that needs them."""
        world = self.world
        world.network.small_mtu.add(node_id)
        asked = self.random.choice(list(world.serving))
        if self.able(asked):
            world.submit(asked, (b"large %d" % len(world.outcomes)).ljust(PACKET_BYTES))

    def part(self, ones: Iterable[int], others: Iterable[int]) -> None:
        """Partition two groups of nodes for a while, and break the links between them."""
        pairs = [(one, other) for one in ones for other in others]
        self.cut(pair for one, other in pairs for pair in ((one, other), (other, one)))
        for one, other in pairs:
            self.world.network.break_link(one, other, "cut off")


# --- announced absences -------------------------------------------------------------------------


@_fault
def announced(injector: FaultInjector, node_id: int) -> None:
    """Announce an absence, wait for the response, and pause the node.

    The pause may be shorter or longer than planned.
    """
    random = injector.random
    expected_s = random.uniform(0.3, 4.0)
    actual_s = expected_s * random.choice([0.2, 0.9, 1.2, 3.0])
    clock_stands = random.random() < 0.3

    def go(change: Absence) -> None:
        injector.freeze(node_id, actual_s, lambda: injector.end(node_id, change.change_id), clock_stands)

    injector.announce(node_id, expected_s, holdable=True, then=go)


@_fault
def punctual(injector: FaultInjector, node_id: int) -> None:
    """Simulate an ideal absence: announce while all nodes are normal, pause only if confirmed, and return on time."""
    expected_s = injector.random.uniform(0.3, 3.0)
    actual_s = expected_s * injector.random.uniform(0.2, 0.9)

    def go(change: Absence) -> None:
        if change.confirmed:
            injector.freeze(node_id, actual_s, lambda: injector.end(node_id, change.change_id))
        else:
            injector.end(node_id, change.change_id, "cancelled")

    if all(node.able and node.driver.replica.own.is_normal for node in injector.world.nodes.values()):
        injector.announce(node_id, expected_s, holdable=True, then=go)


@_fault
def hasty(injector: FaultInjector, node_id: int) -> None:
    """Announce an absence and pause within milliseconds, without waiting for confirmation."""
    expected_s = injector.random.uniform(0.3, 3.0)
    opened: list[Absence] = []
    injector.announce(node_id, expected_s, holdable=False, then=opened.append)

    def end() -> None:
        for change in opened:
            injector.end(node_id, change.change_id)

    actual_s = expected_s * injector.random.uniform(0.5, 2.0)
    injector.later(injector.random.uniform(0.0, 0.02), injector.freeze, node_id, actual_s, end)


@_fault
def late(injector: FaultInjector, node_id: int) -> None:
    """Pause a node, and announce the absence only after it resumes."""
    random = injector.random

    def announce() -> None:
        injector.announce(node_id, 2.0, holdable=False, then=end_later)

    def end_later(change: Absence) -> None:
        injector.later(random.uniform(0.1, 2.0), injector.end, node_id, change.change_id)

    injector.freeze(node_id, random.uniform(0.2, 2.0), announce)


@_fault
def cancelled(injector: FaultInjector, node_id: int) -> None:
    """Announce an absence, then cancel it without pausing."""
    outcome: ChangeOutcome = injector.random.choice(["cancelled", "failed"])
    holdable = injector.random.random() < 0.5
    injector.announce(node_id, 2.0, holdable, lambda change: injector.end(node_id, change.change_id, outcome))


@_fault
def overlapping(injector: FaultInjector, node_id: int) -> None:
    """Announce two overlapping absences of one node. Each absence is updated and ended independently."""
    random = injector.random

    def begin(expected_s: float) -> None:
        injector.announce(node_id, expected_s, holdable=True, then=lambda change: opened(change, expected_s))

    def opened(change: Absence, expected_s: float) -> None:
        injector.later(expected_s * random.uniform(0.3, 1.5), injector.end, node_id, change.change_id)
        injector.later(expected_s * random.uniform(0.1, 1.0), estimate, change)

    def estimate(change: Absence) -> None:
        driver = injector.world.nodes[node_id].driver
        known = any(
            record["change_id"] == change.change_id and not record["outcome"] for record in driver.absences.documents()
        )
        if injector.able(node_id) and known:
            driver.absences.update(change.change_id, random.uniform(0.1, 3.0))

    begin(random.uniform(0.5, 2.0))
    injector.later(random.uniform(0.0, 1.0), begin, random.uniform(0.5, 2.0))
    injector.later(random.uniform(0.0, 2.0), injector.freeze, node_id, random.uniform(0.1, 1.0))


@_fault
def together(injector: FaultInjector, node_id: int) -> None:
    """Announce absences of several nodes at nearly the same time."""
    several = injector.random.sample(list(injector.world.nodes), injector.random.randint(2, len(injector.world.nodes)))
    for each in several:
        injector.later(injector.random.uniform(0.0, 0.05), announced, injector, each)


@_fault
def forgotten(injector: FaultInjector, node_id: int) -> None:
    """Announce an absence and never end it, so that it has to time out."""
    injector.announce(node_id, injector.random.uniform(0.2, 1.0), holdable=False, then=lambda change: None)


@_fault
def lingering(injector: FaultInjector, node_id: int) -> None:
    """Announce an absence long before the pause, and serve clients meanwhile. Sometimes the pause never happens."""
    random = injector.random
    runs_s, away_s = random.uniform(0.5, 5.0), random.choice([0.0, 0.5, 2.0])

    def go(change: Absence) -> None:
        injector.later(runs_s, injector.freeze, node_id, away_s)
        injector.later(runs_s + away_s, injector.end, node_id, change.change_id)

    injector.announce(node_id, runs_s + away_s, holdable=random.random() < 0.5, then=go)


@_fault
def in_turn(injector: FaultInjector, node_id: int) -> None:
    """Make several nodes queue for permission to be absent. Each pauses when permitted, or when its wait times out."""
    random = injector.random
    for each in random.sample(list(injector.world.nodes), random.randint(2, len(injector.world.nodes))):
        injector.later(random.uniform(0.0, 0.05), _hold, injector, each, random.uniform(0.2, 2.0))


def _hold(injector: FaultInjector, node_id: int, expected_s: float) -> None:
    node = injector.world.nodes[node_id]
    if not node.able or injector.faults_stopped:
        return
    hold_s = injector.random.choice([0.0, 0.5, 5.0])
    notice = Notice("migrate_out", {}, "told", True, hold_s, expected_s=expected_s, policy=OPERATOR)
    held = node.driver.absences.hold(notice)
    injector.held.append(held)

    def go(_: Clearance) -> None:
        injector.freeze(node_id, expected_s * injector.random.choice([0.2, 0.9, 1.2]), end)

    def end() -> None:
        if injector.world.nodes[node_id] is node and node.able:
            held.end("done")

    held.go.addCallback(go)


@_fault
def queued(injector: FaultInjector, node_id: int) -> None:
    """Make several nodes queue for an absence, as one backup schedule does. Each pauses only if it is confirmed.

    The requests come at the same moment or shortly after each other, and some are made through another node.
    """
    random, nodes = injector.random, list(injector.world.nodes)
    if all(held.over for held in injector.held):
        gap_s = random.choice([0.0, 0.0, 0.002, 0.02, 0.2])
        for each in random.sample(nodes, random.randint(2, len(nodes))):
            injector.later(random.uniform(0.0, gap_s), _queue, injector, random.choice([each, each, node_id]), each)


def _queue(injector: FaultInjector, asked: int, node_id: int) -> None:
    world = injector.world
    if not injector.able(asked) or injector.faults_stopped:
        return
    notice = Notice("snapshot", {}, "backup", True, QUEUED_S, node_id, expected_s=QUEUED_S, policy=OPERATOR)
    held = world.nodes[asked].driver.absences.hold(notice)
    injector.held.append(held)
    pause_s = injector.random.choice([0.2, 4.0]) * world.config.heartbeat.timeout_s

    def go(clearance: Clearance) -> None:
        if clearance.confirmed:
            round_trip_s = 2 * world.network.conditions.delay_max_s  # the request to the hypervisor
            injector.later(round_trip_s, injector.freeze, node_id, pause_s, end)
        else:
            held.end("cancelled")

    def end() -> None:
        world.nodes[asked].deliver(held.end, "done")

    held.go.addCallback(go)


@_fault
def evacuated(injector: FaultInjector, node_id: int) -> None:
    """Make most or all nodes announce an absence and keep running, as in the live migrations of a host evacuation.

    Some absences are announced through another node.
    """
    random, nodes = injector.random, list(injector.world.nodes)
    gap_s = random.choice([0.0, 0.002, 0.02, 0.2, 1.0])

    def begin(asked: int, member: int, runs_s: float) -> None:
        def end_later(change: Absence) -> None:
            injector.later(runs_s, injector.end, asked, change.change_id)

        injector.announce(asked, QUEUED_S, random.random() < 0.5, end_later, member)

    for each in random.sample(nodes, len(nodes) - random.choice([0, 0, 1])):
        asked = random.choice([each, each, each, node_id])
        injector.later(random.uniform(0.0, gap_s), begin, asked, each, random.choice([0.05, 1.0, 4.0]))


@_fault
def told(injector: FaultInjector, node_id: int) -> None:
    """Make another node announce an absence on this node's behalf.

    Sometimes the node does not actually pause, and sometimes the absence is never ended.
    """
    random = injector.random
    proxy, expected_s = random.choice(injector.others(node_id)), random.uniform(0.2, 3.0)
    away_s = expected_s * random.choice([0.0, 0.2, 0.9, 2.0])
    clock_stands, after_s = random.random() < 0.3, random.choice([0.0, 0.0, 0.05, 0.3])

    def go(change: Absence) -> None:
        injector.later(random.uniform(0.0, 0.1), injector.freeze, node_id, away_s, None, clock_stands)
        if random.random() < 0.7:
            injector.later(random.uniform(0.0, 2 * expected_s), injector.end, proxy, change.change_id)

    if after_s:
        injector.freeze(node_id, away_s or after_s, clock_stands=clock_stands)
    injector.later(after_s, injector.announce, proxy, expected_s, True, go, node_id)


@_fault
def watched(injector: FaultInjector, node_id: int) -> None:
    """Make another node announce this node's pause as it begins, and end the absence before this node resumes.

    Sometimes the node adopts the announcement first, and sometimes its links break, as when its guest is saved.
    """
    world, random, others = injector.world, injector.random, injector.others(node_id)
    proxy, ender, source = random.choice(others), random.choice(others), f"host {random.randrange(2)}"
    if not injector.knows(proxy, node_id) or not injector.able(node_id):
        return
    ends_s, lag_s = random.choice([0.0, 0.01, 0.5, 1.0]), random.choice([0.2, 1.0, 3.0, 5.0, 5.0])
    outcome, policy = random.choice(CHANGE_OUTCOMES), requested_policy(injector.draw_copying())
    notice = Notice("suspend", {}, source, False, member=node_id, expected_s=random.choice([2.0, 6.0]), policy=policy)
    held = world.nodes[proxy].driver.absences.hold(notice)
    injector.held.append(held)

    def pause() -> None:
        injector.freeze(node_id, ends_s + lag_s, clock_stands=random.random() < 0.5)
        for other in others if random.random() < 0.5 and not injector.faults_stopped else ():
            world.network.break_link(node_id, other, "the guest was saved")
        injector.later(ends_s, end)

    def end() -> None:
        if random.random() < 0.5:
            injector.end(proxy, held.change_id, outcome)
        elif injector.knows(ender, node_id):
            with suppress(Unsafe):
                world.nodes[ender].driver.absences.end_from(node_id, source, outcome)

    if random.random() < 0.5:
        pause()
    else:
        injector.cut([(node_id, other) for other in others])  # no other node learns of an adoption
        injector.later(2 * world.network.conditions.delay_max_s, pause)


# --- unannounced pauses ------------------------------------------------------------------------------


@_fault
def frozen(injector: FaultInjector, node_id: int) -> None:
    """Pause a node's process without an announcement."""
    injector.freeze(node_id, injector.random.choice([0.1, 0.3, 1.0, 3.0, 8.0]))


@_fault
def clock_stopped(injector: FaultInjector, node_id: int) -> None:
    """Pause a node's VM together with its clock, so that it cannot detect the pause."""
    injector.freeze(node_id, injector.random.choice([0.1, 0.5, 1.5, 5.0]), clock_stands=True)


@_fault
def noticed(injector: FaultInjector, node_id: int) -> None:
    """Pause a node's VM together with its clock, then report the pause to the node as a platform adapter would."""
    seconds, node = injector.random.choice([0.1, 0.5, 1.5]), injector.world.nodes[node_id]
    notice = partial(_notice, node, seconds)
    injector.freeze(node_id, seconds, notice, clock_stands=True)


def _notice(node: SimNode, seconds: float) -> None:
    if node.able:
        node.driver.was_paused(seconds, "its generation counter has moved")


@_fault
def stuttering(injector: FaultInjector, node_id: int) -> None:
    """Starve a node of CPU time with many short pauses."""
    at_s = 0.0
    for _ in range(10):
        at_s += injector.random.uniform(0.05, 0.4)
        injector.later(at_s, injector.freeze, node_id, injector.random.uniform(0.02, 0.3))


@_fault
def all_frozen(injector: FaultInjector, node_id: int) -> None:
    """Pause all nodes at once, and resume them at different times."""
    for each in injector.world.nodes:
        injector.freeze(each, injector.random.uniform(0.5, 3.0))


# --- crashes and disks --------------------------------------------------------------------------------


@_fault
def crashed(injector: FaultInjector, node_id: int) -> None:
    """Kill a node and restart it later."""
    injector.kill(node_id)


@_fault
def crashed_sending(injector: FaultInjector, node_id: int) -> None:
    """Kill a node in the middle of a step, so that only some of the step's messages are sent."""
    injector.world.nodes[node_id].sends_left = injector.random.randint(0, 12)
    injector.later(0.5, injector.revive, node_id)


@_fault
def all_crashed(injector: FaultInjector, node_id: int) -> None:
    """Kill all nodes at once, as in a power failure."""
    for each in injector.world.nodes:
        injector.kill(each)


@_fault
def stopped(injector: FaultInjector, node_id: int) -> None:
    """Shut a node down cleanly and restart it later."""
    if injector.able(node_id):
        node = injector.world.nodes[node_id]

        def kill(_: None) -> None:
            if node.running:
                injector.kill(node_id)

        injector.stopping.add(node)
        injector.world.stop(node_id).addCallback(kill)


@_fault
def disk_failed(injector: FaultInjector, node_id: int) -> None:
    """Fail the next write to a node's disk. The node stops, and is restarted on the repaired disk."""
    injector.world.disks[node_id].error = OSError("the disk has failed")
    injector.later(0.5, injector.revive, node_id)


@_fault
def disk_slow(injector: FaultInjector, node_id: int) -> None:
    """Slow down a node's disk for a while."""
    injector.world.disk_factor[node_id] = injector.random.choice([10.0, 100.0])
    injector.later(2.0, injector.world.disk_factor.update, {node_id: 1.0})


@_fault
def wiped(injector: FaultInjector, node_id: int) -> None:
    """Restart a node on an empty disk, with a configuration that lists the current members."""
    if injector.is_expendable(node_id):
        injector.world.configure(node_id, injector.newest.node_id)
        injector.change_disk(node_id, Disk(injector.new_disk_id()))


@_fault
def set_back(injector: FaultInjector, node_id: int) -> None:
    """Roll a node's disk back to an earlier copy. The node detects this, because the disk ID changes."""
    past = injector.world.disks[node_id].copy(injector.new_disk_id())
    injector.later(injector.random.choice([0.0, 0.5, 3.0]), _set_back, injector, node_id, past)


def _set_back(injector: FaultInjector, node_id: int, past: Disk) -> None:
    if injector.is_expendable(node_id) and not injector.faults_stopped:
        injector.change_disk(node_id, past)


@_fault
def cloned(injector: FaultInjector, node_id: int) -> None:
    """Replace a node with a clone for a while, then bring the original back.

    The original cannot detect that the clone has voted in later elections. The fault is skipped if there already is a
    clone or the cluster has a single voter, because no protocol could detect those cases.
    """
    is_alone = len(injector.newest.driver.replica.journal.table.voters) < 2
    if injector.originals or is_alone or not injector.disks_are_registered or not injector.is_expendable(node_id):
        return
    original = injector.originals[node_id] = injector.world.disks[node_id]
    injector.change_disk(node_id, original.copy(injector.new_disk_id()))
    injector.later(injector.random.choice([1.0, 4.0]), _remove_clone, injector, node_id)


def _remove_clone(injector: FaultInjector, node_id: int) -> None:
    original = injector.originals.pop(node_id, None)
    if original is not None and injector.disks_are_registered and injector.is_expendable(node_id):
        injector.change_disk(node_id, original)


@_fault
def rolled_back(injector: FaultInjector, node_id: int) -> None:
    """Make some disks silently lose their latest entries, committed or not, without their nodes noticing.

    The other nodes are killed as well and start later, so they can neither detect the loss nor supply the lost entries
    in time.
    """
    world, random = injector.world, injector.random
    victims = random.sample(sorted(world.nodes), random.randint(1, len(world.nodes) - 1))
    past = {victim: world.disks[victim].backup() for victim in victims}
    injector.later(random.choice([0.2, 1.0, 3.0]), _roll_back, injector, past)


def _roll_back(injector: FaultInjector, past: dict[int, Disk]) -> None:
    world, random = injector.world, injector.random
    if injector.faults_stopped:
        return
    for node in world.alive:
        world.crash(node.node_id)
    keeps_promises = random.random() < 0.5  # only the end of the log is lost
    for node_id, disk in past.items():
        if keeps_promises:
            present = world.disks[node_id]
            disk.incarnation, disk.promised_epoch = present.incarnation, max(present.promised_epoch, disk.log_epoch)
        world.change_disk(node_id, disk)
        world.restart(node_id)
    for node_id in sorted(world.nodes.keys() - past.keys()):
        injector.later(random.choice([0.0, 1.0, 3.0]), injector.revive, node_id)


# --- the network ------------------------------------------------------------------------------------------


@_fault
def isolated(injector: FaultInjector, node_id: int) -> None:
    """Cut a node off from all other nodes."""
    injector.part([node_id], injector.others(node_id))


@_fault
def firewalled(injector: FaultInjector, node_id: int) -> None:
    """Cut a node off with a firewall that refuses its connections, so that its peers appear to have crashed."""
    pairs = {(node_id, other) for other in injector.others(node_id)}
    injector.world.network.refused |= pairs
    injector.later(1.0, injector.world.network.refused.difference_update, pairs)
    injector.part([node_id], injector.others(node_id))


@_fault
def split(injector: FaultInjector, node_id: int) -> None:
    """Partition the cluster into two groups."""
    nodes = injector.random.sample(list(injector.world.nodes), len(injector.world.nodes))
    middle = injector.random.randint(1, len(nodes) - 1)
    injector.part(nodes[:middle], nodes[middle:])


@_fault
def bridged(injector: FaultInjector, node_id: int) -> None:
    """Partition the cluster into two groups that can both still reach this node."""
    nodes = injector.others(node_id)
    middle = injector.random.randint(0, len(nodes))
    injector.part(nodes[:middle], nodes[middle:])


@_fault
def ringed(injector: FaultInjector, node_id: int) -> None:
    """Partition the cluster into a ring, in which each node reaches only its two neighbours."""
    nodes = injector.random.sample(list(injector.world.nodes), len(injector.world.nodes))
    for index, one in enumerate(nodes):
        injector.part([one], [other for other in nodes[index + 2 :] if (nodes[0], nodes[-1]) != (one, other)])


@_fault
def one_way(injector: FaultInjector, node_id: int) -> None:
    """Drop the traffic in one direction between this node and one peer."""
    injector.cut([(node_id, injector.random.choice(injector.others(node_id)))])


@_fault
def deaf(injector: FaultInjector, node_id: int) -> None:
    """Drop either all of a node's incoming traffic or all of its outgoing traffic."""
    away = [(node_id, other) for other in injector.others(node_id)]
    injector.cut(away if injector.random.random() < 0.5 else [(other, one) for one, other in away])


@_fault
def clogged(injector: FaultInjector, node_id: int) -> None:
    """Stall some of a node's links for different times, after which their traffic arrives in a burst."""
    now_s = injector.world.clock.seconds()
    for other in injector.others(node_id):
        if injector.random.random() < 0.6:
            injector.world.network.clog(node_id, other, now_s + injector.random.uniform(0.1, 2.0))


@_fault
def slow_link(injector: FaultInjector, node_id: int) -> None:
    """Add latency between this node and one peer for a while."""
    network = injector.world.network
    pair = (node_id, injector.random.choice(injector.others(node_id)))
    network.slow_s.update(dict.fromkeys([pair, pair[::-1]], injector.random.choice([0.02, 0.1, 0.5])))
    for each in (pair, pair[::-1]):
        injector.later(3.0, _remove_delay, network, each)


def _remove_delay(network: SimNetwork, pair: tuple[int, int]) -> None:
    network.slow_s.pop(pair, None)


@_fault
def flapping(injector: FaultInjector, node_id: int) -> None:
    """Break one link repeatedly."""
    other = injector.random.choice(injector.others(node_id))
    for index in range(8):
        injector.later(0.15 * index, injector.world.network.break_link, node_id, other, "flapping")


@_fault
def connections_dropped(injector: FaultInjector, node_id: int) -> None:
    """Silently drop a node's established connections, as the firewall of its new host may after a migration."""
    injector.drop_connections(node_id)


@_fault
def tcp_blocked(injector: FaultInjector, node_id: int) -> None:
    """Block a node's connections for a while, but let its datagrams pass."""
    injector.block_tcp(node_id)
    injector.later(injector.random.choice([0.3, 1.0, 4.0]), injector.world.network.without_tcp.discard, node_id)


@_fault
def small_mtu(injector: FaultInjector, node_id: int) -> None:
    """Drop the large packets to and from a node for a while."""
    injector.drop_large_packets(node_id)
    injector.later(injector.random.choice([0.3, 1.0, 4.0]), injector.world.network.small_mtu.discard, node_id)


@_fault
def contested(injector: FaultInjector, node_id: int) -> None:
    """Pause the master and add uneven delays between all nodes, to provoke competing elections."""
    world, random = injector.world, injector.random
    master = world.master() or node_id
    for one in world.nodes:
        for other in injector.others(one):
            world.network.slow_s[one, other] = random.choice([0.0, 0.05, 0.3, 1.0])
            injector.later(random.uniform(2.0, 4.0), _remove_delay, world.network, (one, other))
    injector.freeze(master, random.uniform(1.0, 4.0))


# --- membership changes ---------------------------------------------------------------------------------------


@_fault
def joined(injector: FaultInjector, node_id: int) -> None:
    """Add a member or a learner, and start it."""
    world = injector.world
    asked, member = injector.random.choice(list(world.nodes)), max(world.nodes) + 1
    if len(world.present) < NODES_MAX and injector.able(asked):
        role = injector.random.choice([Role.MEMBER, Role.MEMBER, Role.LEARNER])
        change = ChangeMember(MemberChange.ADD, member, f"node{member}", f"127.0.0.1:{8400 + member}", role)
        world.change_member(asked, change).addErrback(_swallow, Unsafe, NoQuorum, OutcomeUnknown)


@_fault
def left(injector: FaultInjector, node_id: int) -> None:
    """Ask the cluster either to remove this node or to promote it to a voter."""
    world = injector.world
    asked = injector.random.choice(list(world.nodes))
    if len(world.present) > 2 and injector.able(asked):
        what = injector.random.choice([MemberChange.REMOVE, MemberChange.PROMOTE])
        world.change_member(asked, ChangeMember(what, node_id)).addErrback(_swallow, Unsafe, NoQuorum, OutcomeUnknown)


# --- operator actions -----------------------------------------------------------------------------------------


@_fault
def moved(injector: FaultInjector, node_id: int) -> None:
    """Request a handover to this node, as an operator would. Sometimes the node lags, and clients write meanwhile."""
    world, random = injector.world, injector.random
    master, timeout_s = world.master(), world.config.heartbeat.timeout_s
    if master not in (0, node_id) and random.random() < 0.5:
        world.disk_factor[node_id] = random.uniform(0.5, 2.5) * timeout_s / world.mean_sync_s
        injector.later(timeout_s / 4, world.disk_factor.update, {node_id: 1.0})
        _write(injector, master)
        for other in world.serving:
            injector.later(random.uniform(0.0, timeout_s), _write, injector, other)
    _request_handover(injector, node_id)


def _write(injector: FaultInjector, node_id: int) -> None:
    if node_id in injector.world.serving and injector.able(node_id) and not injector.faults_stopped:
        injector.world.submit(node_id, b"during a handover %d" % len(injector.world.outcomes))


def _request_handover(injector: FaultInjector, node_id: int) -> None:
    asked = injector.random.choice(list(injector.world.nodes))
    if injector.knows(asked, node_id):
        moving = injector.world.nodes[asked].driver.move_master(node_id)
        moving.addErrback(_swallow, Unsafe, NoQuorum, OutcomeUnknown)


@_fault
def restless(injector: FaultInjector, node_id: int) -> None:
    """Crash a node, then change masters many times while it is down.

    The node misses more epochs than the master can list in one START message.
    """
    if injector.restless or not injector.world.nodes[node_id].running:
        return
    injector.restless = True
    injector.world.crash(node_id)
    _repeat_handovers(injector, node_id, MOVES)


def _repeat_handovers(injector: FaultInjector, absent: int, moves: int) -> None:
    if moves == 0 or not injector.restless:
        injector.restless = False
        injector.revive(absent)
        return
    world = injector.world
    to = injector.random.choice([other for other in injector.others(absent) if other != world.master()] or [absent])
    if injector.able(to) and to in world.serving:
        _request_handover(injector, to)
        world.submit(to, b"%.6f" % world.clock.seconds())
    injector.later(injector.world.config.heartbeat.interval_s, _repeat_handovers, injector, absent, moves - 1)
