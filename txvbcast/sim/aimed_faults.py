"""Faults that strike at the moments at which a protocol is most fragile, each followed by reads on all nodes.

Such a moment lasts for about one round trip, so a fault at a random time rarely meets it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from txvbcast.core.effects import Effect, Install, ReadLog, ReadSnapshot, Send
from txvbcast.core.inputs import Input, Submitted
from txvbcast.errors import Committed
from txvbcast.sim.faults import FAULTS, FaultInjector
from txvbcast.sim.node import SimNode
from txvbcast.sim.outcomes import Outcome
from txvbcast.sim.watch import Watcher
from txvbcast.wire.kv import decode_operations
from txvbcast.wire.kv_operations import UpdateLeases
from txvbcast.wire.messages import Forward, Grant, Handoff, QuorumCheck, Read, Start

#: The moments that a node's effect or outgoing message marks.
MARKS: Final[dict[type, str]] = {
    Start: "term",
    Grant: "term",
    Handoff: "term",
    QuorumCheck: "confirmation",
    Read: "request",
    Forward: "request",
    ReadLog: "transfer",
    ReadSnapshot: "transfer",
    Install: "transfer",
}
MOMENTS: Final = ("acknowledgement", "confirmation", "expiry", "request", "resumption", "term", "transfer")
#: The faults that take effect at once. Repeated names are drawn more often.
STRIKES: Final = ("crashed", "crashed", "suspended", "suspended", "frozen", "isolated", "links_reset", "disks_slow")
#: The time for which a resumed node serves its clients before it reads from its peers.
HEAD_START_S: Final = 0.0001
READ_TIMEOUT_S: Final = 4.0


class AimedFaults(Watcher):
    """Waits for a random kind of moment, strikes the node that has reached it or the master, and reads everywhere.

    Resumptions and new terms are followed by reads even without a fault.

    :param every_s: the mean time between two faults.
    :param probe: sends further reads to a running node.
    """

    def __init__(
        self, injector: FaultInjector, random: Random, every_s: float, probe: Callable[[SimNode], None]
    ) -> None:
        self.world = injector.world
        self._injector = injector
        self._random = random
        self._every_s = every_s
        self._probe = probe
        self._moments = random.sample(MOMENTS, random.choice([2, 3, len(MOMENTS)]))
        self._awaited: set[str] = set()
        self._epoch = 0
        self.world.clock.post(1.5, self._arm)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            subject = effect.message if type(effect) is Send else effect
            if type(subject) in MARKS:
                self.reach(MARKS[type(subject)], node)
            if type(subject) is Start and subject.epoch > self._epoch:
                self._epoch = subject.epoch
                self.world.clock.post(0.0, self._read_everywhere)
        if type(event) is Submitted and UpdateLeases in map(type, decode_operations(event.items)):
            self.reach("expiry", node)

    def on_answer(self, outcome: Outcome) -> None:
        if isinstance(outcome.answer, Committed) and outcome.node_id in self.world.nodes:
            self.on_acknowledged(self.world.nodes[outcome.node_id])

    def on_acknowledged(self, node: SimNode) -> None:
        """Handle a write's acknowledgement. On the master, no other node knows yet that it has committed."""
        if node.driver.view.term is not None or self._random.random() < 0.2:
            self.reach("acknowledgement", node)

    def on_thaw(self, node: SimNode) -> None:
        if not node.deaf and self._random.random() < 0.7:
            node.deafen()
            self.world.clock.post(HEAD_START_S, node.listen)
        self.world.clock.post(0.0, self._read_everywhere)
        self.reach("resumption", node)

    def reach(self, moment: str, node: SimNode) -> None:
        """Strike after the node's current step or a little later, if this kind of moment is awaited."""
        if moment in self._awaited:
            self._awaited.remove(moment)
            delay_s = self._random.choice([0, 0, 0, 2]) * self.world.network.conditions.delay_max_s
            self.world.clock.post(delay_s * self._random.random(), self._strike, moment, node)

    def _arm(self) -> None:
        if not self._injector.faults_stopped:
            self._awaited.add(self._random.choice(self._moments))
            self.world.clock.post(self._random.expovariate(1 / self._every_s), self._arm)

    def _strike(self, moment: str, node: SimNode) -> None:
        world, injector, random = self.world, self._injector, self._random
        if injector.faults_stopped or not node.able:
            return
        kind, timeout_s = random.choice(STRIKES), world.config.heartbeat.timeout_s
        victim = random.choice([node.node_id, node.driver.view.master or node.node_id])
        world.note(f"aimed_{moment} at node {victim}: {kind}")
        if kind == "suspended":
            injector.freeze(victim, random.uniform(2, 8) * timeout_s, clock_stands=True)
        elif kind == "links_reset":
            for other in injector.others(victim):
                world.network.break_link(victim, other, "the connection was reset")
        elif kind == "disks_slow":  # requests time out, but the master stays
            world.disk_factor.update(dict.fromkeys(world.disks, random.uniform(1.0, 4.0) / world.mean_sync_s))
            injector.later(0.1, world.disk_factor.update, dict.fromkeys(world.disks, 1.0))
        else:
            FAULTS[kind](injector, victim)
        self._read_everywhere()

    def _read_everywhere(self) -> None:
        for node in self.world.serving.values():
            if node.able and not self._injector.faults_stopped:
                self.world.read(node.node_id, b"k0", READ_TIMEOUT_S)
                self._probe(node)
