"""Tests of the traits that a notice has, alone and together with others."""

from msgspec.structs import replace
from twisted.trial import unittest

from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.policy import COPY, HOOK, OPERATOR, VMOTION
from txvbcast.wire.messages import NO_TRAITS, AbsenceTraits, Inactive, Standing, StandingEntry

#: A trait that is added later is also set here, so that the tests notice if it gets lost.
EVERY_TRAIT = AbsenceTraits(**dict.fromkeys(AbsenceTraits.__struct_fields__, True))
COPYING, TURN = AbsenceTraits(copying=True), AbsenceTraits(copying=True, has_turn=True)
ANNOUNCEMENT = Inactive(3, 1, 7, 0, "snapshot", 2000, 0, 0, "node 2: backup [eve]", EVERY_TRAIT)
ENTRY = StandingEntry(3, Standing.INACTIVE, True, 1, 7, "snapshot", 2000, "node 2: backup [eve]", traits=EVERY_TRAIT)


class NoticeTests(unittest.SynchronousTestCase):
    def test_only_a_copy_that_can_wait_has_a_turn(self) -> None:
        for policy, holdable, traits in (
            (OPERATOR, True, NO_TRAITS),
            (HOOK, True, NO_TRAITS),
            (COPY, False, COPYING),
            (COPY, True, TURN),
            (VMOTION, False, TURN),
        ):
            self.assertEqual(Notice("migrate_out", {}, "test", holdable, policy=policy).traits, traits)

    def test_adoption_keeps_every_trait_that_this_release_sets(self) -> None:
        for announcement in (ANNOUNCEMENT, ENTRY):
            notice = Notice.from_proxy(announcement)
            self.assertEqual(notice.traits, replace(EVERY_TRAIT, keeps_votes=False))
            self.assertEqual((notice.adopted, notice.expected_s, notice.owner, notice.series), (True, 2, "eve", "1.7"))

    def test_adoption_keeps_a_vm_snapshot_that_a_longer_change_hides(self) -> None:
        entry = replace(ENTRY, kind="migrate_out")
        self.assertIs(Notice.from_proxy(entry).traits.snapshot, True)
        self.assertEqual(Notice.from_proxy(replace(entry, traits=COPYING)).traits, COPYING)

    def test_adoption_prefers_the_fields_of_an_announcement(self) -> None:
        notice = Notice.from_proxy(replace(ANNOUNCEMENT, owner="", continues=4))
        self.assertEqual((notice.owner, notice.series), ("", "1.4"))


class CombineTests(unittest.SynchronousTestCase):
    def test_single_change_keeps_every_trait(self) -> None:
        self.assertEqual(AbsenceTraits.combine([EVERY_TRAIT]), EVERY_TRAIT)

    def test_each_trait_but_the_turn_makes_the_traits_worth_sending(self) -> None:
        names = [name for name in AbsenceTraits.__struct_fields__ if not AbsenceTraits(**{name: True})]
        self.assertEqual(names, ["has_turn"])

    def test_absence_is_a_copy_only_if_all_of_its_changes_are(self) -> None:
        self.assertEqual(AbsenceTraits.combine([]), NO_TRAITS)
        self.assertEqual(AbsenceTraits.combine([COPYING, TURN]), TURN)
        self.assertEqual(
            AbsenceTraits.combine([EVERY_TRAIT, NO_TRAITS]), AbsenceTraits(keeps_votes=True, snapshot=True)
        )
