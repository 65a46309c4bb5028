"""A cluster keeps its guarantees while nodes are congested, in simulations that force the congestion signal."""

from __future__ import annotations

from collections.abc import Iterable
from random import Random

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.tiers import THOROUGH, cpu_bound, extended
from txvbcast.core.transactions import participant
from txvbcast.errors import Committed
from txvbcast.node import apply_loop, backpressure
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.options import Options
from txvbcast.sim.slices import SlowApplies
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.world import World
from txvbcast.wire.messages import Standing

#: The interval of a congested node's polls. The production value would make these tests slow.
POLL_S = 0.01
PAYLOAD = b"k=" + bytes(1000)


class LaggingFollowerTests(SynchronousTestCase):
    """A follower discards ORDERs once two entries are waiting."""

    def form(self, nodes: int) -> None:
        self.patch(apply_loop, "FETCH_BYTES_MAX", 2 * len(PAYLOAD))
        self.world = World(1, nodes)
        self.world.run_until(self.world.quiet, 30.0, "the cluster is idle", every_s=0.05)
        self.master = self.world.master()
        self.followers = sorted(self.world.nodes.keys() - {self.master})
        self.prompt_s = self.world.config.heartbeat.timeout_s / 2

    def lag(self, *followers: int, writes: int = 10) -> None:
        """Congest followers for good, and let their logs fall behind the master's."""
        for node in followers:
            self.world.nodes[node].driver.backpressure.signals = [lambda: True]
            self.world.nodes[node].driver.slice_pause_s = POLL_S
        for number in range(writes):
            self.world.submit(self.master, PAYLOAD + b"%d" % number, timeout_s=30.0)
            self.world.run(0.03)
        tail = self.world.nodes[self.master].driver.view.tail
        self.assertTrue(all(self.world.nodes[node].driver.view.tail < tail for node in followers))

    def announce(self, node: int) -> None:
        """Announce an absence, check that the cluster records it promptly, and pause the node."""
        begun = self.world.nodes[node].driver.absences.begin("migrate_out", expected_s=20.0)
        self.world.run(self.prompt_s)
        self.successResultOf(begun)
        self.assertIs(self.world.nodes[node].driver.view.applied_table[node].standing, Standing.INACTIVE)
        self.world.freeze(node)

    def check_write(self, node: int) -> None:
        outcome = self.world.submit(node, b"k=small")
        self.world.run(self.prompt_s)
        self.assertIsInstance(outcome.answer, Committed)

    def test_follower_of_two_nodes_announces_without_waiting_for_its_watches(self) -> None:
        self.form(2)
        self.lag(*self.followers)
        self.announce(*self.followers)
        self.check_write(self.master)

    def test_master_hands_over_although_all_followers_lag(self) -> None:
        self.form(3)
        self.lag(*self.followers)
        self.announce(self.master)
        self.assertIn(self.world.master(), self.followers)

    def test_follower_catches_up_when_the_other_one_announces(self) -> None:
        self.patch(participant, "LAGGING_BYTES_MAX", 2 * len(PAYLOAD))  # the master then sends it no ORDERs
        self.form(3)
        self.lag(self.followers[0], writes=30)
        self.announce(self.followers[1])
        tails = {node.driver.view.tail for node in self.world.nodes.values()}
        self.assertEqual(len(tails), 1)

    def test_write_through_a_follower_that_has_lagged_for_long_commits_before_it_catches_up(self) -> None:
        """A cancelled lock waiter deletes its key only once, so rejecting that write would leave the lock blocked."""
        self.form(3)
        follower = self.followers[0]
        self.lag(follower)
        self.world.run(3 * backpressure.WAIT_S_MAX)
        master = self.world.nodes[self.master].driver
        applied = master.applied
        request = self.world.submit(follower, b"k=late", timeout_s=60.0)
        self.world.run_until(lambda: master.applied > applied, 0.5, "the write is applied", every_s=0.05)
        self.assertIsNone(request.answer)
        self.assertLess(self.world.nodes[follower].driver.applied, applied)

    def test_writes_beyond_the_flight_limit_commit_through_lagging_followers(self) -> None:
        """A flight is outstanding until its own node has caught up to it, so later ones cannot be sent before that."""
        for count in (1, 2):
            self.form(3)
            self.lag(*self.followers[:count], writes=60)
            self.world.run(3 * backpressure.WAIT_S_MAX)
            outcomes = []
            for number in range(self.world.config.limits.flights + 4):
                outcomes += [self.world.submit(k, b"k=%d %d" % (k, number)) for k in self.followers[:count]]
                self.world.run(0.1)
            self.world.run(count * backpressure.WAIT_S_MAX + self.prompt_s)  # if both lag, the commit waits too
            applied = {payload for _, payload in self.world.nodes[self.master].recorder.applied}
            self.assertEqual([each.payload for each in outcomes if each.payload not in applied], [])
            self.assertTrue(self.world.nodes[self.followers[0]].driver.backpressure.is_paused)


class RandomCongestion(SlowApplies):
    """Congests each node for half of the time, until the faults end. The checks allow for it as for slices.

    :ivar holds: the number of steps that a node has taken while it held messages.
    :ivar pauses: likewise, while an entry was waiting.
    """

    def __init__(self, seed: int) -> None:
        super().__init__(seed, longest_s=1.0)
        self.holds = self.pauses = 0
        self._periods = Random(f"congestion {seed}")
        self._is_over = False

    def on_world(self, world: Cluster) -> None:
        self.world, world.longest_apply_s = world, 1.0

    def on_life(self, node: SimNode) -> None:
        is_on, until_s = False, 0.0

        def is_congested() -> bool:
            nonlocal is_on, until_s
            if (now_s := self.world.clock.seconds()) >= until_s:
                is_on, until_s = not is_on, now_s + self._periods.uniform(0.0, self._periods.choice((0.02, 0.2, 1.0)))
            return is_on and not self._is_over

        node.driver.backpressure.signals, node.driver.slice_pause_s = [is_congested], POLL_S

    def on_step(self, node: SimNode, event: object, effects: object) -> None:
        self.holds += bool(node.driver.backpressure.held)
        self.pauses += node.driver.backpressure.is_paused

    def on_fault(self, what: str) -> None:
        self._is_over |= what == "peace"


@extended
@cpu_bound
class RandomRunTests(SynchronousTestCase):
    def run_seeds(self, seeds: Iterable[int], count: int, has_bookings: bool) -> None:
        """Run the first ``count`` seeds whose verdict does not depend on the speed of the nodes."""
        self.patch(backpressure, "PAUSE_S", POLL_S)
        self.patch(apply_loop, "FETCH_BYTES_MAX", 3000)
        runs = []
        for seed in seeds:
            options = Options.draw(seed)
            if options.lasting or options.starved or options.platforms or bool(options.bookings) != has_bookings:
                continue
            runs.append(RandomCongestion(seed))
            options = attrs.evolve(options, rate=min(options.rate, 40), seconds=min(options.seconds, 12), aimed=False)
            Swarm(seed, options, runs[-1:]).run()
            if len(runs) == count:
                break
        self.assertGreater(min(sum(run.holds for run in runs), sum(run.pauses for run in runs)), 0)

    def test_invariants_hold_under_faults(self) -> None:
        self.run_seeds(range(1000), 30 if THOROUGH else 2, has_bookings=False)

    def test_no_seat_is_sold_twice(self) -> None:
        self.run_seeds(range(1000), 15 if THOROUGH else 1, has_bookings=True)
