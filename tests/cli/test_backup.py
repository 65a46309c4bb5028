"""Tests of ``vbcast backup``, ``restore`` and ``verify``: their output, and the files left after a failure."""

import bz2
import gzip
import lzma
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
from twisted.internet import reactor
from twisted.trial.unittest import SkipTest

from tests.cli.cli_case import CliCase
from tests.node.test_backup_format import packed, pieces, run, title
from tests.polling import until
from tests.store.samples import entries
from tests.tiers import extended
from txvbcast.cli.hosts.manager_databases import AFTER_RESTORE
from txvbcast.config.file import load
from txvbcast.core.base.gaps import BLIND_GAP
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import pack
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.sqlite import SqliteStore, dump, inspect
from txvbcast.wire.messages import LEVEL, Entry

MADE = "backed up from node 2 at 1970-01-01 00:00:07 UTC"
AS_OF = f"cluster name as of seq 300, {MADE}"
RESTORED_FILES = {"lock", "bootstrap-permit", "recovered", DATABASE_NAME}


def make(last: int = 300) -> bytes:
    """Return a backup that has log entries but no snapshot."""
    return b"".join(pack(title(last), (), pieces(1, last)))


def chunked(data: bytes, end: bytes = b"0\r\n\r\n") -> bytes:
    """Return a chunked HTTP response with the last progress report and ``data``. Another ``end`` truncates it."""
    data = b'{"dumped_bytes":0,"ready":true}\n' + data
    return b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%b\r\n" % (len(data), data) + end


class BackupCase(CliCase):
    """A test case with a temporary folder and the bytes of a backup."""

    def setUp(self) -> None:
        super().setUp()
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir(parents=True)
        self.data = make()

    def file(self, data: bytes, name: str = "backup") -> str:
        """Write ``data`` to a file in the folder, and return its path."""
        path = self.folder / name
        path.write_bytes(data)
        return str(path)


class BackupTests(BackupCase):
    async def test_backup_is_written_unchanged_and_summarized(self) -> None:
        path = self.folder / "new"
        size = f"{len(self.data) / 1024:.1f}KiB"
        text = await self.text("backup", str(path), node=self.canned(chunked(self.data)))
        self.assertEqual(text, f"{path}: {size}: {AS_OF}\n")
        self.assertEqual(path.read_bytes(), self.data)
        document = await self.to_json("backup", str(path), node=self.canned(chunked(self.data)))
        facts = {"seq": 300, "cluster": "name", "cluster_id": "id", "made_by": 2, "made": 7.25}
        self.assertEqual(document, {"file": str(path), "bytes": len(self.data), **facts})

    async def test_any_name_of_stdout_gets_only_the_backup(self) -> None:
        child = self.start("backup", "/dev/stdout", VBCAST_NODE=self.canned(chunked(self.data)))
        self.assertEqual((await child.done, child.out), (0, self.data))
        self.assertTrue(child.err.startswith(b"stdout: "), child.err)

    async def test_backup_to_stdout_prints_summary_on_stderr(self) -> None:
        code, out, err = await self.run_here("backup", "-", node=self.canned(chunked(self.data)))
        self.assertEqual((code, out), (0, self.data))
        self.assertTrue(err.startswith("stdout: ") and err.endswith(f"{AS_OF}\n"), err)

    async def test_incomplete_or_corrupt_backup_creates_and_replaces_no_file(self) -> None:
        before = self.file(b"before")
        damaged = bytearray(self.data)
        damaged[5000] ^= 1
        cases = [
            (chunked(self.data[:9000], end=b""), 3, "the backup is incomplete, see the node's log"),
            (chunked(self.data[:9000]), 1, "the file is truncated"),
            (chunked(bytes(damaged)), 1, "the backup is corrupt at byte "),
            (chunked(b"hello"), 1, "not a txvbcast backup"),
        ]
        for answer, code, says in cases:
            for path in (before, str(self.folder / "new")):
                await self.fails(code, "backup", path, node=self.canned(answer), says=says)
                self.assertEqual([each.name for each in self.folder.iterdir()], ["backup"])
        self.assertEqual(Path(before).read_bytes(), b"before")

    @extended
    async def test_ctrl_c_leaves_no_file_and_full_disk_is_reported(self) -> None:
        answer = chunked(self.data[:9000], end=b"")
        child = self.start("backup", str(self.folder / "new"), VBCAST_NODE=self.canned(answer, closes=False))
        await until(lambda: list(self.folder.iterdir()))
        child.transport.signalProcess("INT")
        self.assertEqual(await child.done, 130)
        self.assertEqual(list(self.folder.iterdir()), [])
        await self.fails(74, "backup", "/dev/full", node=self.canned(chunked(self.data)), says="No space left")

    @extended
    async def test_sigterm_ends_the_process_and_leaves_no_file(self) -> None:
        node = self.canned(chunked(self.data[:9000], end=b""), closes=False)
        words = ("-m", "txvbcast.cli.main", "--node", node, "backup", str(self.folder / "new"))
        with subprocess.Popen((sys.executable, *words)) as child:
            await until(lambda: list(self.folder.iterdir()))
            child.terminate()
        self.assertEqual((child.returncode, list(self.folder.iterdir())), (-signal.SIGTERM, []))


