"""Tests of detecting a slow disk, late timers and slow links, on a simulated clock."""

from collections.abc import Callable
from itertools import product
from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.core.base.inputs import Slowness
from txvbcast.node.absence.shedding import Shedding
from txvbcast.node.link_monitor import LinkSample
from txvbcast.node.slowness import LOG_INTERVAL_S, WINDOW_S, SlownessMonitor
from txvbcast.runtime.histogram import Histogram
from txvbcast.sim.base.cpu import TimerSleeper

HEALTHY = {"sync_ms": 0, "late_ms": 0, "links": [{"node_id": 2, "round_trip_ms": 0, "retransmissions": 0}]}


def always(at_ms: int) -> bool:
    return True


class MonitorCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock, self.writes, self.cpu_s = Clock(), Histogram(()), 0.0
        self.machine = Clock()
        self.link: LinkSample | None = LinkSample()
        self.heartbeat = SimpleNamespace(timeout_s=0.4)
        view = SimpleNamespace(node_id=1, member_ids=[1, 2], config=SimpleNamespace(heartbeat=self.heartbeat))
        self.logged = self.enterContext(capturedLogs())
        self.reports: list[Slowness | None] = []
        sleeper = TimerSleeper(self.machine)
        self.monitor = SlownessMonitor(
            view, self.writes, lambda peer: self.link, self.clock, lambda: self.cpu_s, sleeper, self.reports.append
        )
        self.monitor.start()
        self.run_for(20)

    def run_for(
        self,
        seconds: float,
        sync_ms: int = 10,
        runs: Callable[[int], bool] = always,
        round_trip_s: float = 0.05,
        loses_every_ms: int = 0,
        packets: int = 1,
        cpu: float = 0.1,
        machine_runs: Callable[[int], bool] | None = None,
    ) -> None:
        """Run in steps of 10 ms, with continuous writes unless ``sync_ms`` is 0, and ``packets`` in each step.

        :param runs: whether the reactor's timers run in a step.
        :param machine_runs: whether the machine runs in a step, if that differs.
        """
        began_s = self.clock.seconds()
        for at_ms in range(10, round(seconds * 1000) + 1, 10):
            self.cpu_s += cpu / 100
            if sync_ms and at_ms % sync_ms == 0:
                self.writes.observe(sync_ms / 1000)
            if self.link is not None:
                losses = self.link.losses + bool(loses_every_ms and at_ms % loses_every_ms == 0)
                received, sent = self.link.received + 100 * packets, self.link.sent + packets
                self.link = LinkSample(received, sent, round_trip_s=round_trip_s, losses=losses)
            if (machine_runs or runs)(at_ms):
                self.machine.advance(began_s + at_ms / 1000 - self.machine.seconds())
            if runs(at_ms):
                self.clock.advance(began_s + at_ms / 1000 - self.clock.seconds())

    def assert_healthy(self) -> None:
        self.assertEqual((self.monitor.to_json(), self.logged), (HEALTHY, []))

    def assert_warned(self, text: str) -> None:
        (line,) = self.logged
        self.assertIs(line["log_level"], LogLevel.warn)
        self.assertIn(text, formatEvent(line))


class DiskTests(MonitorCase):
    def test_slow_syncs_are_reported_until_the_disk_recovers(self) -> None:
        for sync_ms in (100, 300, 1500):
            self.run_for(6, sync_ms)
            self.assertEqual(self.monitor.to_json(), {**HEALTHY, "sync_ms": sync_ms})
            self.run_for(11)
            self.assertEqual(self.monitor.to_json(), HEALTHY)
        self.assert_warned("the disk is slow: recent synced writes took about 100 ms")

    def test_one_stall_is_not_slowness(self) -> None:
        self.run_for(8, 8000)
        self.run_for(1, 100)
        self.assert_healthy()

    def test_rare_slow_writes_are_reported_and_later_forgotten(self) -> None:
        for _ in range(5):
            self.run_for(0.3, 300)
            self.run_for(8, 0)
        self.assertEqual(self.monitor.to_json()["sync_ms"], 300)
        self.run_for(60, 0)
        self.assertEqual(self.monitor.to_json(), HEALTHY)

    def test_lasting_slowness_is_logged_once_per_interval(self) -> None:
        self.run_for(1.5 * LOG_INTERVAL_S, 300)
        self.assertEqual(len(self.logged), 2)


