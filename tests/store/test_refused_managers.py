"""The refusal of a manager's database lasts until the manager is empty."""

from pathlib import Path

from twisted.trial import unittest

from txvbcast.errors import StoreError
from txvbcast.store.refused_managers import REFUSED_NAME, check, record


class RefusalTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        record(self.directory, {"old": 20})

    def refusal(self, **applied: int) -> str:
        return str(self.assertRaises(StoreError, check, self.directory, applied))

    def test_only_the_listed_manager_is_refused_whatever_its_seq(self) -> None:
        for seq in 20, 1:
            self.assertRegex(self.refusal(old=seq, other=5), rf"\Aresource manager old has applied_seq {seq}, but ")

    def test_one_start_with_an_empty_manager_ends_the_refusal(self) -> None:
        for seq in 0, 20:
            check(self.directory, {"old": seq, "other": 5})
        self.assertFalse((self.directory / REFUSED_NAME).exists())

    def test_copy_at_another_position_ends_the_refusal_of_a_database_that_may_be_copied(self) -> None:
        self.assertRaises(StoreError, check, self.directory, {"old": 20}, ["old"])
        check(self.directory, {"old": 21}, ["old"])
        self.assertFalse((self.directory / REFUSED_NAME).exists())

    def test_list_of_an_earlier_release_refuses_its_managers_at_any_position(self) -> None:
        (self.directory / REFUSED_NAME).write_bytes(b'["old"]')
        self.assertRaises(StoreError, check, self.directory, {"old": 21}, ["old"])
        check(self.directory, {"old": 0, "other": 5})

    def test_refusal_outlasts_starts_without_the_manager(self) -> None:
        record(self.directory, {"other": 5})
        check(self.directory, {"other": 0})
        self.assertNotIn("manager other", self.refusal(old=20, other=5))

    def test_corrupt_list_refuses_every_manager_that_is_not_empty(self) -> None:
        (self.directory / REFUSED_NAME).write_bytes(b"\xff")
        self.assertIn("manager other", self.refusal(old=0, other=5))
        for seq in 0, 5:
            check(self.directory, {"old": 0, "other": seq})
