"""Detection of corruption in data directories."""

import contextlib
import shutil
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.node.test_backup_format import packed, pieces, run, title
from tests.store.samples import CLUSTER, NODE, entry
from txvbcast.config.file import load
from txvbcast.core.base.effects import Persist
from txvbcast.core.base.gaps import BLIND_GAP
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.formats.backup_format import pack
from txvbcast.store import checkpoints, database
from txvbcast.store import verify as verifying
from txvbcast.store.database import DATABASE_NAME, connect
from txvbcast.store.restore import restore
from txvbcast.store.sqlite import SqliteStore
from txvbcast.store.verify import Verified, verify

SEED = 311


class VerifyCase(unittest.TestCase):
    """A base class for tests that verify a data directory."""

    data_dir: Path

    def check_found(self, *words: str) -> None:
        """Assert that verification fails with a message that has the directory and ``words``."""
        with self.assertRaises(StoreError, msg=str(words)) as caught:
            verify(self.data_dir)
        for word in (str(self.data_dir), *words):
            self.assertIn(word, str(caught.exception))


class WriteAheadLogTests(VerifyCase):
    """The WAL of a node that is running or was killed."""

    async def copy(self, transactions: int) -> None:
        """Switch to a copy of a data directory whose WAL holds ``transactions`` transactions without a checkpoint."""
        self.patch(checkpoints, "COPIED_PAGES", 10**6)
        original = Path(self.mktemp()).absolute()
        store, _ = SqliteStore.open(original, NODE, CLUSTER, reactor, self.fail)
        for seq in range(1, transactions + 1):
            done: Deferred[int] = Deferred()
            store.persist(Persist(seq, entries=(entry(seq),)), done.callback)
            await done
        self.data_dir = original.with_name("copy")
        shutil.copytree(original, self.data_dir)
        await store.close()

    async def test_corrupt_frame_is_detected_but_torn_last_transaction_is_accepted(self) -> None:
        await self.copy(20)
        wal = self.data_dir / f"{DATABASE_NAME}-wal"
        whole = wal.read_bytes()
        self.assertEqual(verify(self.data_dir).seq, 20)
        random = Random(SEED)
        offsets = [random.randrange(len(whole) // 2) for _ in range(40)]
        for offset in (0, 8, 16, 24, 32, 36, 40, 48, *offsets):
            data = bytearray(whole)
            data[offset] ^= 1 << random.randrange(8)
            wal.write_bytes(data)
            self.check_found("-wal is corrupt at byte ")
        wal.write_bytes(whole[:-100])
        self.assertEqual(verify(self.data_dir).seq, 19)
        wal.write_bytes(bytes([whole[0] ^ 1]) + whole[1:])
        (self.data_dir / DATABASE_NAME).write_bytes(b"")  # the database is empty until the first checkpoint
        self.check_found("-wal is corrupt at byte 0")

    async def test_corrupt_frame_prevents_start(self) -> None:
        """The start fails before SQLite can discard the later transactions, so the next start fails too."""
        await self.copy(20)
        wal = self.data_dir / f"{DATABASE_NAME}-wal"
        data = bytearray(wal.read_bytes())
        data[len(data) // 2] ^= 1
        wal.write_bytes(data)
        for _ in range(2):
            error = self.assertRaises(CorruptStore, SqliteStore.open, self.data_dir, NODE, CLUSTER, reactor, self.fail)
            self.assertIn(f"{wal} is corrupt at byte ", str(error))
        self.assertEqual(wal.read_bytes(), data)

    async def test_running_store_passes_verification(self) -> None:
        self.data_dir = Path(self.mktemp()).absolute()
        store, _ = SqliteStore.open(self.data_dir, NODE, CLUSTER, reactor, self.fail)
        for seq in range(1, 2001):
            done: Deferred[int] = Deferred()
            store.persist(Persist(seq, entries=(entry(seq),)), done.callback)
            if not seq % 100:
                await done
                verify(self.data_dir)
        await store.close()
        self.assertEqual(verify(self.data_dir), Verified(CLUSTER, NODE, 0, 2000))


class SnapshotAndLogTests(VerifyCase):
    """A snapshot at seq 5, and a log up to seq 8."""

    def setUp(self) -> None:
        state = packed([run(0, 3), run(3, 5)])
        (path,) = write_cluster(Path(self.mktemp()).absolute(), 1, ["127.0.0.1"], 8400, "new", insecure=True)
        config = load(path)
        restore(pack(title(7, state), [state], pieces(6, 7)), config)
        self.data_dir = config.data_dir
        self.assertEqual(verify(self.data_dir), Verified(config.cluster_id, 1, 5, 8 + BLIND_GAP))

    def execute(self, statement: str) -> None:
        """Execute SQL directly on the database."""
        with contextlib.closing(connect(self.data_dir / DATABASE_NAME, "rw")) as connection:
            connection.execute(statement)

    def write(self, name: str, value: int | str) -> None:
        """Change a ``meta`` value with a valid checksum, as a node does."""
        with contextlib.closing(connect(self.data_dir / DATABASE_NAME, "rw")) as connection:
            database.write_meta(connection, {name: value})

    def test_missing_or_corrupt_entry_is_detected(self) -> None:
        self.execute("DELETE FROM log WHERE seq = 7")
        self.check_found("entry 7 of the log is missing")
        self.execute("UPDATE log SET body = x'00' WHERE seq = 6")
        self.check_found("entry 6 of the log")

    def test_log_that_ends_before_snapshot_is_detected(self) -> None:
        self.write("begin", 3)
        self.execute("DELETE FROM log")
        self.check_found("the log ends at entry 3, but the snapshot is at entry 5")

    def test_gap_between_snapshot_and_log_is_detected(self) -> None:
        self.write("begin", 6)
        self.check_found("the log begins after entry 6, but the snapshot is at entry 5")

    def test_compaction_during_verification_is_accepted(self) -> None:
        read_snapshot = verifying._read_snapshot

        def drop(*arguments: Any) -> int:
            seq = read_snapshot(*arguments)
            self.write("begin", 7)
            return seq

        self.patch(verifying, "_read_snapshot", drop)
        self.assertEqual(verify(self.data_dir).seq, 8 + BLIND_GAP)

    def test_altered_meta_value_is_detected(self) -> None:
        self.execute("UPDATE meta SET value = 3 WHERE key = 'committed'")
        self.check_found("the value of committed is corrupt")

    def test_corrupt_absence_record_is_detected(self) -> None:
        self.execute("INSERT INTO absences (record) VALUES ('{')")
        self.check_found("the record of a past absence is corrupt")

    def test_wrong_or_missing_snapshot_file_is_detected(self) -> None:
        (path,) = (self.data_dir / "states").iterdir()
        path.write_bytes(packed([run(3, 5)]))
        self.check_found(path.name, "lacks the delta after seq 0")
        path.unlink()
        self.check_found(path.name, "No such file")
