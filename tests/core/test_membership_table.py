"""Tests of the membership table, quorum arithmetic, and the removal of votes for an absence."""

import attrs
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples, standing
from tests.properties import given
from txvbcast.config import QuorumConfig
from txvbcast.core.base.membership_table import (
    NO_DISK,
    LeaveStep,
    Member,
    MembershipTable,
    claim_rank,
    initial,
    is_quorum,
    leave_step,
    majority_watermark,
    needed,
    with_standing,
)
from txvbcast.wire.messages import Role, Standing

NORMAL, INACTIVE = Standing.NORMAL, Standing.INACTIVE
CATCHING_UP, FAILED = Standing.CATCHING_UP, Standing.FAILED


def table(*members: tuple[Standing, bool] | Standing) -> MembershipTable:
    """Return a table of members 1, 2, 3 ... with these standings and voter flags. Lower ids are absent longer."""
    pairs = [member if isinstance(member, tuple) else (member, True) for member in members]
    return MembershipTable(
        tuple(Member(k, to, voter, since=0 if to is NORMAL else k) for k, (to, voter) in enumerate(pairs, 1))
    )


class TableTests(unittest.TestCase):
    def test_initial_table_has_normal_voters_sorted_by_id(self) -> None:
        members = initial([3, 1, 2]).members
        self.assertEqual([member.node_id for member in members], [1, 2, 3])
        self.assertEqual({(m.standing, m.voter, m.absence, m.since) for m in members}, {(NORMAL, True, (0, 0), 0)})

    def test_standing_entry_changes_only_its_member(self) -> None:
        before = initial([1, 2, 3])
        change = standing(2, INACTIVE, False, 4, 7, kind="reboot", expected_ms=900, source="self", reason="for people")
        after = with_standing(before, 12, change)
        self.assertEqual(after[2], Member(2, INACTIVE, False, 4, 7, "reboot", 900, "self", since=12))
        self.assertEqual(after[2].absence, (4, 7))
        self.assertEqual([after[1], after[3]], [before[1], before[3]])
        self.assertEqual(after.voters, (1, 3))
        self.assertEqual(after.ids_of(NORMAL), (1, 3))
        self.assertEqual(after.ids_of(INACTIVE, NORMAL), (1, 2, 3))

    def test_non_member_has_no_vote_or_disk_and_its_entry_changes_no_member(self) -> None:
        before = initial([1, 2])
        self.assertEqual(with_standing(before, 5, standing(9, FAILED)).members, before.members)
        self.assertIsNone(before.get(9))
        self.assertEqual((before[9].voter, before[9].disk_id), (False, NO_DISK))

    def test_digest_is_equal_for_equal_tables_and_differs_otherwise(self) -> None:
        first = initial([1, 2, 3])
        self.assertEqual(first.digest, initial([3, 2, 1]).digest)
        changed = [
            with_standing(first, 4, standing(2, FAILED)),
            with_standing(first, 5, standing(2, FAILED)),
            with_standing(first, 4, standing(2, INACTIVE)),
            with_standing(first, 4, standing(2, FAILED, voter=False)),
            with_standing(first, 4, standing(2, FAILED, change_id=1)),
            with_standing(first, 4, standing(3, FAILED)),
        ]
        self.assertEqual(len({each.digest for each in [first, *changed]}), 7)


