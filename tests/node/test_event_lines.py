"""Tests of the wording and the level of the log lines for events."""

from collections.abc import Sequence
from typing import Any

from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial import unittest

from tests.node.test_driver import ScriptedCase
from tests.simulation.world import World
from txvbcast.core.base.effects import Notify
from txvbcast.core.base.notice import Notice
from txvbcast.events import Event
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.node.event_lines import EventLevels, describe


def role_change(before: str, role: str, epoch: int = 1) -> Event:
    """Return the event for a change of node 1's role."""
    return {"kind": "mastership", "node_id": 1, "reason": "a reason", "role": role, "before": before, "epoch": epoch}


class WordingTests(ScriptedCase):
    def test_line_has_summary_reason_remaining_details_and_kind(self) -> None:
        details = {"standing": "failed", "seq": 7, "source": ""}
        with capturedLogs() as logged:
            self.execute(Notify({"kind": "node_failed", "node_id": 3, "reason": "it is silent", **details}))
        (line,) = logged
        self.assertEqual(formatEvent(line), "node 3 has failed: it is silent (seq=7) [node_failed]")
        self.assertEqual((line["kind"], line["event"]["standing"]), ("node_failed", "failed"))

    def test_summary_states_the_new_role_standing_or_master(self) -> None:
        for event, summary in (
            (role_change("follower", "probing"), "probing for a master"),
            ({"kind": "mastership", "node_id": 2, "reason": "", "suspect": 2}, "node 2 is suspected of failure"),
            (
                {"kind": "own_standing", "node_id": 1, "reason": "", "state": "catching_up", "before": "returning"},
                "this node is catching up",
            ),
            (
                {"kind": "master_changed", "node_id": 2, "reason": "", "master": 2, "before": None},
                "node 2 became master",
            ),
            (
                {"kind": "master_changed", "node_id": 2, "reason": "", "master": 2, "before": 1},
                "node 2 replaced node 1 as master",
            ),
        ):
            self.assertEqual(describe(event), (summary, ""))


class FailureTests(unittest.SynchronousTestCase):
    """Node 3 fails during or after its absence 3.1.1."""

    def setUp(self) -> None:
        self.world = World(1, 3)
        self.settle()
        self.logged = self.enterContext(capturedLogs())
        self.absence = self.begin_absence()

    def settle(self) -> None:
        self.world.run(2.0)
        self.world.run_until(self.world.quiet, 30.0, "everything is settled")

    def begin_absence(self) -> Any:
        notice = Notice("freeze", {}, "test", True, 10.0, expected_s=2.0, policy=OPERATOR)
        absence = self.world.nodes[3].driver.absences.hold(notice)
        self.world.run(1.0)
        return absence

    def end_absence(self) -> None:
        self.world.nodes[3].driver.absences.end(self.absence.change_id, "done")
        self.settle()

    def lines(self) -> list[Any]:
        return [line for line in self.logged if "absence" in line and line.get("event", {}).get("node_id") == 3]

    def failures(self) -> set[tuple[str, str]]:
        self.world.run(10.0)
        return {(line["absence"], line["reason"]) for line in self.lines() if line["kind"] == "node_failed"}

    def test_failure_during_an_absence_has_its_id(self) -> None:
        self.end_absence()
        self.begin_absence()
        self.world.crash(3)
        self.assertEqual(self.failures(), {("3.1.2", "the announced absence is overdue")})

    def test_later_pause_and_its_end_lack_the_id_on_every_node(self) -> None:
        self.end_absence()
        count = len(self.lines())
        self.assertEqual({line["absence"] for line in self.lines()}, {"3.1.1"})
        self.world.freeze(3)
        self.assertEqual(self.failures(), {("", "missed the heartbeat timeout")})
        self.world.thaw(3)
        self.settle()
        self.assertNotIn("3.1.1", {line["absence"] for line in self.lines()[count:]})

    def test_later_exit_is_no_missed_heartbeat_and_lacks_the_id_also_on_a_restarted_node(self) -> None:
        self.end_absence()
        self.world.crash(2)
        self.world.restart(2)
        self.settle()
        self.world.crash(3)
        self.assertEqual(self.failures(), {("", "has exited or is unreachable")})


class LevelTests(unittest.SynchronousTestCase):
    def probe_levels(self, logged: Sequence[Any]) -> list[Any]:
        """Return the level of each line that reports the start or the end of one of node 3's probe rounds."""
        return [
            line["log_level"]
            for line in logged
            if line.get("kind") == "mastership"
            and line["event"]["node_id"] == 3
            and "probing" in (line["event"].get("role"), line["event"].get("before"))
        ]

    def test_isolated_node_logs_only_its_first_probe_round_at_info_in_each_outage(self) -> None:
        world = World(1, 3)
        for _ in range(2):
            world.run_until(world.quiet, 30.0, "everything is settled")
            events = world.nodes[3].driver.events
            newest_id = events.newest_id
            with capturedLogs() as logged:
                world.network.isolate(3)
                world.run(30.0)
            levels = self.probe_levels(logged)
            self.assertGreater(len(levels), 10)
            self.assertEqual(levels, [LogLevel.info] * 2 + [LogLevel.debug] * (len(levels) - 2))
            self.assertEqual(sum(event["kind"] == "mastership" for event in events.since(newest_id)), len(levels))
            world.network.heal()

    def test_failed_member_and_lost_quorum_are_the_only_warnings_of_an_outage(self) -> None:
        world = World(1, 3)
        with capturedLogs() as logged:
            world.run_until(world.quiet, 30.0, "everything is settled")
            for node_id in (3, 2):
                world.crash(node_id)
                world.run(10.0)
        warnings = {line["kind"] for line in logged if "kind" in line and line["log_level"] is LogLevel.warn}
        self.assertEqual(warnings, {"node_failed", "quorum_lost"})

    def test_start_without_a_quorum_is_a_warning_only_after_the_bootstrap(self) -> None:
        world = World(1, 3)
        for expected in (LogLevel.info, LogLevel.warn):
            world.network.isolate(1)
            world.crash(1)
            world.restart(1)
            with capturedLogs() as logged:
                world.run(30.0)
            self.assertEqual({line["log_level"] for line in logged if line.get("kind") == "quorum_lost"}, {expected})
            world.network.heal()
            world.run_until(world.quiet, 30.0, "everything is settled")

    def test_probe_after_a_new_master_or_epoch_is_logged_at_info(self) -> None:
        """The core forgets when it last heard from a master if that master's process is gone."""
        levels = EventLevels(lambda: float("-inf"))
        for event, expected in (
            (role_change("follower", "probing"), LogLevel.info),
            (role_change("follower", "probing"), LogLevel.debug),
            (role_change("probing", "claiming"), LogLevel.info),
            (role_change("follower", "probing", epoch=2), LogLevel.info),
            ({"kind": "master_changed", "node_id": 2, "reason": ""}, LogLevel.info),
            (role_change("follower", "probing", epoch=2), LogLevel.info),
            ({"kind": "log_diverged", "node_id": 2, "reason": ""}, LogLevel.warn),
        ):
            self.assertIs(levels.level_of(event), expected, event)