class TimerTests(MonitorCase):
    def test_throttling_is_reported_whatever_its_period(self) -> None:
        for period_ms in (50, 100, 250, 1000):
            self.run_for(8, runs=lambda at_ms, period_ms=period_ms: at_ms % period_ms == 0)
            self.assertTrue(0 < self.monitor.to_json()["late_ms"] < period_ms, period_ms)
            self.run_for(11)
            self.assertEqual(self.monitor.to_json(), HEALTHY)
        self.assert_warned("short of CPU")

    def test_recurring_stops_are_reported(self) -> None:
        self.run_for(12, runs=lambda at_ms: at_ms % 2000 >= 600)
        self.assert_warned("short of CPU")

    def test_throttling_is_blamed_on_neither_disk_nor_network(self) -> None:
        self.run_for(20, 100, runs=lambda at_ms: at_ms % 100 == 0, round_trip_s=0.12)
        self.assertEqual({**self.monitor.to_json(), "late_ms": 0}, HEALTHY)
        self.assert_warned("short of CPU")

    def test_one_pause_and_its_recovery_are_not_slowness(self) -> None:
        for pause_s in (0.5, 5, 9, 30, 600):
            self.clock.advance(pause_s)
            self.run_for(1.2, 100, runs=lambda at_ms: at_ms % 100 == 0, round_trip_s=0.3, loses_every_ms=50)
            self.assert_healthy()
            self.run_for(11)

    def test_timers_that_the_nodes_own_work_delays_are_not_reported(self) -> None:
        self.run_for(20, runs=lambda at_ms: at_ms % 100 == 0, cpu=0.9, machine_runs=always)
        self.assert_healthy()

    def test_throttling_that_counts_as_cpu_time_is_reported_until_only_own_work_remains(self) -> None:
        self.run_for(8, runs=lambda at_ms: at_ms % 100 == 0, cpu=1.0)
        self.assert_warned("short of CPU")
        self.run_for(11, runs=lambda at_ms: at_ms % 100 == 0, cpu=1.0, machine_runs=always)
        self.assertEqual(self.monitor.to_json(), HEALTHY)

    def test_one_pause_of_a_busy_node_is_not_slowness(self) -> None:
        for pause_ms in (500, 1900, 5000):
            self.run_for(3, runs=lambda at_ms: at_ms % 100 == 0, cpu=1.0, machine_runs=always)
            self.run_for(pause_ms / 1000, runs=lambda at_ms: False, cpu=1.0)
            self.run_for(11, runs=lambda at_ms: at_ms % 100 == 0, cpu=1.0, machine_runs=always)
        self.assertFalse(any(each.cpu for each in self.reports if each))

    def test_sleeper_runs_only_while_timers_are_late(self) -> None:
        self.assertEqual(self.machine.getDelayedCalls(), [])
        self.run_for(2, runs=lambda at_ms: at_ms % 100 == 0)
        self.assertEqual(len(self.machine.getDelayedCalls()), 1)
        self.run_for(WINDOW_S + 1)
        self.assertEqual(self.machine.getDelayedCalls(), [])

    def test_stopping_cancels_the_timer_and_the_sleeper(self) -> None:
        self.run_for(2, runs=lambda at_ms: at_ms % 100 == 0)
        self.monitor.stop()
        self.assertEqual((self.clock.getDelayedCalls(), self.machine.getDelayedCalls()), ([], []))