class QuorumTests(unittest.TestCase):
    def test_majority_is_more_than_half(self) -> None:
        self.assertEqual([needed(range(count)) for count in range(6)], [1, 1, 2, 2, 3, 3])

    def test_only_voters_count_and_each_only_once(self) -> None:
        self.assertTrue(is_quorum((1, 2, 3), [1, 3]))
        self.assertFalse(is_quorum((1, 2, 3), [1, 4, 5]))
        self.assertFalse(is_quorum((1, 2, 3), [1, 1, 1]))
        self.assertFalse(is_quorum((1, 2), [1]))
        self.assertTrue(is_quorum((2,), iter([2])))
        self.assertFalse(is_quorum((), [1, 2]))

    def test_majority_watermark_counts_missing_voters_as_zero(self) -> None:
        self.assertEqual(majority_watermark((1, 2, 3), {1: 9, 2: 5, 3: 2}), 5)
        self.assertEqual(majority_watermark((1, 2, 3), {1: 9, 2: 9}), 9)
        self.assertEqual(majority_watermark((1, 2, 3), {1: 9}), 0)
        self.assertEqual(majority_watermark((1, 2, 3, 4), {1: 9, 2: 8, 3: 7, 4: 6}), 7)
        self.assertEqual(majority_watermark((2,), {1: 9, 2: 3}), 3)
        self.assertEqual(majority_watermark((), {1: 9}), 0)

    @examples()
    @given(st.sets(st.integers(1, 9), min_size=1), st.dictionaries(st.integers(1, 9), st.integers(0, 20)))
    def test_majority_watermark_is_the_highest_that_a_quorum_has_reached(
        self, voters: set[int], reached: dict[int, int]
    ) -> None:
        candidates = [
            mark for mark in range(21) if is_quorum(voters, [k for k in range(1, 10) if reached.get(k, 0) >= mark])
        ]
        self.assertEqual(majority_watermark(voters, reached), max(candidates))


class ClaimRankTests(unittest.TestCase):
    def test_normal_voters_claim_in_order_of_id(self) -> None:
        members = table(NORMAL, NORMAL, NORMAL)
        self.assertEqual([claim_rank(members, k) for k in (1, 2, 3)], [0, 1, 2])

    def test_absent_voters_claim_after_all_normal_ones(self) -> None:
        members = table(FAILED, NORMAL, CATCHING_UP, NORMAL)
        self.assertEqual([claim_rank(members, k) for k in (1, 2, 3, 4)], [2, 0, 3, 1])

    def test_non_voters_do_not_delay_a_claim(self) -> None:
        members = table((NORMAL, False), NORMAL, NORMAL)
        self.assertEqual([claim_rank(members, k) for k in (2, 3)], [0, 1])

    def test_leaving_master_does_not_delay_a_claim(self) -> None:
        members = table(NORMAL, NORMAL, NORMAL)
        self.assertEqual([claim_rank(members, k, without=1) for k in (2, 3)], [0, 1])