class RestoreTests(BackupCase):
    def setUp(self) -> None:
        super().setUp()
        self.new = self.folder / "new"
        self.configs = write_cluster(self.new, 3, ["127.0.0.1"], 8400, "new", insecure=True)
        self.backup = self.file(self.data)

    def data_dir(self, node_id: int = 1) -> Path:
        """Return the data directory of a node of the new cluster."""
        return self.new / f"node{node_id}"

    async def refused(self, *words: str, says: str, code: int = 1, **options: Any) -> None:
        """Assert that the restore fails with the given message and writes nothing."""
        await self.fails(code, "restore", *words, says=says, **options)
        left = [path.name for k in (1, 2, 3) if self.data_dir(k).exists() for path in self.data_dir(k).iterdir()]
        self.assertLessEqual(set(left), {"lock", "bootstrap-permit"})

    async def test_log_is_restored_to_the_first_node_by_default(self) -> None:
        text = await self.text("restore", self.backup, str(self.new))
        waits = "Start all nodes of the new cluster (3 in total). It resumes once all are up.\n"
        self.assertEqual(text, f"Restored to {self.data_dir()}: {AS_OF}.\n{AFTER_RESTORE}\n{waits}")
        self.assertEqual({path.name for path in self.data_dir().iterdir()}, RESTORED_FILES)
        log = list(dump(self.data_dir()))
        self.assertEqual([each.flight and each.flight.items for each in log[:-1]], self.items(entries(1, 300)))
        found = inspect(self.data_dir())
        self.assertEqual((found["committed"], found["last_seq"], found["begin"]), (300, 301 + BLIND_GAP, 0))

    async def test_permit_that_the_configuration_no_longer_names_does_not_count_as_data(self) -> None:
        self.configs[0].write_text(self.configs[0].read_text().replace("node1/bootstrap-permit", "false"))
        await self.text("restore", self.backup, str(self.new))

    @extended
    async def test_files_that_root_restores_get_the_owner_of_the_parent_directory(self) -> None:
        self.data_dir().joinpath("bootstrap-permit").unlink()
        self.data_dir().rmdir()
        try:
            os.chown(self.new, 840, 841)
        except OSError:
            raise SkipTest("only root can give files away") from None
        await self.text("restore", self.backup, str(self.new))
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in (self.data_dir(), *self.data_dir().rglob("*"))}
        self.assertEqual(owners, {(840, 841)})

    async def test_either_a_host_or_a_directory_is_required(self) -> None:
        for words in ((), (str(self.new), "--host", "a"), ("--host", "a", "--node", "1")):
            await self.refused(self.backup, *words, code=2, says="give either DIR or --host")

    def items(self, log: tuple[Entry, ...]) -> list[object]:
        """Return the payloads of each entry in ``log``."""
        return [each.flight.items for each in log if each.flight is not None]

    async def test_backup_with_snapshot_is_restored_from_stdin_to_the_chosen_node(self) -> None:
        state = packed([run(0, 3), run(3, 5)])
        data = b"".join(pack(title(7, state), [state], pieces(6, 7)))
        document = await self.to_json("restore", "-", str(self.new), "--node", "2", stdin=data)
        self.assertEqual((document["data_dir"], document["node_id"]), (str(self.data_dir(2)), 2))
        found = inspect(self.data_dir(2))
        self.assertEqual((found["begin"], found["committed"], found["last_seq"]), (5, 7, 8 + BLIND_GAP))
        text = await self.text("verify", str(self.data_dir(2)))
        self.assertIn(f"data of node 2: snapshot at seq 5, and log up to seq {8 + BLIND_GAP}", text)
        await self.fails(1, "restore", self.backup, str(self.new), says="node2 is not empty")

    async def test_invalid_backups_are_rejected_and_a_valid_one_can_follow(self) -> None:
        damaged = bytearray(self.data)
        damaged[-100] ^= 1
        cases = [
            (self.data[:-1], "the file is truncated"),
            (self.data[: len(self.data) // 2], "the file is truncated"),
            (bytes(damaged), "is corrupt at byte "),
            (b"", "the file is truncated"),
            (b"PK\x03\x04" * 10, "not a txvbcast backup, but a zip file; unpack it"),
            (gzip.compress(self.data), "a gzip file; unpack it"),
            (bz2.compress(self.data), "a bzip2 file; unpack it"),
            (lzma.compress(self.data), "an xz file; unpack it"),
            (b"".join(pack(msgspec.structs.replace(title(0), level=LEVEL + 1), (), ())), "use a newer release"),
            (self.data.replace(b"backup 2\n", b"backup 12\n", 1), "use a newer release"),
        ]
        for data, says in cases:
            await self.refused(self.file(data, "wrong"), str(self.new), says=says)
        await self.text("restore", self.backup, str(self.new))

    async def test_directory_that_is_not_a_new_cluster_is_rejected(self) -> None:
        empty = self.folder / "empty"
        empty.mkdir()
        await self.refused(self.backup, str(empty), says="create a new cluster there with 'vbcast init'")
        await self.refused(self.backup, str(self.data_dir()), says="create a new cluster there with 'vbcast init'")
        await self.refused(
            self.backup, str(self.new), "--node", "4", says="has no node 4; its nodes are: 1, 2, 3", code=2
        )
        await self.refused(self.backup, str(self.folder / "none"), says="does not exist", code=2)
        await self.refused(str(self.folder), str(self.new), says="is a directory", code=2)

    async def test_cluster_with_a_used_data_directory_is_rejected(self) -> None:
        config = load(self.configs[2])
        store, _ = SqliteStore.open(config.data_dir, 3, config.cluster_id, reactor, self.fail)
        await store.close()
        before = inspect(config.data_dir)
        await self.fails(1, "restore", self.backup, str(self.new), says="node3 is not empty: its node has already run")
        await self.fails(1, "restore", self.backup, str(self.data_dir(3)), says="is the data directory of a node")
        self.assertEqual(inspect(config.data_dir), before)
        shutil.rmtree(config.data_dir)
        (self.data_dir() / "notes").write_text("mine")
        await self.fails(1, "restore", self.backup, str(self.new), says="node1 is not empty")
        self.assertEqual((self.data_dir() / "notes").read_text(), "mine")

    async def test_restore_into_the_original_cluster_is_rejected(self) -> None:
        """The original cluster's other nodes may still be running."""
        for path in self.configs:
            path.write_text(path.read_text().replace(load(path).cluster_id, "id"))
        await self.refused(self.backup, str(self.new), says="the backup was taken from this same cluster, new")

    async def test_crashed_restore_blocks_the_node_until_it_is_repeated(self) -> None:
        command = [sys.executable, "-m", "txvbcast.cli.main", "restore", "-", str(self.new)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, env=os.environ) as process:
            assert process.stdin is not None
            process.stdin.write(make(3000)[:1_000_000])
            process.stdin.flush()
            await until((self.data_dir() / "restoring" / DATABASE_NAME).exists)
            process.kill()
        with self.assertRaises(StoreError) as caught:
            SqliteStore.open(self.data_dir(), 1, load(self.configs[0]).cluster_id, reactor, self.fail)
        self.assertIn("'vbcast restore' was interrupted; run it again", str(caught.exception))
        await self.fails(1, "verify", str(self.data_dir()), says="'vbcast restore' was interrupted")
        await self.text("restore", self.backup, str(self.new))
        self.assertEqual({path.name for path in self.data_dir().iterdir()}, RESTORED_FILES)


class VerifyTests(BackupCase):
    async def test_intact_backup_passes_and_truncated_backup_fails(self) -> None:
        path = self.file(self.data)
        self.assertEqual(await self.text("verify", path), f"{path} is intact: {AS_OF}\n")
        self.assertEqual((await self.to_json("verify", path))["seq"], 300)
        document = await self.to_json("verify", self.file(self.data[:-1]), code=1)
        self.assertEqual(document["type"], "urn:txvbcast:error:damaged")
        self.assertIn(f"{path}: the backup is corrupt at byte ", document["detail"])

    async def test_missing_path_and_directory_without_data_are_reported(self) -> None:
        await self.fails(2, "verify", str(self.folder / "none"), says="does not exist")
        await self.fails(1, "verify", str(self.folder), says="log.sqlite does not exist")


class ReplaceTests(CliCase):
    async def test_choice_of_revision_jump_reaches_the_node(self) -> None:
        for rule in ("small", "large"):
            await self.fails(1, "members", "replace", "2", "--revision-jump", rule, says="the cluster has a master")
        self.assertEqual(self.node.asked, [("replace", 2, True)] * 2 + [("replace", 2, False)] * 2)  # text and JSON