class StarvationTests(MonitorCase):
    def throttle(self, seconds: float, period_ms: int, cpu: float = 0.1) -> None:
        self.run_for(seconds, runs=lambda at_ms: at_ms % period_ms == 0, cpu=cpu)

    def was_starved(self) -> bool:
        return any(each.starved_ms for each in self.reports if each)

    def test_severe_throttling_is_reported_before_it_counts_as_starvation(self) -> None:
        for period_ms in (100, 200, 250, 1000):
            self.reports.clear()
            self.throttle(5, period_ms)
            self.assertEqual((self.reports[-1].cpu, self.was_starved()), (True, False))
            self.throttle(1, period_ms)
            self.assertTrue(self.was_starved(), period_ms)
            self.run_for(0.4)
            self.assertEqual(self.reports[-1].starved_ms, 0)
            self.run_for(11)

    def test_throttling_that_counts_as_cpu_time_is_reported_before_any_node_counts_as_starved(self) -> None:
        for period_ms in (100, 200, 250, 1000):
            self.reports.clear()
            self.throttle(5, period_ms, cpu=1.0)
            self.assertEqual((self.reports[-1].cpu, self.was_starved()), (True, False), period_ms)
            self.throttle(3, period_ms, cpu=1.0)
            self.assertTrue(self.was_starved(), period_ms)
            self.run_for(1, cpu=1.0)
            self.assertEqual(self.reports[-1].starved_ms, 0)
            self.run_for(11)

    def test_throttle_that_stretches_reactor_turns_to_seconds_is_starvation_and_no_pause(self) -> None:
        for cpu in (0.05, 1.0):
            self.reports.clear()
            self.run_for(16, runs=lambda ms: ms % 4000 == 0, cpu=cpu, machine_runs=lambda ms: ms % 200 == 0)
            self.assertTrue(self.reports[-1].cpu and self.was_starved(), cpu)
            self.run_for(20)

    def test_reactor_turns_of_seconds_on_a_working_machine_are_no_starvation(self) -> None:
        for cpu in (0.05, 1.0):
            self.run_for(16, runs=lambda at_ms: at_ms % 4000 == 0, cpu=cpu, machine_runs=always)
        self.assertFalse(self.was_starved())

    def test_pause_that_ends_a_throttle_withdraws_the_report_although_the_sleeper_has_not_woken_yet(self) -> None:
        self.throttle(8, 200, cpu=1.0)
        self.run_for(1, runs=lambda at_ms: False, cpu=1.0, machine_runs=lambda at_ms: at_ms % 200 == 0)
        self.cpu_s += 4
        self.clock.advance(4)
        self.assertIsNone(self.reports[-1])

    def test_slightly_late_timers_rare_stops_and_own_work_are_no_starvation(self) -> None:
        self.throttle(30, 40)
        self.run_for(30, runs=lambda at_ms: at_ms % 1500 >= 350)
        self.run_for(30, runs=lambda at_ms: at_ms % 200 == 0, cpu=0.9, machine_runs=always)
        self.assertFalse(self.was_starved())

    def test_pause_between_brief_throttles_is_no_starvation(self) -> None:
        for pause_s in (1, 3, 6, 60):
            self.throttle(2, 200)
            self.clock.advance(pause_s)
            self.throttle(2, 200)
            self.run_for(5)
        self.assertFalse(self.was_starved())

    def test_report_is_withdrawn_after_a_pause_until_there_are_new_samples(self) -> None:
        self.clock.advance(3)
        self.run_for(3)
        self.assertIsNone(self.reports[-1])
        self.run_for(4)
        self.assertEqual(self.reports[-1], Slowness())

    def test_report_has_the_slow_disk_and_links(self) -> None:
        self.run_for(8, 100, round_trip_s=0.2, loses_every_ms=10)
        self.assertEqual(self.reports[-1], Slowness(disk=True, slow_links=frozenset({2}), lossy_links=frozenset({2})))


