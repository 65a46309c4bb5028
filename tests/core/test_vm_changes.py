"""Tests of tracking the VM changes that make up a node's absence."""

from collections.abc import Mapping
from typing import Any

from twisted.trial import unittest

from tests.core.samples import context, effects
from txvbcast.config import HeartbeatConfig, InactivityConfig
from txvbcast.core.base.effects import ChangeAnswered, ChangeClosed, ChangeOpened
from txvbcast.core.base.inputs import ChangeBegan, ChangeUpdated
from txvbcast.core.base.notice import Notice
from txvbcast.core.node_states.vm_changes import VmChange, VmChanges, silence_timeout_s
from txvbcast.node.absence.policy import OPERATOR


class ChangesTests(unittest.TestCase):
    """At second 1000, with a margin of 1.5 and no absence longer than 100 s."""

    def setUp(self) -> None:
        self.context = context(
            inactivity=InactivityConfig(margin=1.5, max_s=100.0),
            heartbeat=HeartbeatConfig(interval_s=0.5, timeout_s=4.0),
            estimates_s={"reboot": 40.0},
        )
        self.context.now_s = 1000.0
        self.changes = VmChanges(self.context)

    def begin(
        self,
        expected_s: float | None = 10.0,
        kind: str = "freeze",
        holdable: bool = True,
        facts: Mapping[str, object] | None = None,
    ) -> VmChange:
        """Begin a VM change now."""
        notice = Notice(kind, facts or {}, "operator", holdable, expected_s=expected_s, policy=OPERATOR)
        return self.changes.begin(ChangeBegan(0, notice))

    def replies(self) -> list[Any]:
        """Return the effects since the last call."""
        return list(effects(self.context))

    def test_changes_are_numbered_from_one_and_reported_with_their_estimate(self) -> None:
        self.assertEqual((bool(self.changes), self.changes.id_count, self.changes.revision), (False, 0, 0))
        change, notice = self.begin(), Notice("freeze", {}, "operator", True, expected_s=10.0, policy=OPERATOR)
        self.assertEqual(self.replies(), [ChangeOpened(1, 1, notice, 10.0, "told")])
        self.assertEqual((change.notice, change.began_s, change.ends_s), (notice, 1e3, 1010))
        self.begin()
        self.assertEqual(self.replies(), [ChangeOpened(2, 1, notice, 10.0, "told")])
        self.assertEqual((bool(self.changes), self.changes.id_count, self.changes.revision), (True, 2, 2))

    def test_ids_differ_between_starts_and_disks_and_are_exact_in_json(self) -> None:
        incarnations = (1, 2, 3, 2**32 + 1, 2**32 + 2, 2**33 + 1, 2**63 - 1)
        ids = [VmChanges(context(incarnation=each)).next_id() for each in incarnations]
        self.assertEqual((ids[:2], len(set(ids))), ([1, 10_000_001], len(ids)))
        self.assertLess(max(ids), 2**53)

    def test_ids_are_not_repeated_after_a_reverted_process_is_readmitted(self) -> None:
        before = self.changes.next_id()
        self.changes.id_count, self.context.incarnation = 0, 2**32 + 1
        self.assertNotEqual(self.changes.next_id(), before)

    def test_missing_duration_is_estimated_and_every_duration_is_capped(self) -> None:
        self.assertEqual(self.begin(None, "reboot").ends_s, 1040.0)
        facts = {"remaining_bytes": 60, "bandwidth_bytes_per_s": 2}
        self.assertEqual(self.begin(None, "migrate_out", facts=facts).ends_s, 1030.0)
        self.assertEqual(self.begin(500.0).ends_s, 1100.0)
        self.assertEqual(self.begin(None, "redeploy").ends_s, 1100.0)
        self.assertEqual([opened.expected_s for opened in self.replies()], [40.0, 30.0, 100.0, 100.0])

    def test_remaining_time_runs_to_the_latest_end_and_stops_at_zero(self) -> None:
        self.assertEqual((self.changes.remaining_ms, self.changes.kind), (0, ""))
        self.begin(10.0, "freeze")
        self.begin(4.0, "vcpu")
        self.context.now_s = 1003.5
        self.assertEqual((self.changes.remaining_ms, self.changes.kind), (6500, "freeze"))
        self.context.now_s = 1011.0
        self.assertEqual(self.changes.remaining_ms, 0)

    def test_kind_is_that_of_the_change_that_ends_last(self) -> None:
        self.begin(4.0, "vcpu")
        self.begin(10.0, "freeze")
        self.assertEqual(self.changes.kind, "freeze")
        self.changes.update(ChangeUpdated(1, 20.0, {}))
        self.assertEqual(self.changes.kind, "vcpu")
        self.changes.end(1, "done")
        self.assertEqual(self.changes.kind, "freeze")

    def test_absence_is_deferrable_only_if_every_change_is(self) -> None:
        self.begin()
        self.assertTrue(self.changes.holdable)
        sudden = self.begin(holdable=False)
        self.assertFalse(self.changes.holdable)
        self.changes.end(sudden.change_id, "done")
        self.assertTrue(self.changes.holdable)

    def test_new_estimate_counts_from_now_is_capped_and_raises_the_revision(self) -> None:
        self.begin(10.0)
        self.context.now_s = 1008.0
        self.assertTrue(self.changes.update(ChangeUpdated(1, 30.0, {})))
        self.assertEqual((self.changes.remaining_ms, self.changes.revision), (30_000, 2))
        self.assertTrue(self.changes.update(ChangeUpdated(1, 2.0, {})))
        self.assertEqual(self.changes.remaining_ms, 2000)
        self.changes.update(ChangeUpdated(1, 500.0, {}))
        self.assertEqual(self.changes.remaining_ms, 100_000)

    def test_change_is_overdue_after_the_margin_unless_reestimated(self) -> None:
        self.begin(10.0)
        self.begin(20.0)
        self.context.now_s = 1014.9
        self.assertEqual(self.changes.overdue(), ())
        self.context.now_s = 1015.0
        self.assertEqual(self.changes.overdue(), (1,))
        self.changes.update(ChangeUpdated(1, 1.0, {}))
        self.assertEqual(self.changes.overdue(), ())
        self.context.now_s = 1030.0
        self.assertEqual(self.changes.overdue(), (1, 2))

    def test_change_is_overdue_locally_before_the_other_members_deadline(self) -> None:
        change = self.begin(10.0)
        deadline_s = self.context.now_s + silence_timeout_s(self.context.config, 10.0)
        self.assertEqual(deadline_s, 1019.0)
        self.assertLess(change.overdue_s, deadline_s)

    def test_change_ends_once_and_the_absence_ends_with_the_last(self) -> None:
        self.begin()
        self.begin()
        self.changes.answer(2, "")
        self.replies()
        self.assertTrue(self.changes.end(1, "done"))
        self.assertEqual(self.replies(), [ChangeClosed(1, "done")])
        self.assertEqual((bool(self.changes), self.changes.revision), (True, 3))
        self.assertFalse(self.changes.end(1, "done"))
        self.assertTrue(self.changes.end(2, "failed"))
        self.assertEqual(self.replies(), [ChangeClosed(2, "failed")])
        self.assertFalse(self.changes)

    def test_unknown_change_cannot_be_updated_or_ended(self) -> None:
        self.assertFalse(self.changes.update(ChangeUpdated(1, 5.0, {})))
        self.assertFalse(self.changes.end(1, "done"))
        self.assertEqual((self.replies(), self.changes.revision), ([], 0))

    def test_change_ids_are_not_reused(self) -> None:
        self.begin()
        self.changes.end(1, "done")
        self.assertEqual(self.begin().change_id, 2)

    def test_verdict_reaches_each_change_up_to_its_number_once(self) -> None:
        for _ in range(3):
            self.begin()
        self.replies()
        self.assertTrue(self.changes.unanswered)
        self.changes.answer(2, "")
        self.assertEqual(self.replies(), [ChangeAnswered(1, True), ChangeAnswered(2, True)])
        self.assertTrue(self.changes.unanswered)
        self.changes.answer(3, "too few")
        self.assertEqual(self.replies(), [ChangeAnswered(3, False, "too few")])
        self.assertFalse(self.changes.unanswered)
        self.changes.answer(3, "")
        self.assertEqual(self.replies(), [])

    def test_change_that_ends_before_the_verdict_is_unconfirmed_but_not_unsafe(self) -> None:
        self.begin()
        self.replies()
        self.changes.end(1, "cancelled")
        self.assertEqual(self.replies(), [ChangeAnswered(1, False), ChangeClosed(1, "cancelled")])
        self.assertFalse(self.changes.unanswered)
