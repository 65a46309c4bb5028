"""The number of files with replaced rows, and their space, are limited."""

from pathlib import Path

from twisted.trial import unittest

from txvbcast.store.replaced_rows import RESERVE_BYTES_MIN, ReplacedRowsFolder, list_replaced_rows
from txvbcast.store.space import BUDGET_BYTES, Space


class FolderTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.data_dir = Path(self.mktemp())
        self.data_dir.mkdir()
        self.folder = ReplacedRowsFolder(self.data_dir, "a")

    def publish(self, *digests: str, manager: str = "a") -> None:
        folder = ReplacedRowsFolder(self.data_dir, manager)
        for digest in digests:
            (draft := folder.create_draft("rows")).write_bytes(bytes(1000))
            folder.publish(draft, digest)

    def names(self) -> list[str]:
        return [Path(each["path"]).stem for each in list_replaced_rows(self.data_dir)]

    def set_free(self, free: int) -> None:
        self.patch(Space, "at", lambda path: Space(free, 1 << 40))

    def test_last_three_of_each_manager_are_kept(self) -> None:
        self.publish("0", manager="a-1")
        self.publish(*"0123456789a")
        self.assertEqual(self.names(), ["a-9-8", "a-10-9", "a-11-a", "a-1-1-0"])

    def test_files_before_the_newest_make_room_only_if_that_is_enough(self) -> None:
        self.publish(*"abc")
        self.set_free(RESERVE_BYTES_MIN)
        self.assertEqual((self.folder.make_room(2001, 0), len(self.names())), (False, 3))
        self.assertEqual((self.folder.make_room(1001, 0), self.names()), (True, ["a-3-c"]))
        self.assertEqual((self.folder.make_room(1, 0), self.names()), (False, ["a-3-c"]))

    def test_only_a_large_draft_must_leave_the_whole_reserve(self) -> None:
        self.folder.create_draft("rows")
        self.set_free(BUDGET_BYTES)
        self.assertEqual([self.folder.make_room(1, written) for written in (0, BUDGET_BYTES)], [True, False])

    def test_drafts_of_a_crash_are_not_listed_and_are_deleted_by_their_manager(self) -> None:
        own, other = self.folder.create_draft("rows"), ReplacedRowsFolder(self.data_dir, "a.b").create_draft("rows")
        self.assertEqual(self.names(), [])
        ReplacedRowsFolder(self.data_dir, "a").delete_drafts()
        self.assertEqual((own.exists(), other.exists()), (False, True))
