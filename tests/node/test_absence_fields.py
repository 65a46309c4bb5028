"""Fields, not the text of a source, decide who owns an absence and how it is counted."""

import json
from typing import Any

from tests.node.test_job_absences import JobCase
from tests.tiers import extended
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.cli.diagnostics.history_checks import of_history
from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR, STALL


class SourceTests(JobCase):
    def hold(self, through: int, source: str, owner: str = "", policy: Policy = OPERATOR) -> Absence:
        notice = Notice("storage", {}, source, True, 5.0, 3, 10.0, owner=owner, policy=policy)
        absence = self.absences(through).hold(notice)
        self.until(lambda: absence.confirmed, "the confirmation")
        return absence

    def test_only_the_policy_makes_an_absence_a_stalled_disk(self) -> None:
        for policy, expected in ((STALL, (0, 1)), (OPERATOR, (1, 1))):
            self.hold(3, "disk", policy=policy).end("done")
            self.world.run(1)
            pauses = self.world.nodes[3].driver.recent_pauses()
            self.assertEqual((pauses["announced"], len(pauses["unannounced"])), expected)

    def test_own_source_that_looks_like_a_proxys_is_ended_only_by_its_whole_text(self) -> None:
        absence = self.hold(3, "node 2: backup")
        for ender in (1, 3):
            self.absences(ender).end_from(3, "backup")
        self.world.run(0.5)
        self.assertFalse(absence.over)

    def test_user_who_is_only_named_in_a_source_cannot_end_the_absence(self) -> None:
        for through, owner in ((2, "root"), (2, ""), (3, "root")):
            absence = self.hold(through, "backup [eve]", owner)
            for ender in (1, 2, 3):
                self.assertFalse(self.absences(ender).end_from(3, "backup [eve]", "done", "eve"))
                if through == 2 or ender == 3:
                    self.absences(ender).end_by(self.absences(through).key_of(absence), "backup [eve]", "done", "eve")
            self.world.run(0.5)
            (change,) = self.absences(3).in_progress()
            self.assertEqual((self.absences(3).find(change["change_id"]).notice.owner, absence.over), (owner, False))
            absence.end("done")
            self.until(self.world.quiet, "the return")

    def test_owner_ends_the_absence_through_any_node(self) -> None:
        for ender in (1, 2, 3):
            absence = self.hold(2, "backup [eve]", "eve")
            self.assertTrue(self.absences(ender).end_from(3, "backup [eve]", "done", "eve"))
            self.world.run(1)
            self.assertEqual((absence.over, self.standing(1, 3)), (True, "normal"))


@extended
class DoctorTests(JobCase):
    def run_job(self, through: int, seconds: float, expected_s: float | None = None, pause_s: float = 0) -> None:
        key = self.begin(through, expected_s)
        self.report(key, seconds)
        if pause_s:
            self.world.freeze(3, True)
            self.report(key, pause_s)
            self.world.thaw(3)
            self.report(key, 4)
        self.absences(through).end_by(key, "job", "done")
        self.until(self.world.quiet, "the return")

    def doctor(self, node_id: int) -> str:
        history: dict[str, Any] = self.world.nodes[node_id].driver.history()
        return str(of_history(lambda: ApiResponse("node", {}, json.dumps(history).encode(), False)))

    def test_each_job_counts_once_and_gets_no_advice(self) -> None:
        for through, seconds in ((2, 0.25), (2, 7), (2, 7), (3, 5)):
            self.run_job(through, seconds)
        self.assertNotRegex(self.doctor(2) + self.doctor(3), "--expect|warning")
        self.assertRegex(self.doctor(3), "recorded: 4.*4 of 4 were announced.*absences: 1;.*absences: 3;")

    def test_job_counts_once_if_its_member_misses_steps(self) -> None:
        self.run_job(2, 2, pause_s=6)
        self.assertRegex(self.doctor(3), "recorded: 1'.*1 of 1 were announced.*absences: 1; all ended")

    def test_longer_duration_is_advised_only_if_every_absence_had_an_explicit_one(self) -> None:
        self.run_job(2, 2, expected_s=1)
        self.assertIn("--expect", self.doctor(2))
        self.assertIn("against the node that announced them", self.doctor(3))
        self.run_job(2, 5)
        self.run_job(2, 2, expected_s=1)
        self.assertIn("too short", self.doctor(2))
        self.assertNotIn("--expect", self.doctor(2))
