"""Tests of the time for which a node has lacked a committed entry, in a simulated cluster."""

from collections import deque
from types import SimpleNamespace
from typing import Any

import attrs
from twisted.trial import unittest

from tests.simulation.machines.impairments import Cycle, Machines
from tests.simulation.world import World
from txvbcast.config import HeartbeatConfig
from txvbcast.core.base import journal
from txvbcast.core.replication import follower
from txvbcast.node.receive_lag import MARKS_MAX, ReceiveLag
from txvbcast.wire.messages import Message, Standing


class LagCase(unittest.SynchronousTestCase):
    """Three nodes, of which node 1 is the master. The links to node 3 can be congested, but datagrams still pass."""

    def setUp(self) -> None:
        self.world = World(1, 3)
        self.settle()
        self.machines, self.driver = Machines(self.world), self.world.nodes[3].driver
        self.delay_s, self.queued = 0.0, deque[tuple[float, int, Message]]()
        self.send = self.world.network.send
        self.patch(self.world.network, "send", self.queue)

    def settle(self) -> None:
        self.world.run_until(lambda: self.world.quiet() and self.world.master() == 1, 60.0, "settled", every_s=0.05)

    def queue(self, sender: int, to: int, message: Message) -> None:
        if to == 3 and (self.delay_s or self.queued):
            self.queued.append((self.world.clock.seconds(), sender, message))
        else:
            self.send(sender, to, message)

    def spend(self, seconds: float, through: int = 0) -> list[bool]:
        """Let time pass, and return for each tenth of a second whether node 3 was far behind.

        :param through: the node that takes a write in each of them, or 0.
        """
        found = []
        for _ in range(round(10 * seconds)):
            if through:
                self.world.submit(through, b"k=v")
            while self.queued and self.queued[0][0] + self.delay_s <= self.world.clock.seconds():
                _, sender, message = self.queued.popleft()
                self.send(sender, 3, message)
            self.world.run(0.1)
            found.append(bool(self.driver.lag_reason()))
        return found

    def miss_an_entry(self) -> None:
        self.delay_s = 1000.0
        self.spend(0.1, through=1)
        self.spend(0.1)

    @property
    def lag_s(self) -> float:
        lag = self.driver.status()["receive_lag"]
        assert lag is not None
        return lag["lag_ms"] / 1000


class CongestedLinkTests(LagCase):
    def test_node_is_far_behind_from_five_seconds_until_the_entry_arrives(self) -> None:
        self.miss_an_entry()
        self.assertFalse(any(self.spend(4.7)))
        self.assertTrue(self.spend(0.3)[-1])
        self.assertIn("1 committed entry, the oldest for 5.", self.driver.lag_reason())
        row = self.driver.status()["members"][2]
        self.assertEqual((row["standing"], row["lag"], row["queue_entries"]), ("normal", 1, None))
        self.delay_s = 0.0
        self.assertFalse(any(self.spend(1.0)))
        self.assertEqual(self.driver.status()["receive_lag"], {"entries": 0, "lag_ms": 0, "limit_ms": 5000})

    def test_limit_is_two_heartbeat_timeouts_if_that_is_longer(self) -> None:
        heartbeat = HeartbeatConfig(interval_s=self.driver.config.heartbeat.interval_s, timeout_s=4.0)
        self.driver.reconfigure(attrs.evolve(self.driver.config, heartbeat=heartbeat))
        self.miss_an_entry()
        self.assertFalse(any(self.spend(7.7)))
        self.assertTrue(self.spend(0.3)[-1])

    def test_node_keeps_its_standing_and_its_vote(self) -> None:
        self.world.events.clear()
        self.delay_s = 1000.0
        self.assertTrue(self.spend(10.0, through=1)[-1])
        member = self.world.nodes[1].driver.view.table[3]
        self.assertEqual((member.standing, member.voter, self.driver.view.is_normal), (Standing.NORMAL, True, True))
        self.assertEqual([event for _, _, event in self.world.events], [])

    def test_steady_lag_below_the_limit_never_counts(self) -> None:
        self.delay_s = 4.5
        self.assertFalse(any(self.spend(20.0, through=1)))
        self.assertApproximates(self.lag_s, 4.5, 0.3)
        self.assertLess(len(self.driver.receive_lag._marks), 50)

    def test_steady_lag_above_the_limit_counts_without_a_break(self) -> None:
        self.delay_s = 5.5
        self.assertTrue(all(self.spend(20.0, through=1)[55:]))

    def test_node_that_gains_ground_recovers_before_it_has_every_entry(self) -> None:
        self.delay_s = 8.0
        self.assertTrue(self.spend(10.0, through=1)[-1])
        self.delay_s = 2.0
        self.assertFalse(any(self.spend(5.0, through=1)))
        self.assertGreater(self.lag_s, 1.0)

    def test_change_of_master_does_not_restart_the_time(self) -> None:
        self.miss_an_entry()
        self.spend(3.0)
        self.machines.move_master(2)
        self.assertTrue(self.spend(2.2)[-1])
        self.assertEqual(self.driver.view.live_master, 2)
        self.delay_s = 0.0
        self.assertFalse(self.spend(2.0)[-1])

    def test_entry_that_is_not_committed_does_not_count(self) -> None:
        self.machines.change(2, disk_hangs=True)
        self.miss_an_entry()
        self.assertFalse(any(self.spend(8.0)))
        self.assertGreater(self.driver.replica.follower.ordered, self.driver.view.tail)

    def test_time_in_a_partition_does_not_count_for_entries_that_were_unknown(self) -> None:
        self.world.network.isolate(3)
        self.spend(8.0, through=1)
        self.world.network.heal()
        self.assertFalse(any(self.spend(3.0, through=1)))