class LeaveStepTests(unittest.TestCase):
    def assert_steps(
        self, members: MembershipTable, node_id: int, *expected: LeaveStep, floor: int = 1
    ) -> MembershipTable:
        """Assert that ``node_id`` leaves by exactly the ``expected`` steps, and return the resulting table."""
        for seq, want in enumerate(expected, 100):
            step = leave_step(members, node_id, QuorumConfig(floor))
            self.assertEqual(step, want)
            to = INACTIVE if step.node_id == node_id else members[step.node_id].standing
            members = with_standing(members, seq, standing(step.node_id, to, step.voter))
        self.assertEqual(expected[-1].node_id, node_id)
        return members

    def test_one_of_two_gives_up_its_vote_to_leave(self) -> None:
        after = self.assert_steps(table(NORMAL, NORMAL), 1, LeaveStep(1, False))
        self.assertEqual(after.voters, (2,))

    def test_one_of_two_is_unsafe_with_a_floor_of_two(self) -> None:
        reason = "1 of 2 voters would be left, quorum.planned_floor is 2"
        self.assert_steps(table(NORMAL, NORMAL), 1, LeaveStep(1, True, reason), floor=2)

    def test_last_normal_voter_is_unsafe(self) -> None:
        for other in (INACTIVE, FAILED, CATCHING_UP):
            reason = f"without node 1 only 0 of 2 voters would be normal: node 2 is {other.value}"
            self.assert_steps(table(NORMAL, other), 1, LeaveStep(1, True, reason))

    def test_only_voter_is_unsafe(self) -> None:
        reason = "without node 1 only 0 of 1 voters would be normal: there is no other voter"
        self.assert_steps(table(NORMAL, (NORMAL, False)), 1, LeaveStep(1, True, reason))

    def test_reason_names_a_witness_if_only_that_remains(self) -> None:
        step = leave_step(MembershipTable((Member(1), Member(2, role=Role.WITNESS))), 1, QuorumConfig(1))
        self.assertEqual(step.unsafe, "without node 1 only 1 of 2 voters would be normal: a witness cannot be master")

    def test_one_of_three_keeps_its_vote(self) -> None:
        after = self.assert_steps(table(NORMAL, NORMAL, NORMAL), 3, LeaveStep(3, True), floor=3)
        self.assertEqual(after.voters, (1, 2, 3))

    def test_second_of_three_takes_the_longer_absent_vote_first_and_then_its_own(self) -> None:
        after = self.assert_steps(table(INACTIVE, NORMAL, NORMAL), 2, LeaveStep(1, False), LeaveStep(2, False))
        self.assertEqual(after.voters, (3,))

    def test_floor_is_checked_before_any_vote_is_removed(self) -> None:
        reason = "1 of 3 voters would be left, quorum.planned_floor is 2"
        self.assert_steps(table(INACTIVE, NORMAL, NORMAL), 2, LeaveStep(2, True, reason), floor=2)

    def test_one_of_three_is_unsafe_while_another_is_failed(self) -> None:
        after = self.assert_steps(table(NORMAL, NORMAL, FAILED), 1, LeaveStep(1, True, SHORT_OF_THREE))
        self.assertEqual(after.voters, (1, 2, 3))

    def test_non_voter_leaves_safely_and_stays_a_non_voter(self) -> None:
        self.assert_steps(table(NORMAL, NORMAL, (NORMAL, False)), 3, LeaveStep(3, False), floor=2)

    def test_non_voter_is_unsafe_if_the_rest_has_no_quorum(self) -> None:
        reason = "without node 3 only 1 of 2 voters would be normal: node 2 is failed"
        self.assert_steps(table(NORMAL, FAILED, (NORMAL, False)), 3, LeaveStep(3, False, reason))

    def test_second_of_four_removes_only_the_absent_members_vote(self) -> None:
        after = self.assert_steps(table(NORMAL, NORMAL, NORMAL, INACTIVE), 1, LeaveStep(4, False), LeaveStep(1, True))
        self.assertEqual(after.voters, (1, 2, 3))

    def test_votes_are_removed_in_order_of_absence_and_not_of_id(self) -> None:
        members = table(NORMAL, INACTIVE, INACTIVE, NORMAL, NORMAL)
        newer = attrs.evolve(members[2], since=50)
        members = MembershipTable((members[1], newer, *members.members[2:]))
        after = self.assert_steps(members, 1, LeaveStep(3, False), LeaveStep(2, False), LeaveStep(1, True))
        self.assertEqual(after.voters, (1, 4, 5))

    def test_five_voters_shrink_to_one_unless_the_floor_forbids_it(self) -> None:
        members = table(INACTIVE, INACTIVE, INACTIVE, NORMAL, NORMAL)
        steps = [LeaveStep(k, False) for k in (1, 2, 3, 4)]
        self.assertEqual(self.assert_steps(members, 4, *steps).voters, (5,))
        reason = "1 of 5 voters would be left, quorum.planned_floor is 2"
        self.assert_steps(members, 4, LeaveStep(4, True, reason), floor=2)

    def test_failed_members_keep_their_votes(self) -> None:
        members = table(FAILED, FAILED, INACTIVE, NORMAL, NORMAL)
        reason = (
            "without node 4 only 1 of 5 voters would be normal: node 1 is failed, node 2 is failed, node 3 is inactive"
        )
        self.assert_steps(members, 4, LeaveStep(4, True, reason))

    def test_catching_up_member_keeps_its_vote_but_does_not_count_as_staying(self) -> None:
        reason = "without node 1 only 1 of 3 voters would be normal: node 3 is catching_up"
        self.assert_steps(table(NORMAL, NORMAL, CATCHING_UP), 1, LeaveStep(1, True, reason))

    def test_already_inactive_member_keeps_its_voter_flag(self) -> None:
        self.assert_steps(table(NORMAL, NORMAL, INACTIVE), 3, LeaveStep(3, True))
        self.assert_steps(table(NORMAL, (INACTIVE, False)), 2, LeaveStep(2, False))

    def test_floor_is_ignored_if_no_vote_is_removed(self) -> None:
        members = table(NORMAL, NORMAL, NORMAL, (FAILED, False), (FAILED, False))
        self.assert_steps(members, 1, LeaveStep(1, True), floor=4)


