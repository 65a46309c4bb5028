"""Simulation tests that failure detection raises no false alarms and works without datagrams."""

import attrs
from twisted.trial import unittest

from tests.simulation.world import World
from tests.tiers import THOROUGH, extended
from txvbcast.config import HeartbeatConfig, ProtocolConfig, QuorumConfig, ResponseTimeoutConfig
from txvbcast.sim.base.network import Conditions
from txvbcast.wire.messages import Mode

IDLE_S = 600.0 if THOROUGH else 150.0


class LivenessTests(unittest.SynchronousTestCase):
    def idle_alarms(self, conditions: Conditions, seconds: float) -> list[object]:
        """Run an idle, settled cluster and return the kinds of its failure and master change events."""
        world = World(3, 3, conditions)
        world.run_until(world.settled, 10.0, "settled")
        world.events.clear()
        world.run(seconds)
        return [event["kind"] for _, _, event in world.events if event["kind"] in ("node_failed", "master_changed")]

    @extended
    def test_idle_cluster_raises_no_alarm(self) -> None:
        self.assertEqual(self.idle_alarms(Conditions(), IDLE_S), [])

    @extended
    def test_losing_a_third_of_datagrams_raises_no_alarm(self) -> None:
        self.assertEqual(self.idle_alarms(Conditions(datagram_loss=0.33), IDLE_S), [])

    def test_losing_all_datagrams_raises_no_alarm(self) -> None:
        self.assertEqual(self.idle_alarms(Conditions(datagram_loss=1.0), 120.0), [])

    def test_crash_is_detected_without_datagrams(self) -> None:
        world = World(3, 3, Conditions(datagram_loss=1.0))
        world.run_until(world.settled, 10.0, "settled")
        world.events.clear()
        world.crash(3)
        world.run(3.0)
        self.assertIn("node_failed", [event["kind"] for _, _, event in world.events])

    def test_pauses_of_half_a_timeout_raise_no_alarm(self) -> None:
        world = World(4, 3)
        world.run_until(world.settled, 10.0, "settled")
        world.events.clear()
        for round_number in range(30):
            node_id = 1 + round_number % 3
            world.freeze(node_id)
            world.run(world.config.heartbeat.timeout_s / 2)
            world.thaw(node_id)
            world.run(1.0)
        kinds = [event["kind"] for _, _, event in world.events]
        self.assertNotIn("node_failed", kinds)
        self.assertNotIn("master_changed", kinds)

    def upgrade(self, datagram_loss: float) -> list[tuple[int, str]]:
        """Shorten the heartbeat timeout in a rolling restart, and return the alarms raised between restarts."""
        earlier = ProtocolConfig(1, (), heartbeat=HeartbeatConfig(interval_s=0.1, timeout_s=0.8))
        world = World(7, 3, Conditions(datagram_loss=datagram_loss), config=earlier)
        world.run_until(world.settled, 10.0, "settled")
        world.config = attrs.evolve(world.config, heartbeat=HeartbeatConfig(interval_s=0.05, timeout_s=0.4))
        alarms: list[tuple[int, str]] = []
        for node_id in (3, 2, 1):
            world.crash(node_id)
            world.restart(node_id)
            world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "settled after the restart")
            world.events.clear()
            world.run(60.0)
            kinds = [event["kind"] for _, _, event in world.events]
            alarms += [(node_id, kind) for kind in kinds if kind in ("node_failed", "master_changed")]
        return alarms

    @extended
    def test_mixed_timeouts_raise_no_alarm_even_without_datagrams(self) -> None:
        self.assertEqual((self.upgrade(0.1), self.upgrade(1.0)), ([], []))

    def time_of_vote(self, response_timeout: ResponseTimeoutConfig) -> float:
        """Return how long a 2pc transaction takes during a member's announced absence."""
        world = World(5, 3, config=ProtocolConfig(1, (), response_timeout=response_timeout))
        world.run_until(world.settled, 10.0, "settled")
        world.nodes[3].driver.absences.begin("migrate_out", 5.0)
        world.run(0.1)
        world.freeze(3)
        outcome = world.submit(2, b"vote", Mode.TWO_PHASE)
        world.run_until(lambda: outcome.answer is not None, 5.0, "an answer")
        self.assertEqual(outcome.kind, "committed")
        return outcome.ended_s - outcome.began_s

    def test_vote_waits_for_inactive_member_only_as_long_as_configured(self) -> None:
        self.assertLess(self.time_of_vote(ResponseTimeoutConfig()), 0.1)
        patient_s = self.time_of_vote(ResponseTimeoutConfig(normal_s=1.0, inactive_s=0.4))
        self.assertGreater(patient_s, 0.4)
        self.assertLess(patient_s, 0.6)

    def one_after_the_other(self, last_man_standing: bool) -> str:
        """Crash two of three nodes in turn, and return the outcome of a transaction on the remaining node."""
        quorum = QuorumConfig(last_man_standing=last_man_standing)
        world = World(6, 3, config=ProtocolConfig(1, (), quorum=quorum))
        world.run_until(world.settled, 10.0, "settled")
        for node_id in (3, 2):
            world.crash(node_id)
            world.run(2.0)
        outcome = world.submit(1, b"alone", timeout_s=1.0)
        world.run(2.0)
        for node_id in (3, 2):
            world.restart(node_id)
        world.run_until(world.quiet, 30.0, "all nodes are back")
        world.check()
        voters = {node.driver.replica.journal.table.voters for node in world.nodes.values()}
        self.assertEqual(voters, {(1, 2, 3)})
        return outcome.kind

    def test_last_node_commits_only_with_last_man_standing(self) -> None:
        self.assertEqual(self.one_after_the_other(last_man_standing=True), "committed")
        self.assertEqual(self.one_after_the_other(last_man_standing=False), "NoQuorum")
