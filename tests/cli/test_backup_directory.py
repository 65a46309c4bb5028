"""``vbcast backup DIRECTORY --keep N``: the files that it deletes, and the backups that count as complete."""

import json
import os
import shutil
import socket
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from tests.api.http.test_backup import FakeBackup
from tests.cli.test_backup_source import BackupNode, BackupNodesCase
from tests.node.test_backup_format import pieces, title
from txvbcast.api.http.problems import Problem
from txvbcast.cli.backups.backup_directory import BackupDirectory
from txvbcast.node.formats.backup_format import BackupHeader, pack
from txvbcast.wire.backup_caveats import BackupCaveats


class DirectoryTests(BackupNodesCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(socket, "gethostname", lambda: "host1")
        self.source = BackupNode(50, True)
        self.url = self.serve(self.source)

    def earlier(self, seq: int, made_unix_s: float, host: str = "host1", **fields: Any) -> Path:
        """Write the file that an earlier run on ``host`` would have left."""
        patch = self.patch(socket, "gethostname", lambda: host)
        header = replace(title(seq), made_unix_s=made_unix_s, **fields)
        path = self.publish(BackupDirectory(self.folder, None), header)
        patch.restore()
        return path

    def publish(self, directory: BackupDirectory, header: BackupHeader) -> Path:
        path = directory.path_of(header)
        path.write_bytes(b"".join(pack(header, (), pieces(1, header.seq))))
        return path

    async def back_up(self, *words: str) -> Path:
        code, stdout, stderr = await self.run_here("backup", str(self.folder), "--json", *words)
        self.assertEqual((code, bool(stderr)), (0, self.source.wait.weaknesses != BackupCaveats()), stderr)
        return Path(json.loads(stdout)["file"])

    def assert_files(self, *paths: Path) -> None:
        self.assertEqual(set(self.folder.iterdir()), set(paths))

    async def test_directory_gets_a_private_dated_file_and_nothing_is_deleted_by_default(self) -> None:
        old, new = self.earlier(1, 1), await self.back_up()
        self.assertRegex(new.name, r"^name-host1-[0-9a-f]{12}-19700101T000007\.250Z\.backup$")
        self.assertEqual((new.stat().st_mode & 0o777, self.source.saved), (0o600, [7.25]))
        self.assertIn("is intact", await self.text("verify", str(new)))
        self.assert_files(old, new)

    async def test_newest_are_kept_and_the_others_are_listed_as_deleted(self) -> None:
        old = [self.earlier(seq, made) for seq, made in ((9, 1), (10, 2), (10, 3), (10, 4))]
        result = await self.to_json("backup", str(self.folder), "--keep", "3")
        self.assertEqual(result["deleted"], list(map(str, old[:2])))
        self.assert_files(*old[2:], Path(result["file"]))
        self.assertIn(f"\nDeleted {old[2]}\n", await self.text("backup", f"{self.folder}/", "--keep", "2"))

    async def test_newest_compared_backup_stays_besides_the_others_until_there_is_a_newer_one(self) -> None:
        unchecked = self.source.wait.weaknesses = BackupCaveats(not_compared=("seats",))
        self.earlier(1, 1)
        compared = self.earlier(2, 2, caveats=BackupCaveats(without_initial_data=("bank",)))
        recent = [self.earlier(seq, seq, caveats=unchecked) for seq in (3, 4)]
        self.assert_files(compared, recent[1], await self.back_up("--keep", "2"))
        self.assert_files(compared, await self.back_up("--keep", "1"))
        self.source.wait.weaknesses = BackupCaveats()
        self.assert_files(await self.back_up("--keep", "1"))

    async def test_compared_backup_among_the_newest_spares_no_older_one(self) -> None:
        self.source.wait.weaknesses = BackupCaveats(not_compared=("seats",))
        self.earlier(1, 1)
        self.assert_files(self.earlier(2, 2), await self.back_up("--keep", "2"))

    async def test_clock_that_went_back_does_not_change_the_order(self) -> None:
        self.earlier(10, 9000)
        later = self.earlier(50, 8000)
        self.assert_files(later, new := await self.back_up("--keep", "2"))
        await self.back_up("--keep", "1")
        self.assert_files(new)

    async def test_backups_of_other_hosts_clusters_and_generations_and_of_lost_data_stay(self) -> None:
        others = [self.earlier(1, 1, host) for host in ("host2", "host1-a")]
        others += self.earlier(1, 1, cluster_id="other"), self.earlier(1, 1, generation=2), self.earlier(51, 2)
        own = self.earlier(1, 1)
        self.assert_files(*others, own, await self.back_up("--keep", "2"))
        self.assert_files(*others, await self.back_up("--keep", "1"))

    async def test_files_that_only_look_like_its_own_stay(self) -> None:
        text, foreign, redated, link, folder, pipe, renamed = (self.earlier(1, made) for made in range(10, 17))
        text.write_text("notes")
        self.earlier(1, 11, cluster_id="other").replace(foreign)
        shutil.copy(renamed, redated)
        link.symlink_to(target := link.rename(self.folder / "target"))
        folder.unlink()
        folder.mkdir()
        pipe.unlink()
        os.mkfifo(pipe)
        renamed = renamed.rename(f"{renamed}.keep")
        self.assert_files(text, foreign, redated, link, target, folder, pipe, renamed, await self.back_up("--keep=1"))

    def test_concurrent_runs_do_not_delete_each_others_files(self) -> None:
        old = self.earlier(1, 1)
        runs = [(BackupDirectory(self.folder, 1), replace(title(5), made_unix_s=made)) for made in (2, 3)]
        for run in runs:
            self.publish(*run)
        self.assertEqual([directory.surplus(header) for directory, header in runs], [[old], [old]])

    def test_any_name_of_a_cluster_gives_a_file_in_the_directory(self) -> None:
        self.assert_files(self.earlier(1, 1, "h" * 200, cluster_name="../é" * 100))

    async def test_refused_or_invalid_backup_deletes_nothing_and_does_not_count(self) -> None:
        old = self.earlier(1, 1), self.earlier(2, 2)
        words = "backup", str(self.folder), "--keep", "1"
        self.source.wait.risk = "the dump is old"
        await self.fails(3, *words, says="the dump is old")
        self.source.wait.risk = ""
        for data in (self.data[:-1], self.data[:30], self.data[:-1] + b"x"):
            self.source.begin = lambda without_quorum, caveats, data=data: FakeBackup([data])
            await self.fails(1, *words, says="invalid backup")
        self.assert_files(*old)
        self.assertEqual(self.source.saved, [])

    async def test_backup_that_cannot_be_saved_deletes_nothing_and_does_not_count(self) -> None:
        def fail(descriptor: int) -> None:
            raise OSError(5, "Input/output error")

        old = self.earlier(1, 1)
        self.patch(os, "fsync", fail)
        await self.fails(74, "backup", str(self.folder), "--keep", "1", says="Input/output error")
        self.assert_files(old)
        self.assertEqual(self.source.saved, [])

    async def test_file_that_cannot_be_deleted_fails_the_command_but_keeps_no_other(self) -> None:
        stuck, other, unlink = self.earlier(1, 1), self.earlier(2, 2), Path.unlink

        def refuse(path: Path, missing_ok: bool = False) -> None:
            if path == stuck:
                raise PermissionError(1, "Operation not permitted")
            unlink(path, missing_ok)

        self.patch(Path, "unlink", refuse)
        await self.fails(74, "backup", str(self.folder), "--keep", "1", says="is complete, but cannot delete")
        self.assertEqual((other.exists(), set(self.source.saved)), (False, {7.25}))

    async def test_forced_backup_neither_counts_nor_is_deleted(self) -> None:
        forced = await self.back_up("--force")
        self.assertEqual(self.source.saved, [])
        self.source.header = replace(self.source.header, made_unix_s=9)
        self.assert_files(forced, await self.back_up("--keep", "1"))

    async def test_backup_to_stdout_or_a_device_does_not_count(self) -> None:
        for name in ("-", os.devnull):
            self.assertEqual(((await self.run_here("backup", name))[0], self.source.saved), (0, []))

    async def test_backup_succeeds_if_the_node_does_not_record_it(self) -> None:
        async def refuse(made_unix_s: float) -> None:
            raise Problem("overloaded", "no")

        self.source.record_saved = refuse
        code, _, stderr = await self.run_here("backup", str(self.folder))
        self.assertEqual((code, "may not have recorded" in stderr), (0, True))

    async def test_invalid_arguments_are_rejected_before_the_download(self) -> None:
        for says, *words in (
            ("not in the range", str(self.folder), "--keep", "0"),
            ("omit --keep or --force", str(self.folder), "--keep", "1", "--force"),
            ("is not a directory", str(self.folder / "missing"), "--keep", "1"),
            ("is not a directory", f"{self.folder}/missing/"),
            ("is not a directory", "-", "--keep", "1"),
        ):
            await self.fails(2, "backup", *words, says=says)
        self.assertEqual(self.source.wait.dumped_bytes, 0)