SHORT_OF_THREE = "without node 1 only 1 of 3 voters would be normal: node 3 is failed"

members_of_any_kind = st.lists(st.tuples(st.sampled_from(list(Standing)), st.booleans()), min_size=2, max_size=5)


class DefaultLeaveStepTests(unittest.TestCase):
    def reason(self, members: MembershipTable, node_id: int) -> str:
        return leave_step(members, node_id, QuorumConfig()).unsafe.partition("would be normal: ")[2]

    @examples(300)
    @given(members_of_any_kind)
    def test_absence_takes_no_vote_and_is_safe_if_a_majority_stays(self, members: list[tuple[Standing, bool]]) -> None:
        now = table(*members)
        step = leave_step(now, 1, QuorumConfig())
        self.assertEqual((step.node_id, step.voter), (1, now[1].voter))
        self.assertEqual(step.unsafe == "", is_quorum(now.voters, now.normal - {1}))

    def test_stated_floor_or_last_man_standing_takes_the_vote(self) -> None:
        for quorum in (QuorumConfig(planned_floor=1), QuorumConfig(last_man_standing=True)):
            self.assertEqual(leave_step(table(NORMAL, NORMAL), 1, quorum), LeaveStep(1, False))

    def test_pair_is_told_its_two_choices(self) -> None:
        self.assertEqual(
            self.reason(table(NORMAL, NORMAL), 1),
            "a pair needs both votes; add a witness, or set quorum.planned_floor: 1 to let one node commit alone",
        )

    def test_pair_with_a_witness_as_its_second_node_is_not_told_to_add_one(self) -> None:
        members = MembershipTable((Member(1), Member(2, role=Role.WITNESS)))
        self.assertEqual(self.reason(members, 1), "a witness cannot be master")
        self.assertIn("add a member, or set quorum.planned_floor: 1", self.reason(members, 2))

    def test_no_choice_is_offered_if_another_member_is_the_cause(self) -> None:
        self.assertEqual(self.reason(table(NORMAL, FAILED), 1), "node 2 is failed")
        self.assertEqual(self.reason(table(NORMAL, INACTIVE, NORMAL), 1), "node 2 is inactive")
        self.assertEqual(self.reason(table(NORMAL, NORMAL, NORMAL, FAILED), 1), "node 4 is failed")
        self.assertEqual(self.reason(table(NORMAL, (INACTIVE, False), NORMAL), 1), "node 2 has no vote")


class LeavePropertyTests(unittest.TestCase):
    @examples(300)
    @given(members_of_any_kind, st.integers(1, 4), st.lists(st.integers(1, 5), min_size=1, max_size=8))
    def test_any_sequence_of_absences_keeps_majorities_overlapping_and_the_floor(
        self, members: list[tuple[Standing, bool]], floor: int, leaving: list[int]
    ) -> None:
        now = table(*members)
        seq = 100
        for node_id in leaving:
            if node_id > len(members):
                continue
            for _ in range(len(members) + 1):
                step = leave_step(now, node_id, QuorumConfig(floor))
                before = set(now.voters)
                to = INACTIVE if step.node_id == node_id else now[step.node_id].standing
                now = with_standing(now, seq, standing(step.node_id, to, step.voter))
                seq += 1
                self.assert_small_step(before, set(now.voters), floor)
                if step.node_id == node_id:
                    break
                self.assertEqual((now[step.node_id].standing, step.unsafe), (INACTIVE, ""))
            else:
                self.fail(f"the steps for node {node_id} never reached that node")
            staying = [m.node_id for m in now.members if m.voter and m.standing is NORMAL]
            self.assertEqual(step.unsafe == "", is_quorum(now.voters, staying))

    def assert_small_step(self, before: set[int], after: set[int], floor: int) -> None:
        """Assert that no vote was added, that majorities of both sets overlap, and that the floor holds."""
        self.assertLessEqual(after, before)
        if after != before:
            self.assertGreater(needed(before) + needed(after), len(before | after))
            self.assertGreaterEqual(len(after), floor)