class OwnMachineTests(LagCase):
    def test_stop_of_the_node_neither_counts_nor_restarts_the_time(self) -> None:
        self.miss_an_entry()
        self.spend(3.0)
        self.world.freeze(3)
        self.spend(4.0)
        self.world.thaw(3)
        self.assertFalse(any(self.spend(1.5)))
        self.assertTrue(self.spend(0.5)[-1])

    def test_stops_that_are_charged_as_cpu_time_do_not_count(self) -> None:
        self.miss_an_entry()
        self.machines.change(3, cpu_stalls=Cycle(2.0, 0.5, is_charged=True))
        self.assertFalse(any(self.spend(15.0)))

    def assert_lags_without_counting(self) -> None:
        self.assertFalse(any(self.spend(10.0, through=1)))
        self.assertGreater(self.world.nodes[1].driver.view.committed, self.driver.view.stored + 60)
        self.assertLess(self.lag_s, 0.5)

    def test_entries_that_wait_for_a_hanging_disk_do_not_count(self) -> None:
        self.machines.change(3, disk_hangs=True)
        self.assert_lags_without_counting()

    def test_entries_for_which_a_hanging_disk_leaves_no_room_do_not_count(self) -> None:
        self.patch(journal, "WRITES_MAX", 4)
        self.patch(follower, "AHEAD_MAX", 8)
        self.machines.change(3, disk_hangs=True)
        self.assert_lags_without_counting()
        self.assertGreater(self.driver.view.master_committed, self.driver.view.received)

    def test_congested_link_counts_although_the_disk_is_always_writing(self) -> None:
        self.machines.change(3, sync_s=0.3)
        self.delay_s = 6.0
        self.assertTrue(all(self.spend(15.0, through=1)[60:]))


class MarkTests(unittest.SynchronousTestCase):
    """A node with ten ticks per second, which learns of one commit in each."""

    def setUp(self) -> None:
        self.view: Any = SimpleNamespace(
            master=1, master_committed=0, committed=0, received=0, awaits_data=True, waits_for_own_disk=False,
            tick_s=0.1, config=SimpleNamespace(heartbeat=HeartbeatConfig()),
        )  # fmt: skip
        self.view.entries_to_receive = lambda seq: seq - self.view.received
        self.lag, self.now_s = ReceiveLag(self.view), 0.0

    def tick(self, count: int, took_s: float = 0.1) -> None:
        for _ in range(count):
            self.view.master_committed += 1
            self.now_s += took_s
            self.lag.on_tick(self.now_s)

    def test_long_lag_needs_few_marks_and_is_understated_only_slightly(self) -> None:
        self.tick(6000)
        self.assertEqual(len(self.lag._marks), MARKS_MAX)
        self.assertEqual(self.lag.to_json(), {"entries": 6000, "lag_ms": 599_900, "limit_ms": 5000})
        for missing in (5000, 1000, 100, 55, 45):
            self.view.received = self.view.master_committed + 1 - missing
            self.tick(1)
            true_ms = 100 * (missing - 1)
            self.assertTrue(0.93 * true_ms <= self.lag.to_json()["lag_ms"] <= true_ms, (missing, self.lag.to_json()))

    def test_entries_that_have_arrived_since_the_last_tick_have_no_lag(self) -> None:
        self.tick(60)
        self.view.received = 60
        self.assertEqual(self.lag.to_json(), {"entries": 0, "lag_ms": 0, "limit_ms": 5000})

    def test_slightly_late_ticks_of_a_busy_node_count_in_full(self) -> None:
        self.tick(31, took_s=0.2)
        self.assertEqual(self.lag.to_json()["lag_ms"], 6000)

    def test_entries_that_a_recovery_has_given_up_are_forgotten(self) -> None:
        self.tick(60)
        self.view.master = self.view.master_committed = 0
        self.view.awaits_data = False
        self.lag.on_tick(self.now_s)
        self.assertTrue(self.lag.reason())
        self.view.master = 2
        self.lag.on_tick(self.now_s)
        self.assertEqual(self.lag.to_json(), {"entries": 0, "lag_ms": 0, "limit_ms": 5000})
