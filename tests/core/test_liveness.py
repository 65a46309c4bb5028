"""Tests of peer silence timers and the detection of a node's own pauses."""

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.config import HeartbeatConfig
from txvbcast.core.node_states.liveness import LATENESS_DECAY, STOPPED_AFTER_TIMEOUTS, TICKS_PER_HEARTBEAT, Liveness

#: Binary fractions, so that sums of them are exact.
HEARTBEAT = HeartbeatConfig(interval_s=0.5, timeout_s=4.0)
TICK_S = 0.25
STOPPED_S = 2.0


class LivenessTests(unittest.TestCase):
    """A node that starts tracking peers 2 and 3 at second 100."""

    def setUp(self) -> None:
        self.now_s = 100.0
        self.liveness = Liveness(HEARTBEAT)
        self.liveness.begin(self.now_s, (2, 3))
        self.liveness.on_tick(self.now_s)

    def tick(self, late_s: float = 0.0) -> float:
        """Run the next tick ``late_s`` late, and return the detected pause."""
        self.now_s += TICK_S + late_s
        return self.liveness.on_tick(self.now_s)

    def test_tick_and_pause_threshold_follow_from_the_heartbeat_settings(self) -> None:
        self.assertEqual(self.liveness.tick_s, TICK_S)
        self.assertEqual(TICK_S * TICKS_PER_HEARTBEAT, HEARTBEAT.interval_s)
        self.assertEqual(STOPPED_S, STOPPED_AFTER_TIMEOUTS * HEARTBEAT.timeout_s)

    def test_silence_is_counted_from_the_last_message_or_the_start(self) -> None:
        self.liveness.on_heard(2, 103.0)
        self.assertEqual(self.liveness.silence_s(2, 105.0), 2.0)
        self.assertEqual(self.liveness.silence_s(3, 105.0), 5.0)
        self.assertEqual(self.liveness.silence_s(9, 105.0), 0.0, "an unknown peer is never silent")

    def test_begin_restarts_all_silence_timers(self) -> None:
        self.liveness.begin(105.0, (2, 3))
        self.assertEqual([self.liveness.silence_s(peer, 106.0) for peer in (2, 3)], [1.0, 1.0])

    def test_punctual_ticks_do_not_extend_the_timeout(self) -> None:
        self.assertEqual([self.tick() for _ in range(5)], [0.0] * 5)
        self.assertEqual(self.liveness.timeout_s, HEARTBEAT.timeout_s)

    def test_early_tick_does_not_change_the_timeout(self) -> None:
        self.assertEqual(self.tick(-0.125), 0.0)
        self.assertEqual(self.liveness.timeout_s, HEARTBEAT.timeout_s)

    def test_first_tick_is_never_late(self) -> None:
        fresh = Liveness(HEARTBEAT)
        self.assertEqual(fresh.on_tick(1e6), 0.0)
        self.assertEqual(fresh.leeway_s, 0.0)

    def test_late_tick_extends_the_timeout_and_the_extension_decays(self) -> None:
        self.assertEqual(self.tick(0.5), 0.0)
        self.assertEqual(self.liveness.timeout_s, 4.5)
        self.tick()
        self.assertEqual(self.liveness.timeout_s, 4.0 + 0.5 * LATENESS_DECAY)
        self.tick(0.5)
        self.assertEqual(self.liveness.timeout_s, 4.5)
        for _ in range(5000):
            self.tick()
        self.assertAlmostEqual(self.liveness.timeout_s, 4.0, places=3)

    def test_tick_late_by_half_a_timeout_is_not_a_pause(self) -> None:
        self.assertEqual(self.tick(STOPPED_S), 0.0)
        self.assertEqual(self.liveness.timeout_s, 6.0)
        self.assertEqual(self.liveness.silence_s(2, self.now_s), self.now_s - 100.0)

    def test_later_tick_is_a_pause_and_restarts_the_silence_timers(self) -> None:
        self.assertEqual(self.tick(3.0), 3.0)
        self.assertEqual([self.liveness.silence_s(peer, self.now_s) for peer in (2, 3)], [0.0, 0.0])
        self.assertEqual(self.liveness.timeout_s, 4.0, "a pause must not extend the timeout")
        self.assertEqual(self.tick(), 0.0)

    def test_recurring_pause_of_any_length_counts_as_one_heartbeat_interval(self) -> None:
        for pause_s in (3.0, 8.0, 1024.0):
            self.setUp()
            self.tick(pause_s)
            self.tick(pause_s)
            self.assertEqual(self.liveness.silence_s(2, self.now_s), TICK_S + HEARTBEAT.interval_s, pause_s)

    def test_recurring_pause_restarts_the_timer_of_a_peer_that_was_heard_since_the_previous_one(self) -> None:
        self.tick(8.0)
        self.tick()
        self.liveness.on_heard(2, self.now_s)
        self.tick(8.0)
        silences = [self.liveness.silence_s(peer, self.now_s) for peer in (2, 3)]
        self.assertEqual(silences, [0.0, 2 * TICK_S + HEARTBEAT.interval_s])

    def test_only_a_short_pause_right_after_another_means_throttling(self) -> None:
        self.tick(3.0)
        self.tick(3.0)
        self.assertTrue(self.liveness.is_throttled)
        self.tick(8.0)
        self.assertFalse(self.liveness.is_throttled)
        self.liveness.on_stopped(self.now_s, 0.0)  # an adapter reports the same pause
        self.assertFalse(self.liveness.is_throttled)

    def test_pause_keeps_the_set_of_tracked_peers(self) -> None:
        self.liveness.on_heard(4, self.now_s)
        self.tick(3.0)
        self.assertEqual(sorted(self.liveness.heard_s), [2, 3, 4])

    @examples()
    @given(st.lists(st.floats(0, 3), max_size=20))
    def test_timeout_is_extended_by_at_most_the_pause_threshold(self, lateness: list[float]) -> None:
        self.setUp()
        for late_s in lateness:
            self.tick(late_s)
            self.assertTrue(HEARTBEAT.timeout_s <= self.liveness.timeout_s <= HEARTBEAT.timeout_s + STOPPED_S)


class RemovedMemberTests(unittest.SynchronousTestCase):
    def test_stalled_link_of_a_removed_member_is_forgotten(self) -> None:
        liveness = Liveness(HeartbeatConfig())
        liveness.stalled.update((2, 3))
        liveness.await_only((2,))
        self.assertEqual(liveness.stalled, {2})
