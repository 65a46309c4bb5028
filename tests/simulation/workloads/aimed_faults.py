"""Faults that strike at the moments at which a protocol is most fragile, each followed by reads on all nodes.

Such a moment lasts for about one round trip, so a fault at a random time rarely meets it.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from tests.simulation.faults.injection import FAULTS, FaultInjector
from tests.simulation.workloads.kv_clients import KvClients
from txvbcast.core.base.effects import Effect, Install, ReadLog, ReadSnapshot, Send
from txvbcast.core.base.inputs import Input, Submitted
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv import decode_operations
from txvbcast.wire.kv_operations import UpdateLeases
from txvbcast.wire.messages import Fetch, Forward, Grant, Handoff, Order, QuorumCheck, Read, Start, Stored

#: The moments that a node's effect or outgoing message marks.
MARKS: Final[dict[type, str]] = {
    Start: "term",
    Grant: "term",
    Handoff: "term",
    QuorumCheck: "confirmation",
    Order: "order",
    Stored: "write",
    Read: "request",
    Forward: "request",
    Fetch: "fetch",
    ReadLog: "transfer",
    ReadSnapshot: "transfer",
    Install: "transfer",
}
#: The kinds of moment, each with the fault that it gets most often, because that leaves its work half done.
#: Those that keep the master come last, since a new term would clear whatever they leave behind.
MOMENTS: Final = {
    "acknowledgement": "crashed",
    "term": "frozen",
    "confirmation": "suspended",
    "resumption": "links_reset",
    "order": "stranded",
    "request": "isolated",
    "write": "left_behind",
    "transfer": "links_reset",
    "fetch": "suspended",
    "expiry": "disks_slow",
}
#: The moments that occur only during the recovery from another fault.
AFTERMATH: Final = ("term", "resumption", "transfer", "fetch")
#: The longest wait for a moment or a recovery, in heartbeat timeouts.
WAIT_TIMEOUTS: Final = 10
USUAL_FAULT_SHARE: Final = 0.5
#: The time for which a resumed node serves its clients before it reads from its peers.
HEAD_START_S: Final = 0.0001
READ_TIMEOUT_S: Final = 4.0
#: The writes that a stranded node receives. On a master, they leave entries that its successor lacks.
STRANDED_WRITES: Final = 6


class AimedFaults(SimObserver):
    """Waits for a random kind of moment, strikes the node that has reached it or the master, and reads everywhere.

    Resumptions and new terms are followed by reads even without a fault.

    :param every_s: the mean time between two faults.
    """

    def __init__(self, injector: FaultInjector, random: Random, every_s: float, clients: KvClients) -> None:
        self.world = injector.world
        self._injector = injector
        self._random = random
        self._every_s = every_s
        self._clients = clients
        clients.on_acknowledged = self._on_acknowledged
        self._moments = random.sample(list(MOMENTS), random.choice([3, 5, len(MOMENTS)]))
        self._awaited: set[str] = set()
        self._is_random = True
        self._epoch = 0
        self.world.clock.post(1.5, self._arm)

    def strike_in_turn(self) -> None:
        """Strike at each kind of moment once, and let the cluster recover in between.

        Overlapping faults often hide a bug: a stale read, for example, needs a majority that has moved on.
        """
        self._is_random, self._awaited = False, set()
        for moment in (each for each in MOMENTS if each not in AFTERMATH):
            self._wait(lambda: all(node.able for node in self.world.alive) and self.world.settled())
            self._awaited = {moment}
            self._wait(lambda: not self._awaited)
            self._awaited = {self._random.choice(AFTERMATH)} if self._random.random() < 0.3 else set()

    def _wait(self, condition: Callable[[], bool]) -> None:
        for _ in range(10 * WAIT_TIMEOUTS):
            self.world.run(self.world.config.heartbeat.timeout_s / 10)
            if condition():
                return

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            subject = effect.message if type(effect) is Send else effect
            if type(subject) in MARKS:
                self._reach(MARKS[type(subject)], node)
            if type(subject) is Start and subject.epoch > self._epoch:
                self._epoch = subject.epoch
                self.world.clock.post(0.0, self._read_everywhere)
        if type(event) is Submitted and UpdateLeases in map(type, decode_operations(event.items)):
            self._reach("expiry", node)

    def on_answer(self, outcome: Outcome) -> None:
        if isinstance(outcome.answer, Committed) and outcome.node_id in self.world.nodes:
            self._on_acknowledged(self.world.nodes[outcome.node_id])

    def _on_acknowledged(self, node: SimNode) -> None:
        """Handle a write's acknowledgement. On the master, no other node knows yet that it has committed."""
        if node.driver.view.term is not None or self._random.random() < 0.2:
            self._reach("acknowledgement", node)

    def on_thaw(self, node: SimNode) -> None:
        if not node.deaf and self._random.random() < 0.85:
            node.deafen()
            self.world.clock.post(HEAD_START_S, node.listen)
        self.world.clock.post(0.0, self._read_everywhere)
        self._reach("resumption", node)

    def _reach(self, moment: str, node: SimNode) -> None:
        """Strike after the node's current step or a little later, if this kind of moment is awaited."""
        if moment in self._awaited:
            self._awaited.remove(moment)
            delay_s = self._random.choice([0, 0, 2]) * self.world.network.conditions.delay_max_s
            self.world.clock.post(
                delay_s * self._random.random() if self._is_random else 0.0, self._strike, moment, node
            )

    def _arm(self) -> None:
        if self._is_random and not self._injector.faults_stopped:
            self._awaited.add(self._random.choice(self._moments))
            self.world.clock.post(self._random.expovariate(1 / self._every_s), self._arm)

    def _strike(self, moment: str, node: SimNode) -> None:
        world, injector, random = self.world, self._injector, self._random
        if injector.faults_stopped or not node.able:
            return
        kind, victim, timeout_s = MOMENTS[moment], node.node_id, world.config.heartbeat.timeout_s
        if self._is_random and random.random() > USUAL_FAULT_SHARE:
            kind = random.choice([*MOMENTS.values()])
            victim = random.choice([victim, node.driver.view.master or victim])
        world.note(f"aimed_{moment} at node {victim}: {kind}")
        if kind == "suspended":
            injector.freeze(victim, random.uniform(4, 8) * timeout_s, clock_stands=True)
            world.nodes[victim].loses_packets = False  # the replies to what it has just sent wait for it
        elif kind == "left_behind":  # it may need a snapshot when it resumes
            injector.freeze(victim, random.uniform(4, 6) * timeout_s)
            injector.part([victim], injector.others(victim))
            injector.later(2 * timeout_s, self._clients.outdate_history)
        elif kind == "stranded":
            self._strand(victim, timeout_s)
        elif kind == "links_reset":
            for other in injector.others(victim):
                world.network.break_link(victim, other, "the connection was reset")
        elif kind == "disks_slow":  # requests time out, but the master stays
            world.disk_factor.update(dict.fromkeys(world.disks, random.uniform(2.0, 4.0) / world.mean_sync_s))
            injector.later(0.1, world.disk_factor.update, dict.fromkeys(world.disks, 1.0))
        else:
            FAULTS[kind](injector, victim)
        self._read_everywhere()

    def _strand(self, victim: int, timeout_s: float) -> None:
        """Cut a node off while it receives writes, and let it miss more than one term."""
        injector, network, others = self._injector, self.world.network, self._injector.others(victim)
        pairs = {pair for other in others for pair in ((victim, other), (other, victim))}
        network.cut |= pairs
        injector.later(5 * timeout_s, network.cut.difference_update, pairs)
        for number in range(STRANDED_WRITES):
            injector.later(number * timeout_s / 20, self._write, victim)
        injector.later(4 * timeout_s, self._depose, others)

    def _depose(self, candidates: Sequence[int]) -> None:
        for node_id in () if self._injector.faults_stopped else candidates:
            if self.world.nodes[node_id].driver.view.term is not None:
                self._injector.kill(node_id)

    def _write(self, node_id: int) -> None:
        if node_id in self.world.serving and self._injector.able(node_id) and not self._injector.faults_stopped:
            self.world.submit(node_id, b"k0=stranded %d" % len(self.world.outcomes))

    def _read_everywhere(self) -> None:
        for node in self.world.serving.values():
            if node.able and not self._injector.faults_stopped:
                self.world.read(node.node_id, b"k0", READ_TIMEOUT_S)
                self._clients.probe(node)