class SevereStarvationTests(MonitorCase):
    """The monitor's samples decide whether the node sends calls away."""

    def setUp(self) -> None:
        super().setUp()
        shedding, self.verdicts = Shedding(self.clock), []

        def on_sample(late_s: float, is_starved: bool) -> None:
            shedding.on_sample(late_s, is_starved)
            self.verdicts.append(shedding.is_due)

        self.monitor.on_sample = on_sample

    def throttle(self, seconds: float, period_ms: int, turn_ms: int, cpu: float, running_ms: int = 10) -> list[bool]:
        """Run the machine once per period, and the reactor's timers once per turn. Return the verdicts."""
        self.verdicts.clear()
        self.run_for(
            seconds,
            cpu=cpu,
            runs=lambda at_ms: at_ms % turn_ms < running_ms,
            machine_runs=lambda at_ms: at_ms % period_ms < running_ms,
        )
        return self.verdicts

    def test_short_stops_that_stretch_every_reactor_turn_are_severe_until_they_end(self) -> None:
        """No single stop is long enough, so only the reactor's timers show how little CPU the node has."""
        for cpu, turn_ms in product((0.02, 1.0), (500, 1000, 3000)):
            self.throttle(6, 100, turn_ms, cpu)
            self.assertEqual(set(self.throttle(12, 100, turn_ms, cpu)), {True}, (cpu, turn_ms))
            self.run_for(1.5)
            self.assertFalse(self.verdicts[-1])
            self.run_for(WINDOW_S)

    def test_throttled_turn_of_many_seconds_stays_severe_although_the_sleeper_was_last_punctual(self) -> None:
        self.throttle(6, 100, 1000, cpu=0.02)
        self.run_for(12, cpu=0.02, runs=lambda ms: ms == 12_000, machine_runs=lambda ms: ms % 200 == 0 or ms > 9000)
        self.assertTrue(self.verdicts[-1])

    def test_long_stops_of_a_guest_count_before_three_reactor_turns_have_ended(self) -> None:
        self.assertTrue(self.throttle(3, 500, 1500, cpu=1.0)[-1])

    def test_mild_throttle_is_not_severe_even_with_an_occasional_long_turn(self) -> None:
        for cpu in (0.15, 1.0):
            for _ in range(5):
                self.assertNotIn(True, self.throttle(6, 120, 120, cpu, running_ms=20))
                self.assertNotIn(True, self.throttle(1.2, 120, 1200, cpu, running_ms=20))

    def test_own_work_is_not_severe(self) -> None:
        for turn_ms in (500, 3000):
            self.assertNotIn(True, self.throttle(12, 10, turn_ms, cpu=1.0))

    def test_isolated_stuns_are_not_severe(self) -> None:
        for cpu, stun_ms in product((0.1, 1.0), (500, 1500, 5000)):
            self.run_for(30, cpu=cpu, runs=lambda at_ms, stun_ms=stun_ms: at_ms % (stun_ms + 3000) >= stun_ms)
        self.assertNotIn(True, self.verdicts)


class LinkTests(MonitorCase):
    def test_long_round_trips_are_reported_while_the_link_exists(self) -> None:
        self.run_for(6, round_trip_s=0.2)
        self.assertEqual(self.monitor.to_json()["links"], [{"node_id": 2, "round_trip_ms": 200, "retransmissions": 0}])
        self.assert_warned("the link to node 2 is slow: recent round trips took about 200 ms")
        self.link = None
        self.run_for(1)
        self.assertEqual(self.monitor.to_json(), HEALTHY)

    def test_longer_heartbeat_timeout_allows_longer_round_trips(self) -> None:
        self.heartbeat.timeout_s = 5.0
        self.run_for(20, round_trip_s=0.2)
        self.assert_healthy()

    def test_retransmissions_are_counted(self) -> None:
        self.run_for(6, loses_every_ms=10)
        self.run_for(1)
        self.assertEqual(self.monitor.to_json()["links"], [{"node_id": 2, "round_trip_ms": 0, "retransmissions": 600}])
        self.assert_warned("the link to node 2 is losing packets")

    def test_rare_losses_in_heavy_traffic_are_not_reported(self) -> None:
        self.run_for(20, loses_every_ms=100, packets=100)
        self.assert_healthy()

    def test_single_retransmissions_count_only_on_a_quiet_link(self) -> None:
        self.run_for(20, loses_every_ms=500)
        self.assert_healthy()
        for _ in range(20):
            self.run_for(0.5, loses_every_ms=500, packets=0)
            self.run_for(0.01)
        self.assert_warned("losing packets")

    def test_retransmissions_to_a_paused_peer_are_not_reported(self) -> None:
        self.run_for(8, loses_every_ms=200, packets=0, round_trip_s=0.3)
        self.run_for(1)
        self.assert_healthy()

    def test_reopened_link_is_measured_from_its_own_counters(self) -> None:
        self.link = LinkSample()
        self.run_for(6, loses_every_ms=100)
        self.assert_warned("losing packets")
