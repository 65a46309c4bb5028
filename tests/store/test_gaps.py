"""The real store with gaps in its log, compared with a list."""

import contextlib
import shutil
from random import Random

from twisted.internet.defer import Deferred

from tests.store import test_store as stores
from tests.store.samples import entry
from txvbcast.core.base.effects import Persist
from txvbcast.core.base.epochs import pair
from txvbcast.errors import CorruptStore, LocalProtocolError
from txvbcast.store import backups, database, segments
from txvbcast.store.base import LogRules
from txvbcast.store.entries import read_log
from txvbcast.store.sqlite import SqliteStore, inspect
from txvbcast.store.verify import verify
from txvbcast.wire.codec import decode_entry
from txvbcast.wire.messages import INT64_MAX, LEVEL, Entry, Gap, MembersEntry

SERIES = 12
STEPS = 25


def after_gap(first: int, size: int) -> Entry:
    """Return the entry after a gap of ``size`` seqs."""
    return Entry(first + size, pair(1, 1), members=MembersEntry((), gap=Gap(first, first + size - 1)))


def draw_write(random: Random, log: list[Entry]) -> Persist:
    """Truncate and extend ``log`` at random, and return the write that does the same."""
    kept = random.randint(max(0, len(log) - 6), len(log)) if random.random() < 0.4 else len(log)
    truncate_from = log[kept].first if kept < len(log) else None
    del log[kept:]
    for _ in range(random.randint(0, 5)):
        first = log[-1].seq + 1 if log else 1
        is_gap = random.random() < 0.3
        log.append(after_gap(first, random.choice([1, 2, 10**12])) if is_gap else entry(first, random.randint(1, 99)))
    return Persist(0, truncate_from, tuple(log[kept:]), level=LEVEL)


class GapTests(stores.SqliteCase):
    timeout = 300

    async def write(self, store: SqliteStore, *writes: Persist) -> None:
        """Queue the writes together, so that the store may merge them, and wait for the last."""
        done = Deferred[int]()
        for write in writes[:-1]:
            store.persist(write, lambda token: None)
        store.persist(writes[-1], done.callback)
        await done
        await self.until(lambda: not store.work)

    def read(self, first: int, last: int) -> list[Entry]:
        with contextlib.closing(database.connect(self.path, "rwc")) as connection:
            return list(read_log(connection, self.path, first, last, 1 << 30))

    def check(self, random: Random, log: list[Entry]) -> None:
        self.assertEqual(self.read(1, INT64_MAX), log)
        for _ in range(3 if log else 0):
            first, last = sorted(random.randint(each.first, each.seq) for each in random.choices(log, k=2))
            self.assertEqual(self.read(first, last), [each for each in log if first <= each.seq and each.first <= last])

    async def test_any_series_of_gaps_truncations_restarts_and_crashes_keeps_the_log(self) -> None:
        self.patch(segments, "SEGMENT_BYTES", 4096)
        self.patch(backups, "CHUNK_ENTRIES", 3)
        for seed in range(SERIES):
            self.setUp()
            random, log, (store, _) = Random(seed), list[Entry](), self.open()
            for step in range(STEPS):
                await self.write(store, *(draw_write(random, log) for _ in range(random.randint(1, 3))))
                self.check(random, log)
                if random.random() < 0.15:
                    if random.random() < 0.5:  # continue with what a crash would leave
                        self.data_dir = shutil.copytree(self.data_dir, self.data_dir.with_name(f"crashed-{step}"))
                        self.path = self.data_dir / database.DATABASE_NAME
                    await store.close()
                    store, state = self.open()
                    self.assertEqual(state.last_seq, log[-1].seq if log else 0)
            await store.close()
            self.assertEqual(verify(self.data_dir).seq, log[-1].seq)
            self.assertEqual(
                [decode_entry(e) for part in backups._log(self.data_dir, 0, log[-1].seq) for e in part], log
            )
            self.assertEqual(self.failures, [])

    async def test_undeclared_gap_is_rejected(self) -> None:
        rules = LogRules(await self.reopened())
        for refused in (entry(3), after_gap(3, 5)):
            self.assertRaises(LocalProtocolError, rules.admit, Persist(0, entries=(entry(1), refused)))

    async def test_entry_that_is_missing_before_a_gap_is_corruption(self) -> None:
        store, _ = self.open()
        await self.write(store, Persist(0, entries=(entry(1), entry(2))))
        await self.write(store, Persist(0, entries=(after_gap(3, 100),), level=LEVEL))
        await store.close()
        self.assertEqual(inspect(self.data_dir)["last_seq"], 103)
        self.execute("DELETE FROM log WHERE seq = 2")
        self.assertIn("entry 2 of the log is missing", str(self.assertRaises(CorruptStore, self.read, 1, 200)))
