"""Test the failure detector under scheduling noise: random process stalls and lost datagrams, but no failures.

A failure detector must not mistake a starved host for a dead one. An overcommitted host often stalls a guest briefly,
and occasionally for a large fraction of a second, so the stall lengths have a heavy tail. Here every node of a healthy
cluster stalls independently in this way. Any report of a failed member or a new master is a false alarm.

The tolerated stall is about two heartbeat intervals shorter than the timeout. The last heartbeat can be one interval
old when a stall begins, and the next can take another interval. Lost datagrams, late reads and consecutive stalls use
up any remaining margin.
"""

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final

import attrs

from tests.simulation.world import World
from txvbcast.config import HeartbeatConfig, ProtocolConfig
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, TimerFired
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode

#: Kinds of event that are false alarms in a healthy cluster.
ALARMS: Final = ("node_failed", "master_changed", "quorum_lost")
#: Time limit for a new cluster to settle before the noise starts, in seconds.
START_S = 10.0
#: Time limit for the cluster to settle after the noise ends, in seconds.
SETTLE_S = 10.0


@attrs.frozen
class Noise:
    """The parameters of the scheduling noise. Times are in seconds.

    Stall lengths follow a Pareto distribution. They are at least ``least_s``, exceed x with probability ``(least_s / x)
    ** tail``, and are capped at the worst length.

    :ivar stall_every_s: the mean time between stalls, during which a process handles neither timers nor input.
    :ivar deaf_every_s: the mean time between periods in which a process runs its timers but reads no input.
    :ivar datagram_loss: the probability that a datagram is lost.
    """

    stall_every_s: float = 0.1
    stall_worst_s: float = 0.5
    deaf_every_s: float = 1.0
    deaf_worst_s: float = 0.1
    least_s: float = 0.002
    tail: float = 1.2
    datagram_loss: float = 0.03

    def length_s(self, random: Random, worst_s: float) -> float:
        """Draw the length of a stall, capped at ``worst_s``."""
        return min(self.least_s * random.paretovariate(self.tail), worst_s)


@attrs.frozen
class NoiseResult:
    """The result of running a healthy cluster under random process stalls, to test its failure detector.

    :ivar alarms: the virtual time and description of each false alarm and each transaction that did not commit.
    :ivar outcomes: the number of transactions with each outcome.
    :ivar stalls: for each threshold in milliseconds, the number of stalls that lasted at least that long.
    :ivar stalled: the fraction of time that nodes spent stalled.
    :ivar longest_silence_s: the longest time, seen at a tick, for which a node had not heard from a monitored peer.
    :ivar nearest: the largest ratio of such a silence to the timeout in effect at that tick.
    """

    virtual_s: float
    cpu_s: float
    alarms: tuple[tuple[float, str], ...]
    outcomes: Mapping[str, int]
    stalls: Mapping[int, int]
    stalled: float
    longest_silence_s: float
    nearest: float
    trace_hash: str


#: Thresholds for counting stalls, in milliseconds.
STEPS_MS = (10, 50, 100, 200, 300, 400, 500, 600, 700, 800)


class Silences(SimObserver):
    """An observer that measures how close any node comes to timing out a peer."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Reset the measurements."""
        self.longest_s = 0.0
        self.nearest = 0.0

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """On each timer tick, record the time since the node last heard from each peer that it monitors."""
        if not isinstance(event, TimerFired) or event.key != TICK:
            return
        replica = node.driver.replica
        liveness, now_s = replica.liveness, node.clock.seconds()
        heard = replica.context.others if replica.term is not None else (replica.master,)
        for peer in heard:
            silence_s = liveness.silence_s(peer, now_s)
            self.longest_s = max(self.longest_s, silence_s)
            self.nearest = max(self.nearest, silence_s / liveness.timeout_of(peer))


