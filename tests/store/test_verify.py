"""Damage in data directories: whatever a node would rest on is looked at."""

from __future__ import annotations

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
from txvbcast.cli.init_files import write_cluster
from txvbcast.config.file import load
from txvbcast.core.effects import Persist
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.backup_format import pack
from txvbcast.store import checkpoints, database
from txvbcast.store import verify as verifying
from txvbcast.store.database import DATABASE_NAME, connect
from txvbcast.store.restore import restore
from txvbcast.store.sqlite import SqliteStore
from txvbcast.store.verify import Verified, verify

SEED = 311


class VerifyCase(unittest.TestCase):
    """A data directory."""

    data_dir: Path

    def check_found(self, *words: str) -> None:
        """Something is wrong with it, and it is told where."""
        with self.assertRaises(StoreError, msg=str(words)) as caught:
            verify(self.data_dir)
        for word in (str(self.data_dir), *words):
            self.assertIn(word, str(caught.exception))


class WriteAheadLog(VerifyCase):
    """Of a node that was killed, or runs."""

    async def copy(self, transactions: int) -> None:
        """What is on disk after so many transactions, before the database has them."""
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

    async def test_damage(self) -> None:
        """SQLite would take it for the end, and lose what is behind it; the last transaction alone may be cut off."""
        await self.copy(20)
        wal = self.data_dir / f"{DATABASE_NAME}-wal"
        whole = wal.read_bytes()
        self.assertEqual(verify(self.data_dir).seq, 20)
        random = Random(SEED)
        places = [random.randrange(len(whole) // 2) for _ in range(40)]
        for place in (0, 8, 16, 24, 32, 36, 40, 48, *places):
            data = bytearray(whole)
            data[place] ^= 1 << random.randrange(8)
            wal.write_bytes(data)
            self.check_found("-wal was damaged, at byte ")
        wal.write_bytes(whole[:-100])
        self.assertEqual(verify(self.data_dir).seq, 19)
        wal.write_bytes(bytes([whole[0] ^ 1]) + whole[1:])
        (self.data_dir / DATABASE_NAME).write_bytes(b"")  # as long as nothing was copied there
        self.check_found("-wal was damaged, at byte 0")

    async def test_corrupt_frame_prevents_start(self) -> None:
        """The start fails before SQLite can discard the later transactions, so the next start fails too."""
        await self.copy(20)
        wal = self.data_dir / f"{DATABASE_NAME}-wal"
        data = bytearray(wal.read_bytes())
        data[len(data) // 2] ^= 1
        wal.write_bytes(data)
        for _ in range(2):
            error = self.assertRaises(CorruptStore, SqliteStore.open, self.data_dir, NODE, CLUSTER, reactor, self.fail)
            self.assertIn(f"{wal} was damaged, at byte ", str(error))
        self.assertEqual(wal.read_bytes(), data)

    async def test_running(self) -> None:
        """A node that writes all the time is in order."""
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


class StateAndLog(VerifyCase):
    """A state as of 5, and the log up to 8."""

    def setUp(self) -> None:
        state = packed([run(0, 3), run(3, 5)])
        (path,) = write_cluster(Path(self.mktemp()).absolute(), 1, ["127.0.0.1"], 8400, "new", insecure=True)
        config = load(path)
        restore(pack(title(7, state), [state], pieces(6, 7)), config)
        self.data_dir = config.data_dir
        self.assertEqual(verify(self.data_dir), Verified(config.cluster_id, 1, 5, 8))

    def execute(self, statement: str) -> None:
        """Change the database."""
        with contextlib.closing(connect(self.data_dir / DATABASE_NAME, "rw")) as connection:
            connection.execute(statement)

    def write(self, name: str, value: int | str) -> None:
        """Change a value as a node does."""
        with contextlib.closing(connect(self.data_dir / DATABASE_NAME, "rw")) as connection:
            database.write_meta(connection, {name: value})

    def test_log(self) -> None:
        """An entry that is missing or damaged."""
        self.execute("DELETE FROM log WHERE seq = 7")
        self.check_found("entry 7 of the log is missing")
        self.execute("UPDATE log SET body = x'00' WHERE seq = 6")
        self.check_found("entry 6 of the log")

    def test_end_of_log(self) -> None:
        """The state stands for more than there is."""
        self.write("begin", 3)
        self.execute("DELETE FROM log")
        self.check_found("the log ends with entry 3, and the state stands for 5")

    def test_begin_of_log(self) -> None:
        """The state stands for less than the log lacks."""
        self.write("begin", 6)
        self.check_found("the log begins behind entry 6, and the state stands for 5")

    def test_log_dropped_meanwhile(self) -> None:
        """A node at work has made another state since its present one was read."""
        read_state = verifying._read_state

        def drop(*arguments: Any) -> int:
            seq = read_state(*arguments)
            self.write("begin", 7)
            return seq

        self.patch(verifying, "_read_state", drop)
        self.assertEqual(verify(self.data_dir).seq, 8)

    def test_meta(self) -> None:
        """A value."""
        self.execute("UPDATE meta SET value = 3 WHERE key = 'committed'")
        self.check_found("the value of committed was damaged")

    def test_absences(self) -> None:
        """The records that only estimates rest on."""
        self.execute("INSERT INTO absences (record) VALUES ('{')")
        self.check_found("the record of a past absence was damaged")

    def test_state(self) -> None:
        """A file that is missing, or has another one's place."""
        (path,) = (self.data_dir / "states").iterdir()
        path.write_bytes(packed([run(3, 5)]))
        self.check_found(path.name, "lacks a part: what has changed since 0")
        path.unlink()
        self.check_found(path.name, "No such file")
