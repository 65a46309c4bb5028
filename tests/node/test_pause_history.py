"""Tests of the record of unannounced pauses."""

from typing import Any

from twisted.logger import capturedLogs
from twisted.trial import unittest

from tests.node.test_absences import AbsencesCase
from tests.store.samples import absence
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.node.absence.pause_history import DAY_S, LATE_REPORT_S, STORED_PER_DAY_MAX, PauseHistory
from txvbcast.node.metrics import NodeMetrics

NOW_S = 100.0 * DAY_S


class ClusterTests(AbsencesCase):
    def counts(self) -> tuple[int, int]:
        self.until(self.world.quiet, "everything is settled")
        pauses = self.world.nodes[2].driver.history()["pauses"]
        return pauses["announced"], len(pauses["unannounced"])

    def test_unannounced_pause_counts_once_and_survives_a_restart(self) -> None:
        for _ in range(2):
            self.world.nodes[2].driver.was_paused(2.0, "its marker has moved")
        self.assertEqual(self.counts(), (0, 1))
        self.assertEqual(self.world.nodes[2].driver.node_metrics.unannounced_pauses, 1)
        held = self.hold(3)  # the record is saved with the next write
        self.until(lambda: 3 in self.clearances, "the answer")
        held.end("done")
        self.assertEqual(self.counts(), (0, 1))
        self.world.crash(2)
        self.world.restart(2)
        self.assertEqual(self.counts(), (0, 1))
        self.assertEqual(self.world.nodes[2].driver.history()["absences"], [])

    def test_pause_during_an_absence_is_announced(self) -> None:
        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.world.nodes[2].driver.was_paused(1.0, "its marker has moved")
        held.end("done")
        self.assertEqual(self.counts(), (1, 0))

    def test_only_a_pause_outside_an_absence_is_a_warning_and_counts_in_the_metric(self) -> None:
        driver = self.world.nodes[2].driver

        def pause() -> tuple[str, int]:
            with capturedLogs() as logged:
                driver.was_paused(1.0, "its marker has moved")
            (line,) = (each for each in logged if "marker" in each.get("reason", ""))
            return line["log_level"].name, driver.node_metrics.unannounced_pauses

        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(pause(), ("info", 0))
        held.end("done")
        self.until(lambda: driver.view.is_normal, "the return")
        self.assertEqual(pause(), ("info", 0))  # a late report of the same pause
        self.world.run(2 * LATE_REPORT_S)
        self.assertEqual(pause(), ("warn", 1))

    def test_crash_is_no_pause(self) -> None:
        self.world.crash(2)
        self.until(lambda: self.standing(1, of=2) == "failed", "the failure")
        self.world.restart(2)
        self.assertEqual(self.counts(), (0, 0))


class HistoryTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.stored: list[PastAbsence] = []
        self.history = PauseHistory(1, [], self.stored.append, NodeMetrics())
        self.history.on_event({"kind": "own_standing", "node_id": 1, "time_s": 0.0, "state": "normal"})

    def fail_at(self, time_s: float, node_id: int = 1) -> None:
        self.history.on_event({"kind": "node_failed", "node_id": node_id, "time_s": time_s})

    def past(self, ago_s: float, **other: Any) -> PastAbsence:
        return absence(1, **{"member": 1, "began_unix_s": NOW_S - ago_s, "actual_s": 30.0, **other})

    def test_own_failures_and_stalled_disks_count_unless_they_are_old_or_announced(self) -> None:
        for ago_s in (31 * DAY_S, 5000, 1965):
            self.fail_at(NOW_S - ago_s)
        self.fail_at(NOW_S - 100, node_id=2)
        absences = [
            self.past(5010, stalled_disk=True),
            self.past(3000, stalled_disk=True),
            self.past(2000, outcome="overdue"),
            self.past(1000, outcome="cancelled"),
            self.past(500, member=2),
        ]
        expected = {"days": 30, "announced": 1, "unannounced": [NOW_S - 5010, NOW_S - 3000]}
        self.assertEqual(self.history.recent(absences, NOW_S), expected)

    def test_only_some_pauses_of_a_day_are_stored(self) -> None:
        for number in range(50):
            self.fail_at(NOW_S + 100 * number)
        self.assertEqual(len(self.history.recent([], NOW_S)["unannounced"]), 50)
        self.assertEqual(len(self.stored), STORED_PER_DAY_MAX)