class NoisyCluster:
    """A healthy cluster under scheduling noise and a light load, determined by one seed.

    :param heartbeat: the heartbeat settings to test.
    :param rate: the total number of transactions per second. They cycle through the commit modes.
    """

    def __init__(
        self,
        seed: int = 1,
        nodes: int = 3,
        heartbeat: HeartbeatConfig | None = None,
        noise: Noise | None = None,
        rate: float = 2.0,
    ) -> None:
        self.noise = noise or Noise()
        self.rate = rate
        self._random = Random(f"noise {seed}")
        self._stalls: Counter[int] = Counter()
        self._stalled_s = 0.0
        self._number = 0
        self._ended = False
        self._silences = Silences()
        config = ProtocolConfig(1, (), heartbeat=heartbeat or HeartbeatConfig())
        self.world = World(seed, nodes, config=config, observers=(self._silences,))

    def run(self, seconds: float) -> NoiseResult:
        """Apply noise for ``seconds`` of virtual time, let the cluster settle, and return the result.

        :raises Violation: if an invariant is violated.
        :raises AssertionError: if the cluster does not settle.
        """
        world, began_s = self.world, time.process_time()
        world.run_until(world.settled, START_S, "settled at the beginning", 0.05)
        world.events.clear()
        self._silences.reset()
        world.network.conditions = Conditions(datagram_loss=self.noise.datagram_loss)
        for node in world.nodes.values():
            self._later(self.noise.stall_every_s, self._stall, node)
            self._later(self.noise.deaf_every_s, self._deafen, node)
        self._later(1 / self.rate, self._load)
        world.run(seconds)
        self._ended = True
        world.network.conditions = Conditions()
        world.run_until(world.quiet, SETTLE_S, "settled after the noise", 0.05)
        world.check()
        return self._result(seconds, time.process_time() - began_s)

    def _later(self, mean_s: float, function: Callable[..., None], *args: object) -> None:
        self.world.clock.post(self._random.expovariate(1 / mean_s), function, *args)

    # --- the noise ------------------------------------------------------------------------

    def _stall(self, node: SimNode) -> None:
        if self._ended:
            return
        length_s = self.noise.length_s(self._random, self.noise.stall_worst_s)
        self._stalled_s += length_s
        self._stalls.update(step_ms for step_ms in STEPS_MS if length_s * 1000 >= step_ms)
        node.freeze()
        self.world.clock.post(length_s, self._resume, node)

    def _resume(self, node: SimNode) -> None:
        node.thaw()
        self._later(self.noise.stall_every_s, self._stall, node)

    def _deafen(self, node: SimNode) -> None:
        if self._ended:
            return
        node.deafen()
        self.world.clock.post(self.noise.length_s(self._random, self.noise.deaf_worst_s), self._listen, node)

    def _listen(self, node: SimNode) -> None:
        node.listen()
        self._later(self.noise.deaf_every_s, self._deafen, node)

    # --- the load -------------------------------------------------------------------------

    def _load(self) -> None:
        if self._ended:
            return
        self._number += 1
        node = self._random.choice(list(self.world.nodes.values()))
        mode = tuple(Mode)[self._number % len(Mode)]
        # A client's request is delayed like any other input.
        node.deliver(self._submit, node, b"%d" % self._number, mode)
        self._later(1 / self.rate, self._load)

    def _submit(self, node: SimNode, payload: bytes, mode: Mode) -> None:
        self.world.submit(node.node_id, payload, mode)

    # --- results ----------------------------------------------------------------------------

    def _result(self, seconds: float, cpu_s: float) -> NoiseResult:
        world = self.world
        alarms = [
            (at_s, f"node {node_id}: {event['kind']} {event['node_id']}: {event['reason']}")
            for at_s, node_id, event in world.events
            if event["kind"] in ALARMS
        ]
        heard = [
            (outcome.ended_s, f"a client of node {outcome.node_id}: {outcome.kind}: {outcome.answer}")
            for outcome in world.outcomes
            if outcome.kind != "committed"
        ]
        return NoiseResult(
            seconds,
            cpu_s,
            tuple(sorted(alarms + heard)),
            Counter(outcome.kind for outcome in world.outcomes),
            dict(sorted(self._stalls.items())),
            self._stalled_s / (seconds * len(world.nodes)),
            self._silences.longest_s,
            self._silences.nearest,
            world.network.digest(),
        )
