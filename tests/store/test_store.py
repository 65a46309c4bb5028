"""The contract that both stores fulfil, and the behaviour of the real store with disks and processes."""

import contextlib
import errno
import json
import math
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import apsw
import msgspec
from twisted.internet import reactor as _reactor
from twisted.internet.task import Clock, deferLater
from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.trial import unittest

from tests import ROOT
from tests.patience import WAIT_S
from tests.runtime.failing_stat import failing_stat
from tests.store.samples import CLUSTER, NODE, OLD_DISK, SYNCS, absence, entries, entry, make_format_1, members_entry
from tests.tiers import extended, thorough
from txvbcast.core.base.effects import Persist
from txvbcast.core.base.epochs import pair
from txvbcast.core.base.inputs import PastAbsence, StoredState
from txvbcast.errors import CorruptStore, LocalProtocolError, StoreError
from txvbcast.node.absence.absence_records import ABSENCES_KEPT, PAUSES_KEPT, UNANNOUNCED
from txvbcast.store import base, checkpoints, database, database_open, directory, sqlite
from txvbcast.store.base import BaseStore
from txvbcast.store.memory import Disk, MemoryStore
from txvbcast.store.sqlite import SqliteStore, dump, inspect
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import INT64_MAX, NEW_DISK, Entry, Standing, StandingEntry

reactor: Any = _reactor

ENTRY_BYTES = len(encode_entry(entry(1)))
UNPRIVILEGED_USER = 65534


def is_copying(store: SqliteStore) -> bool:
    """Return whether a background checkpoint is running."""
    return store._writer._checkpoints._state is checkpoints._State.COPYING


def has_copied(store: SqliteStore) -> bool:
    """Return whether a background checkpoint has finished, apart from the writer's part."""
    return store._writer._checkpoints._state is checkpoints._State.COPIED


class StoreContract:
    """The tests that every store must pass; a mixin for a TestCase that implements :meth:`open`."""

    assertEqual: Any
    assertIn: Any
    assertIsInstance: Any
    assertRaises: Any
    assertTrue: Any

    def prepare(self) -> None:
        """Reset the recorded acknowledgements, reads and failures."""
        self.acked: list[int] = []
        self.found: list[tuple[Entry, ...]] = []
        self.failures: list[Exception] = []

    def open(self) -> tuple[Any, StoredState]:
        """Open this test's store, as a new incarnation."""
        raise NotImplementedError

    async def until(self, condition: Callable[[], object]) -> None:
        """Let the store work until ``condition`` holds."""
        raise NotImplementedError

    async def turn(self) -> None:
        """Let one turn of the reactor pass."""
        raise NotImplementedError

    async def closed(self, store: BaseStore) -> None:
        """Close the store, and wait until it can call no more callbacks."""
        fired: list[None] = []
        store.close().addCallback(fired.append)
        await self.until(lambda: fired)

    def transactions(self, store: Any) -> int:
        """Return the number of transactions that the store has made since it was opened."""
        raise NotImplementedError

    def break_disk(self) -> None:
        """Make every later write fail."""
        raise NotImplementedError

    def slow_disk(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which no transaction completes."""
        raise NotImplementedError

    def persist(self, store: BaseStore, token: int, **what: Any) -> None:
        """Queue a write whose token goes to ``acked``."""
        store.persist(Persist(token=token, **what), self.acked.append)

    async def written(self, store: BaseStore, token: int, **what: Any) -> None:
        """Queue a write, and wait for its acknowledgement."""
        self.persist(store, token, **what)
        await self.until(lambda: token in self.acked)

    async def log(self) -> tuple[Entry, ...]:
        """Reopen the store, and return its log."""
        store, _ = self.open()
        chunks = list(store.entries(3 * ENTRY_BYTES))
        await self.closed(store)
        return tuple(item for chunk in chunks for item in chunk)

    async def assert_write_rejected(self, text: str, **what: Any) -> None:
        """Assert that a write to a log of three entries, two of them committed, fails the store with ``text``."""
        store, _ = self.open()
        numbers = {"promised_epoch": pair(5, 1), "log_epoch": pair(4, 1), "committed": 2}
        await self.written(store, 1, entries=entries(1, 3), **numbers)
        self.persist(store, 2, **what)
        self.assertEqual(self.failures, [], "the failure must not be reported from within persist")
        self.persist(store, 3, entries=entries(4, 4))
        store.read(1, 1, 1, self.found.append)
        await self.until(lambda: self.failures)
        self.assertIsInstance(self.failures[0], LocalProtocolError)
        self.assertIn(text, str(self.failures[0]))
        await self.closed(store)
        self.assertEqual((len(self.failures), self.acked, self.found), (1, [1], []))
        self.assertEqual(await self.log(), entries(1, 3))

    async def test_new_store_is_empty_and_reopening_keeps_disk_id(self) -> None:
        store, first = self.open()
        self.assertEqual(
            first,
            StoredState(
                incarnation=1,
                disk_id=first.disk_id,
                promised_epoch=0,
                log_epoch=0,
                committed=0,
                last_seq=0,
                start=first.start,
            ),
        )
        self.assertTrue(first.disk_id)
        self.assertEqual(list(store.entries(1000)), [])
        await self.closed(store)
        store, second = self.open()
        self.assertEqual((second.incarnation, second.disk_id), (2, first.disk_id))
        await self.closed(store)

    async def test_acknowledged_writes_survive_reopening(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, promised_epoch=pair(3, 1))
        await self.written(store, 2, entries=entries(1, 5), log_epoch=pair(2, 1))
        await self.written(store, 3, committed=4)
        await self.written(store, 4)
        await self.closed(store)
        store, state = self.open()
        self.assertEqual(
            (state.promised_epoch, state.log_epoch, state.committed, state.last_seq), (pair(3, 1), pair(2, 1), 4, 5)
        )
        await self.closed(store)
        self.assertEqual(await self.log(), entries(1, 5))

    async def test_truncation_and_append_are_one_transaction(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 5))
        await self.written(store, 2, truncate_from=3, entries=entries(3, 4, number=2), log_epoch=pair(2, 1))
        self.assertEqual(self.transactions(store), 2)
        await self.written(store, 3, truncate_from=5)
        await self.written(store, 4, entries=entries(5, 6))
        await self.closed(store)
        self.assertEqual(await self.log(), entries(1, 2) + entries(3, 4, number=2) + entries(5, 6))

    async def test_writes_of_one_turn_are_one_transaction(self) -> None:
        store, _ = self.open()
        for seq in range(1, 51):
            self.persist(store, seq, entries=entries(seq, seq), committed=seq - 1)
        self.assertEqual(self.acked, [])
        await self.until(lambda: len(self.acked) == 50)
        self.assertEqual(self.acked, list(range(1, 51)))
        self.assertEqual(self.transactions(store), 1)
        await self.closed(store)
        store, state = self.open()
        self.assertEqual((state.committed, state.last_seq), (49, 50))
        await self.closed(store)

    async def test_writes_queued_during_transaction_go_into_next_one(self) -> None:
        store, _ = self.open()

        def more(token: int) -> None:
            self.acked.append(token)
            if token <= 10:
                self.persist(store, token + 10, entries=entries(token + 10, token + 10))

        for seq in range(1, 11):
            store.persist(Persist(token=seq, entries=entries(seq, seq)), more)
        await self.until(lambda: len(self.acked) == 20)
        self.assertEqual(self.acked, list(range(1, 21)))
        self.assertEqual(self.transactions(store), 2)
        await self.closed(store)

    async def test_writes_of_several_turns_are_grouped_while_disk_is_busy(self) -> None:
        store, _ = self.open()
        with self.slow_disk():
            for seq in range(1, 11):
                self.persist(store, seq, entries=entries(seq, seq))
                await self.turn()
        await self.until(lambda: len(self.acked) == 10)
        self.assertEqual(self.acked, list(range(1, 11)))
        self.assertIn(self.transactions(store), (1, 2), "the first may already have been in progress")
        await self.closed(store)

    async def test_read_sees_earlier_writes_and_respects_limits(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 4))
        self.persist(store, 2, truncate_from=4, entries=entries(4, 6, number=2))
        store.read(2, 5, 100 * ENTRY_BYTES, self.found.append)
        await self.until(lambda: self.found)  # the read could otherwise see the later write too
        self.persist(store, 3, truncate_from=5)
        for first, last, bytes_max in ((1, 4, 2 * ENTRY_BYTES), (1, 4, 0), (3, 3, 10**6), (4, 9, 10**6), (5, 9, 10**6)):
            store.read(first, last, bytes_max, self.found.append)
        await self.until(lambda: len(self.found) == 6)
        self.assertEqual(
            self.found,
            [
                entries(2, 3) + entries(4, 5, number=2),
                entries(1, 2),
                entries(1, 1),
                entries(3, 3),
                entries(4, 4, number=2),
                (),
            ],
        )
        self.assertEqual(self.acked, [1, 2, 3])
        await self.closed(store)

    async def test_log_is_read_in_chunks_of_at_least_one_entry(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 7))
        self.assertEqual([len(chunk) for chunk in store.entries(3 * ENTRY_BYTES)], [3, 3, 1])
        self.assertEqual([len(chunk) for chunk in store.entries(1)], [1] * 7)
        await self.closed(store)

    async def test_append_after_gap_is_rejected(self) -> None:
        await self.assert_write_rejected("entry 5 cannot be stored after entry 3", entries=entries(5, 5))

    async def test_append_of_existing_seq_is_rejected(self) -> None:
        await self.assert_write_rejected("entry 3 cannot be stored after entry 3", entries=entries(3, 4))

    async def test_append_with_internal_gap_is_rejected(self) -> None:
        await self.assert_write_rejected("entry 6 cannot be stored after entry 4", entries=(entry(4), entry(6)))

    async def test_gap_after_truncation_is_rejected(self) -> None:
        await self.assert_write_rejected(
            "entry 4 cannot be stored after entry 2", truncate_from=3, entries=entries(4, 4)
        )

    async def test_truncation_of_committed_entries_is_rejected(self) -> None:
        await self.assert_write_rejected("cannot truncate the log from entry 2", truncate_from=2)

    async def test_lower_promised_epoch_is_rejected(self) -> None:
        await self.assert_write_rejected("promised_epoch cannot decrease", promised_epoch=pair(4, 7))

    async def test_lower_log_epoch_is_rejected(self) -> None:
        await self.assert_write_rejected("log_epoch cannot decrease", log_epoch=pair(3, 1))

    async def test_lower_committed_seq_is_rejected(self) -> None:
        await self.assert_write_rejected("committed cannot decrease from 2 to 1", committed=1)

    async def test_lower_incarnation_is_rejected(self) -> None:
        await self.assert_write_rejected("incarnation cannot decrease from 1 to 0", incarnation=0)

    async def test_next_incarnation_follows_written_one(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, incarnation=2**32)
        await self.closed(store)
        store, state = self.open()
        self.assertEqual(state.incarnation, 2**32 + 1)
        await self.closed(store)

    async def test_rules_apply_to_writes_of_earlier_incarnation(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 3), promised_epoch=pair(5, 1), committed=1)
        await self.closed(store)
        for what in ({"entries": entries(5, 5)}, {"promised_epoch": pair(4, 9)}, {"truncate_from": 1}):
            store, _ = self.open()
            self.persist(store, 2, **what)
            await self.until(lambda: self.failures)
            await self.closed(store)
            self.assertIsInstance(self.failures.pop(), LocalProtocolError)
        self.assertEqual(self.acked, [1])

    async def test_too_many_operations_fail_store(self) -> None:
        with mock.patch.object(base, "OPERATIONS_MAX", 4):
            store, _ = self.open()
            for token in range(8):
                self.persist(store, token)
                if token in (3, 7):
                    await self.until(lambda: token in self.acked)  # noqa: B023 - called before the next round
            for token in range(8, 13):
                self.persist(store, token)
            await self.until(lambda: self.failures)
            await self.closed(store)
        self.assertIn("more than 4", str(self.failures[0]))
        self.assertEqual((len(self.failures), self.acked), (1, list(range(8))))

    async def test_disk_error_is_reported_once_and_stops_store(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 2))
        self.break_disk()
        self.persist(store, 2, promised_epoch=pair(9, 1))
        await self.until(lambda: self.failures)
        self.persist(store, 3)
        store.read(1, 1, 1, self.found.append)
        await self.closed(store)
        self.assertEqual((len(self.failures), self.acked, self.found), (1, [1], []))

    async def test_disk_error_drops_queued_writes_and_is_reported_before_close(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 2))
        self.break_disk()
        self.persist(store, 2, promised_epoch=pair(9, 1))
        await self.turn()
        self.persist(store, 3, promised_epoch=pair(10, 1))
        failures_at_closing: list[int] = []
        store.close().addCallback(lambda _: failures_at_closing.append(len(self.failures)))
        await self.until(lambda: failures_at_closing)
        self.assertEqual((failures_at_closing, len(self.failures), self.acked), ([1], 1, [1]))

    async def test_only_first_of_two_failures_is_reported(self) -> None:
        store, _ = self.open()
        self.break_disk()
        self.persist(store, 1, committed=1)
        await self.turn()
        self.persist(store, 2, entries=entries(9, 9))
        await self.closed(store)
        await self.turn()
        self.assertEqual((len(self.failures), self.acked), (1, []))

    async def test_failure_caused_by_callback_suppresses_later_callbacks(self) -> None:
        store, _ = self.open()

        def break_rules(token: int) -> None:
            self.acked.append(token)
            self.persist(store, 3, entries=entries(7, 7))

        store.persist(Persist(token=1), break_rules)
        self.persist(store, 2)
        await self.until(lambda: self.failures)
        self.assertEqual((len(self.failures), self.acked), (1, [1]))
        await self.closed(store)

    async def test_close_completes_queued_operations_and_is_idempotent(self) -> None:
        store, _ = self.open()
        self.persist(store, 1, entries=entries(1, 2))
        store.read(2, 2, 1, self.found.append)
        fired: list[int] = []
        store.close().addCallback(lambda _: fired.append(1))
        store.close().addCallback(lambda _: fired.append(2))
        self.persist(store, 2, entries=entries(3, 3))
        await self.until(lambda: len(fired) == 2)
        store.close().addCallback(lambda _: fired.append(3))
        self.assertEqual((fired, self.acked, self.found), ([1, 2, 3], [1], [entries(2, 2)]))
        self.assertEqual(await self.log(), entries(1, 2))

    async def absences(self) -> tuple[PastAbsence, ...]:
        """Reopen the store, and return its absence history."""
        store, state = self.open()
        await self.closed(store)
        return state.absences

    async def test_absence_record_is_saved_with_next_write(self) -> None:
        store, state = self.open()
        self.assertEqual(state.absences, ())
        store.remember(absence(1))
        store.remember(absence(2, "Zürich 'drop'; \0"))
        store.read(1, 1, 1, self.found.append)
        await self.until(lambda: self.found)
        self.assertEqual(self.transactions(store), 0)
        await self.written(store, 1, entries=entries(1, 1))
        self.assertEqual(self.transactions(store), 1)
        await self.closed(store)
        self.assertEqual(await self.absences(), (absence(1), absence(2, "Zürich 'drop'; \0")))
        self.assertEqual(await self.log(), entries(1, 1))

    async def test_pending_absence_record_is_saved_at_close(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 1))
        store.remember(absence(1))
        closing = store.close()
        store.remember(absence(2))
        fired: list[None] = []
        closing.addCallback(fired.append)
        await self.until(lambda: fired)
        store.remember(absence(3))
        self.assertEqual(await self.absences(), (absence(1),))
        self.assertEqual(await self.absences(), (absence(1),), "it is kept")

    async def test_only_latest_absence_records_are_kept(self) -> None:
        store, _ = self.open()
        for number in range(ABSENCES_KEPT + 3):
            store.remember(absence(number))
        await self.written(store, 1)
        self.assertEqual(self.transactions(store), 1)
        for number in range(2):
            store.remember(absence(10**6 + number))
        await self.closed(store)
        wanted = [*range(5, ABSENCES_KEPT + 3), 10**6, 10**6 + 1]
        self.assertEqual([int(record.began_unix_s) for record in await self.absences()], wanted)

    async def test_unannounced_pauses_displace_only_each_other(self) -> None:
        store, _ = self.open()
        absences = [absence(number) for number in range(ABSENCES_KEPT)]
        pauses = [msgspec.structs.replace(absence(number), outcome=UNANNOUNCED) for number in range(PAUSES_KEPT + 1)]
        for record in absences:
            store.remember(record)
        await self.written(store, 1)
        for record in pauses:
            store.remember(record)
        await self.closed(store)
        self.assertTrue(await self.absences() == (*absences, *pauses[1:]), "other records are kept")

    async def test_absence_records_are_not_saved_after_failure(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 1))
        store.remember(absence(1))
        self.persist(store, 2, entries=entries(7, 7))
        await self.until(lambda: self.failures)
        store.remember(absence(2))
        await self.closed(store)
        self.assertEqual(await self.absences(), ())

    async def test_second_store_on_same_disk_is_rejected_until_first_closes(self) -> None:
        store, _ = self.open()
        self.assertIn("in use by", str(self.assertRaises(StoreError, self.open)))
        self.persist(store, 1, entries=entries(1, 1))
        await self.closed(store)
        store, state = self.open()
        self.assertEqual((state.incarnation, state.last_seq), (2, 1))
        await self.closed(store)


class MemoryStoreTests(StoreContract, unittest.TestCase):
    """The simulated store."""

    def setUp(self) -> None:
        self.prepare()
        self.clock = Clock()
        self.disk = Disk("disk-1")
        self.delays: list[float] = []

    def open(self) -> tuple[MemoryStore, StoredState]:
        self.opened_at = self.disk.transactions
        return MemoryStore.open(self.disk, self.clock, self.delay, self.failures.append)

    def delay(self) -> float:
        self.delays.append(0.01)
        return 0.01

    async def until(self, condition: Callable[[], object]) -> None:
        for _ in range(100):
            if condition():
                return
            self.clock.advance(0.005)
        self.fail("the condition was never met")

    async def turn(self) -> None:
        self.clock.advance(0)

    async def closed(self, store: BaseStore) -> None:
        await super().closed(store)
        self.clock.pump([0.02] * 5)

    def transactions(self, store: MemoryStore) -> int:
        return self.disk.transactions - self.opened_at

    def break_disk(self) -> None:
        self.disk.error = OSError("broken")

    @contextlib.contextmanager
    def slow_disk(self) -> Iterator[None]:
        yield  # only until() advances the clock

    def test_transaction_takes_configured_delay_and_lone_read_does_not(self) -> None:
        store, _ = self.open()
        self.persist(store, 1, entries=entries(1, 1))
        store.read(1, 1, 1, self.found.append)
        self.clock.advance(0)
        self.clock.advance(0.0499)  # the first entry opens a segment, which makes five syncs
        self.assertEqual((self.acked, self.found), ([], []))
        self.clock.advance(0.0002)
        self.assertEqual((self.acked, self.found), ([1], [entries(1, 1)]))
        store.read(1, 1, 1, self.found.append)
        self.clock.pump([0, 0])
        self.assertEqual((len(self.found), len(self.delays)), (2, 1))

    def test_crash_loses_unsynced_writes_without_callbacks(self) -> None:
        store, _ = self.open()
        self.persist(store, 1, entries=entries(1, 1))
        self.clock.pump([0, 0.06])
        self.persist(store, 2, entries=entries(2, 2))
        self.clock.advance(0)
        self.persist(store, 3, entries=entries(3, 3))
        self.clock.advance(0)
        self.persist(store, 4, entries=entries(4, 4))
        closing = store.close()
        store.crash()
        store.crash()
        self.clock.pump([0.02] * 5)
        self.assertEqual((self.acked, self.failures, self.disk.entries), ([1], [], list(entries(1, 1))))
        self.assertNoResult(closing)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_crash_can_keep_transaction_in_progress_but_not_queued_writes(self) -> None:
        store, _ = self.open()
        self.persist(store, 1, entries=entries(1, 1))
        self.clock.advance(0)
        self.persist(store, 2, entries=entries(2, 2))
        store.crash(keep=1.0)
        self.clock.pump([0.02] * 5)
        self.assertEqual((self.acked, self.disk.entries), ([], list(entries(1, 1))))

    def test_node_can_crash_and_restart_from_within_callback(self) -> None:
        store, _ = self.open()
        incarnations: list[tuple[MemoryStore, StoredState]] = []

        def crash(token: int) -> None:
            store.crash()
            incarnations.append(self.open())

        store.persist(Persist(token=1, entries=entries(1, 1)), crash)
        self.persist(store, 2, entries=entries(2, 2))
        self.clock.advance(0)
        self.persist(store, 3, entries=entries(3, 3))
        self.clock.advance(0)
        closing = store.close()
        self.clock.pump([0.06, 0.06])
        self.assertNoResult(closing)
        self.assertIsNone(self.successResultOf(store.close()))
        ((_, state),) = incarnations
        self.assertEqual((self.acked, state.last_seq, len(self.disk.entries)), ([], 2, 2))
        self.assertTrue(self.disk.held, "the second incarnation holds the disk")

    def test_failed_store_stays_failed_when_disk_recovers(self) -> None:
        store, _ = self.open()
        self.break_disk()
        self.persist(store, 1, committed=1)
        self.clock.advance(0)
        self.persist(store, 2, entries=entries(1, 1))
        self.clock.advance(0)
        self.clock.advance(0.01)
        self.disk.error = None
        self.clock.pump([0.02] * 5)
        self.assertEqual((len(self.failures), self.acked, self.disk.entries), (1, [], []))

    def test_failure_is_raised_from_clock_by_default(self) -> None:
        store, _ = MemoryStore.open(self.disk, self.clock, lambda: 0.0)
        self.persist(store, 1, entries=entries(2, 2))
        self.assertRaises(LocalProtocolError, self.clock.advance, 0)


class SqliteCase(unittest.TestCase):
    """A base class whose data directory has special characters in its name."""

    def setUp(self) -> None:
        self.data_dir = Path(self.mktemp()) / "März 2026 #1 %41?" / "data"
        self.path = self.data_dir / database.DATABASE_NAME
        self.machine = {"id": "this machine"}
        self.failures: list[Exception] = []

    def open(self) -> tuple[SqliteStore, StoredState]:
        return SqliteStore.open(self.data_dir, NODE, CLUSTER, reactor, self.failures.append, signs=lambda: self.machine)

    async def reopened(self) -> StoredState:
        """Open and close the store, and return its state."""
        store, state = self.open()
        await store.close()
        return state

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            await deferLater(reactor, 0.001)

    async def fill(self, count: int) -> None:
        """Make a store that holds ``count`` entries."""
        store, _ = self.open()
        store.persist(Persist(token=1, entries=entries(1, count), committed=count), lambda token: None)
        await store.close()

    def execute(self, statement: str, *values: object) -> None:
        """Execute SQL directly on the database, bypassing the store."""
        with contextlib.closing(database.connect(self.path, "rwc")) as connection:
            connection.execute(statement, values)

    def assert_open_fails(self, *words: str, corrupt: bool = False) -> None:
        """Assert that opening fails with a message that has the directory and ``words``, and releases the lock."""
        for _ in range(2):
            error = self.assertRaises(StoreError, self.open)
            self.assertEqual(isinstance(error, CorruptStore), corrupt, error)
            for word in (str(self.data_dir), *words):
                self.assertIn(word, str(error))


class SqliteStoreTests(SqliteCase, StoreContract):
    """The real store, within one process."""

    def setUp(self) -> None:
        super().setUp()
        self.prepare()

    async def turn(self) -> None:
        await deferLater(reactor, 0)

    def transactions(self, store: SqliteStore) -> int:
        return store.transactions

    def break_disk(self) -> None:
        self.execute("DROP TABLE meta")

    @contextlib.contextmanager
    def slow_disk(self) -> Iterator[None]:
        with contextlib.closing(database.connect(self.path, "rwc")) as other:
            other.execute("BEGIN IMMEDIATE")
            yield
            other.execute("ROLLBACK")

    def warned(self, words: str) -> None:
        """Assert that exactly one warning was logged, that it contains ``words``, and that the store did not fail."""
        events, self.logged[:] = list(self.logged), []
        self.assertEqual([words in formatEvent(event) for event in events], [True])
        self.assertEqual(self.failures, [])

    def capture_warnings(self) -> None:
        """Start collecting logged warnings."""
        self.logged: list[Any] = []

        def observe(event: Any) -> None:
            if event["log_level"] is LogLevel.warn:
                self.logged.append(event)

        globalLogPublisher.addObserver(observe)
        self.addCleanup(globalLogPublisher.removeObserver, observe)

    async def test_oldest_absence_rows_are_deleted(self) -> None:
        store, _ = self.open()
        for number in range(ABSENCES_KEPT):
            store.remember(absence(number))
        await self.written(store, 1)
        store.remember(absence(ABSENCES_KEPT))
        await store.close()
        with contextlib.closing(database.connect(self.path, "rwc")) as connection:
            found = connection.execute("SELECT count(*), min(number) FROM absences").get
        self.assertEqual(found, (ABSENCES_KEPT, 2))

    async def test_missing_absence_table_is_created_without_format_change(self) -> None:
        await self.fill(3)
        self.execute("DROP TABLE absences")
        store, state = self.open()
        self.assertEqual((state.last_seq, state.absences), (3, ()))
        store.remember(absence(1))
        await store.close()
        self.assertEqual(await self.absences(), (absence(1),))
        self.assertEqual(inspect(self.data_dir)["format"], database.FORMAT_WITH_MEMBERS)

    async def test_corrupt_absence_records_are_skipped_with_warning(self) -> None:
        store, _ = self.open()
        for number in range(1, 9):
            store.remember(absence(number))
        await self.written(store, 1, entries=entries(1, 1))
        await store.close()
        corrupt = (b"\xff\xfe", "{", '{"member": "two"}', b"", 7, "[" * 10**5)
        for number, wrong in enumerate(corrupt, 2):
            self.execute("UPDATE absences SET record = ? WHERE number = ?", wrong, number)
        self.capture_warnings()
        store, state = self.open()
        self.warned("skipped corrupt records in the absence history")
        self.assertEqual(state.absences, (absence(1), absence(8)))
        store.remember(absence(9))
        await store.close()
        self.assertEqual(await self.absences(), (absence(1), absence(8), absence(9)))
        self.assertEqual(await self.log(), entries(1, 1))

    async def check_without_records(self, words: str) -> None:
        """Assert that the absence history is disabled with one warning, and that the log still works."""
        store, state = self.open()
        self.assertEqual(state.absences, ())
        for seq in (2, 3):
            store.remember(absence(seq))
            await self.written(store, seq, entries=entries(seq, seq), committed=seq)
        await store.close()
        self.warned(words)
        self.assertEqual(await self.log(), entries(1, 3))

    async def test_absence_table_with_other_schema_disables_history(self) -> None:
        self.capture_warnings()
        for number, (columns, words) in enumerate(
            {
                "what TEXT": "no such column: record",
                "record TEXT": "no such column: number",
                "number INTEGER PRIMARY KEY, record TEXT, more NOT NULL": "NOT NULL constraint failed",
            }.items()
        ):
            self.data_dir = self.data_dir.with_name(f"data-{number}")
            self.path = self.data_dir / database.DATABASE_NAME
            await self.fill(1)
            self.execute("DROP TABLE absences")
            self.execute(f"CREATE TABLE absences ({columns})")
            await self.check_without_records(words)
            self.acked.clear()
            self.logged.clear()

    async def test_absence_table_dropped_while_running_disables_history(self) -> None:
        store, _ = self.open()
        self.execute("DROP TABLE absences")
        self.capture_warnings()
        store.remember(absence(1))
        await self.written(store, 1, entries=entries(1, 1))
        await store.close()
        self.warned("no such table: absences")
        self.assertEqual((await self.absences(), await self.log()), ((), entries(1, 1)))

    async def test_corrupt_absence_page_disables_history_but_keeps_log(self) -> None:
        store, _ = self.open()
        store.remember(absence(1))
        await self.written(store, 1, entries=entries(1, 1))
        await store.close()
        with contextlib.closing(database.connect(self.path, "rwc")) as connection:
            query = "SELECT rootpage - 1 FROM sqlite_master WHERE name = 'absences'"
            (page,) = connection.execute(query).fetchone()
            (page_bytes,) = connection.execute("PRAGMA page_size").fetchone()
        with self.path.open("r+b") as file:
            file.seek(page * page_bytes)
            file.write(b"\x55" * page_bytes)
        self.capture_warnings()
        await self.check_without_records("malformed")

    async def test_record_with_surrogate_or_nan_is_lost_alone(self) -> None:
        store, _ = self.open()
        for wrong in (absence(1, "\ud800"), absence(2, actual_s=math.nan), absence(3)):
            store.remember(wrong)
        await self.written(store, 1, entries=entries(1, 1))
        await store.close()
        self.capture_warnings()
        self.assertEqual((await self.absences(), await self.log()), ((absence(3),), entries(1, 1)))

    async def test_full_disk_while_saving_absences_fails_store(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 1))
        store._writer._writing.execute("PRAGMA max_page_count = 1")
        for number in range(100):
            store.remember(absence(number))
        self.persist(store, 2)
        await self.until(lambda: self.failures)
        self.assertIn("free space on that disk", str(self.failures[0]))
        await store.close()
        self.assertEqual((self.acked, await self.absences(), await self.log()), ([1], (), entries(1, 1)))

    async def test_commits_are_synchronous_and_automatic_checkpoints_are_off(self) -> None:
        store, _ = self.open()
        found = [
            store._writer._writing.execute(f"PRAGMA {name}").fetchone()[0]
            for name in ("journal_mode", "synchronous", "wal_autocheckpoint", "page_size")
        ]
        await store.close()
        self.assertEqual(found, ["wal", 2, 0, database.PAGE_BYTES])

    async def test_wal_is_checkpointed_and_reused(self) -> None:
        with mock.patch.object(checkpoints, "COPIED_PAGES", 6), mock.patch.object(checkpoints, "LOG_PAGES", 20):
            store, _ = self.open()
            statements: list[str] = []
            store._writer._writing.trace_v2(apsw.SQLITE_TRACE_STMT, lambda event: statements.append(event["sql"]))
            for seq in range(1, 101):
                await self.written(store, seq, entries=entries(seq, seq), committed=seq)
                await self.until(lambda: not is_copying(store))
            wal_bytes = self.path.with_name(f"{self.path.name}-wal").stat().st_size
            await store.close()
        # Each of the 100 transactions takes at least two pages.
        self.assertLess(wal_bytes, 60 * database.PAGE_BYTES)
        self.assertIn(sum("checkpoint" in statement for statement in statements), range(5, 50))
        self.assertEqual(await self.log(), entries(1, 100))

    async def test_slow_checkpoint_does_not_block_transactions(self) -> None:
        resume = threading.Event()
        with mock.patch.object(checkpoints, "COPIED_PAGES", 0), mock.patch.object(checkpoints, "LOG_PAGES", 0):
            store, _ = self.open()
            copier = store._writer._checkpoints
            copying = mock.Mock(wraps=copier._connection)
            copying.execute.side_effect = lambda statement: resume.wait(WAIT_S)
            copier._connection = copying
            for seq in range(1, 11):
                await self.written(store, seq, entries=entries(seq, seq))
            self.assertTrue(is_copying(store))
            resume.set()
            await store.close()
        self.assertEqual((copying.execute.call_count, self.failures), (1, []))
        self.assertEqual(await self.log(), entries(1, 10))

    async def check_checkpoint_fails(self, attribute: str) -> None:
        """Assert that a failed checkpoint on the named connection fails the store, after earlier writes are acked."""
        with mock.patch.object(checkpoints, "COPIED_PAGES", 0), mock.patch.object(checkpoints, "LOG_PAGES", 0):
            store, _ = self.open()
            owner = store._writer if attribute == "_writing" else store._writer._checkpoints
            connection = getattr(owner, attribute)

            def execute(statement: str, *values: Any) -> Any:
                if "checkpoint" in statement:
                    raise apsw.IOError("disk I/O error")
                return connection.execute(statement, *values)

            failing = mock.Mock(wraps=connection)
            failing.execute.side_effect = execute
            with mock.patch.object(owner, attribute, failing):
                await self.written(store, 1, entries=entries(1, 1))
                await self.until(lambda: self.failures or has_copied(store))
                if not self.failures:
                    self.persist(store, 2, entries=entries(2, 2))
                await self.until(lambda: self.failures)
            await store.close()
        self.assertEqual((self.acked[0], len(self.failures)), (1, 1))
        self.assertIn(str(self.path), str(self.failures[0]))

    async def test_failed_checkpoint_of_writer_fails_store(self) -> None:
        await self.check_checkpoint_fails("_writing")

    async def test_failed_background_checkpoint_fails_store(self) -> None:
        await self.check_checkpoint_fails("_connection")

    async def check_copy(self, outcome: OSError | None) -> None:
        """Assert that the database is synced after a background checkpoint; ``outcome`` is the sync's error, if any."""
        with (
            mock.patch.object(checkpoints, "COPIED_PAGES", 0),
            mock.patch.object(os, "fdatasync", side_effect=[outcome]) as sync,
        ):
            store, _ = self.open()
            self.persist(store, 1, entries=entries(1, 1))
            await self.until(lambda: sync.called)
            self.assertTrue(os.path.samestat(os.fstat(sync.call_args.args[0]), self.path.stat()))
            await self.until(lambda: self.failures or has_copied(store))
            await store.close()

    async def test_database_is_synced_after_background_checkpoint(self) -> None:
        await self.check_copy(None)
        self.assertEqual(self.failures, [])

    async def test_failed_sync_after_checkpoint_fails_store(self) -> None:
        await self.check_copy(OSError(5, "Input/output error"))
        self.assertIn(f"{self.path}: Input/output error; check that disk", str(self.failures[0]))

    async def test_unencodable_entry_fails_store(self) -> None:
        store, _ = self.open()
        standing = StandingEntry(
            node_id=1, standing=Standing.NORMAL, voter=True, incarnation=1, change_id=0, reason="\ud800"
        )
        self.persist(store, 1, entries=(Entry(seq=1, epoch=1, standing=standing),))
        await self.until(lambda: self.failures)
        await store.close()
        self.assertIsInstance(self.failures[0], LocalProtocolError)
        self.assertEqual((self.acked, await self.log()), ([], ()))

    async def test_corrupt_read_fails_store_and_names_entry(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 3))
        self.execute("UPDATE log SET body = x'00' WHERE seq = 2")
        store.read(1, 3, 10**6, self.found.append)
        await self.until(lambda: self.failures)
        await store.close()
        self.assertIsInstance(self.failures[0], CorruptStore)
        self.assertIn(f"{self.path}: entry 2 of the log", str(self.failures[0]))
        self.assertEqual(self.found, [])

    async def test_corrupt_read_with_a_handler_does_not_fail_the_store(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 3))
        self.execute("UPDATE log SET body = x'00' WHERE seq = 2")
        corruptions: list[CorruptStore] = []
        store.read(1, 3, 10**6, self.found.append, corruptions.append)
        await self.until(lambda: corruptions)
        await self.written(store, 2, entries=entries(4, 4))
        await store.close()
        self.assertIn("entry 2 of the log", str(corruptions[0]))
        self.assertEqual((self.found, self.failures), ([], []))

    async def test_dump_and_inspect_read_running_and_stopped_store(self) -> None:
        store, state = self.open()
        await self.written(store, 1, entries=entries(1, 5), promised_epoch=pair(3, 1), committed=4)
        expected = {
            "format": 2,
            "cluster_id": CLUSTER,
            "node_id": NODE,
            "disk_id": state.disk_id,
            "incarnation": 1,
            "promised_epoch": pair(3, 1),
            "log_epoch": 0,
            "committed": 4,
            "was": "",
            "signs": json.dumps({**directory.file_fingerprint(self.path), "id": "this machine"}),
            "begun": 1,
            "begin": 0,
            "state": "",
            "segments": "",
            "transaction": 0,
            "log_end": 0,
            "last_row": 0,
            "segment_bytes": 0,
            "last_seq": 5,
        }
        with mock.patch.object(sqlite, "_DUMP_BYTES", 2 * ENTRY_BYTES):
            running = dump(self.data_dir)
            self.assertEqual(next(running), entry(1))
            self.assertEqual(inspect(self.data_dir), expected)
            await self.written(store, 2, truncate_from=5, entries=entries(5, 6, number=2))
            self.assertEqual((entry(1), *running), entries(1, 4) + entries(5, 6, number=2))
            await store.close()
            self.assertEqual(tuple(dump(self.data_dir)), entries(1, 4) + entries(5, 6, number=2))
        self.assertEqual(inspect(self.data_dir), {**expected, "last_seq": 6})
        self.assertEqual((await self.reopened()).incarnation, 2)

    async def test_unfinished_dump_does_not_block_start(self) -> None:
        await self.fill(5)
        with mock.patch.object(sqlite, "_DUMP_BYTES", 1), mock.patch.object(database, "BUSY_TIMEOUT_S", 0.01):
            halfway = dump(self.data_dir)
            next(halfway)
            state = await self.reopened()
            self.assertEqual((state.last_seq, len(list(halfway))), (5, 4))

    async def test_wal_is_recovered_after_crash_and_trailing_garbage_is_ignored(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 5))
        image = self.data_dir.with_name("image")
        shutil.copytree(self.data_dir, image)
        await store.close()
        with image.joinpath(f"{self.path.name}-wal").open("ab") as wal:
            self.assertGreater(wal.tell(), 0)
            wal.write(os.urandom(10000))
        self.data_dir = image
        self.assertEqual(await self.log(), entries(1, 5))

    async def test_wal_written_by_sqlite3_module_is_recovered(self) -> None:
        """Earlier versions used Python's own SQLite."""
        await self.fill(3)
        image = self.data_dir.with_name("image")
        writer = f"""
            import shutil, sqlite3
            connection = sqlite3.connect({str(self.path)!r})
            connection.execute("DELETE FROM log WHERE seq = 3")
            connection.commit()
            shutil.copytree({str(self.data_dir)!r}, {str(image)!r})
        """
        subprocess.run([sys.executable, "-c", textwrap.dedent(writer)], check=True)
        self.assertGreater(image.joinpath(f"{self.path.name}-wal").stat().st_size, 0)
        self.data_dir = image
        self.assertEqual(await self.log(), entries(1, 2))

    async def test_wal_is_checkpointed_and_truncated_at_start(self) -> None:
        """After a crash, the WAL's contents may be only in the page cache, so no new write may depend on them."""
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 100))
        image = self.data_dir.with_name("image")
        shutil.copytree(self.data_dir, image)
        await store.close()
        self.assertNotIn(b"<100>", image.joinpath(self.path.name).read_bytes())
        self.data_dir = image
        store, _ = self.open()
        database_bytes = image.joinpath(self.path.name).read_bytes()
        left_bytes = image.joinpath(f"{self.path.name}-wal").stat().st_size
        await store.close()
        self.assertIn(b"<100>", database_bytes)
        self.assertLess(left_bytes, 5 * database.PAGE_BYTES)

    async def test_close_gives_up_on_stalled_disk(self) -> None:
        store, _ = self.open()
        await self.written(store, 1, entries=entries(1, 1))
        self.capture_warnings()
        with mock.patch.object(sqlite, "CLOSE_S_MAX", 0.05), self.slow_disk():
            self.persist(store, 2, entries=entries(2, 2))
            await store.close()
            self.assertEqual(self.acked, [1])
            self.warned("gave up closing")
        await self.until(lambda: not store._thread.is_alive())
        await self.turn()
        self.assertEqual(await self.log(), entries(1, 2))

    async def test_created_directories_are_synced_from_the_top(self) -> None:
        with mock.patch.object(directory, "sync_directory") as synced:
            store, _ = self.open()
        await store.close()
        top = self.data_dir.parent.parent
        self.assertEqual([call.args[0] for call in synced.call_args_list][-2:], [top, self.data_dir.parent])


class SqliteIdentityTests(SqliteCase):
    """A store's disk ID, and the versions that can open it."""

    async def known(self) -> str:
        """Create a store with three entries, and return its disk ID."""
        await self.fill(3)
        return str(inspect(self.data_dir)["disk_id"])

    async def check_untrusted(self, was: str, *words: str) -> str:
        """Assert that the next start assigns a new disk ID and later starts keep it. Return that ID."""
        state = await self.reopened()
        self.assertNotIn(state.disk_id, was)
        self.assertTrue(state.disk_id.startswith(NEW_DISK))
        self.assertEqual((state.was, state.last_seq), (was, 3))
        for word in words:
            self.assertIn(word, state.untrusted_reason)
        self.assertEqual(tuple(dump(self.data_dir)), entries(1, 3))
        await self.check_trusted(state.disk_id, was)
        return state.disk_id

    async def check_trusted(self, disk_id: str, was: str = "") -> None:
        """Assert that the next start trusts the disk, and keeps ``disk_id``."""
        state = await self.reopened()
        self.assertEqual((state.disk_id, state.was, state.untrusted_reason), (disk_id, was, ""))

    def copy(self, name: str) -> None:
        """Copy the data directory, and switch to the copy."""
        copy = self.data_dir.with_name(name)
        shutil.copytree(self.data_dir, copy)
        self.data_dir, self.path = copy, copy / database.DATABASE_NAME

    async def test_new_store_has_format_2_and_random_start_number(self) -> None:
        first, second = await self.reopened(), await self.reopened()
        self.assertTrue(first.disk_id.startswith(NEW_DISK))
        self.assertEqual(inspect(self.data_dir)["format"], 2)
        self.assertNotEqual(first.start, second.start)
        for state in (first, second):
            self.assertIn(state.start, range(1, INT64_MAX + 1))

    async def test_copy_gets_new_disk_id_and_original_keeps_its_own(self) -> None:
        disk_id, original = await self.known(), self.data_dir
        self.copy("copy")
        inode = original.joinpath(self.path.name).stat().st_ino
        words = f"its inode was '{inode}' and is '{self.path.stat().st_ino}'"
        await self.check_untrusted(disk_id, "the database file was copied or restored", words)
        self.data_dir = original
        await self.check_trusted(disk_id)

    async def test_copy_made_during_first_incarnation_is_detected(self) -> None:
        store, state = self.open()
        store.persist(Persist(token=1, entries=entries(1, 3)), lambda token: None)
        await self.until(lambda: store.transactions)
        self.copy("copy")
        await store.close()
        await self.check_untrusted(state.disk_id)

    async def test_copy_of_copy_remembers_all_earlier_ids(self) -> None:
        disk_id = await self.known()
        self.copy("copy")
        first = await self.check_untrusted(disk_id)
        self.copy("copy of copy")
        await self.check_untrusted(f"{disk_id} {first}")

    async def test_reused_inode_is_detected_by_its_generation(self) -> None:
        def ioctl_result(answer: Any) -> Any:
            return mock.patch.object(directory.fcntl, "ioctl", side_effect=[answer] * 9)

        with ioctl_result((7).to_bytes(8, sys.byteorder)):
            disk_id = await self.known()
        with ioctl_result(OSError(25, "Inappropriate ioctl for device")):
            await self.check_trusted(disk_id)
        with ioctl_result((8).to_bytes(8, sys.byteorder)):
            await self.check_untrusted(disk_id, "its inode generation was '7' and is '8'")

    async def test_rename_and_vacuum_keep_disk_id(self) -> None:
        disk_id = await self.known()
        self.execute("VACUUM")
        self.data_dir = self.data_dir.rename(self.data_dir.with_name("renamed"))
        await self.check_trusted(disk_id)

    async def test_move_to_another_machine_changes_disk_id(self) -> None:
        disk_id = await self.known()
        self.machine = {"id": "another machine"}
        words = "the machine has changed since the last start: id was 'this machine' and is 'another machine'"
        await self.check_untrusted(disk_id, words)

    async def test_machine_fingerprint_survives_temporarily_missing_values(self) -> None:
        disk_id = await self.known()
        for machine in ({}, {"board": "1"}, {}):
            self.machine = machine
            await self.check_trusted(disk_id)
        self.machine = {"id": "this machine", "board": "2"}
        await self.check_untrusted(disk_id, "board was '1' and is '2'")

    async def test_disk_id_assigned_by_cluster_is_persisted(self) -> None:
        store, _ = self.open()
        store.persist(Persist(token=1, disk_id="new-told", was="new-before"), lambda token: None)
        store.persist(Persist(token=2, committed=0), lambda token: None)
        await store.close()
        await self.check_trusted("new-told", "new-before")
        store, _ = self.open()
        store.persist(Persist(token=1, was=""), lambda token: None)
        await store.close()
        await self.check_trusted("new-told")

    async def test_format_1_store_opens_and_stays_at_format_1(self) -> None:
        make_format_1(self.path, entries(1, 3))
        store, state = self.open()
        self.assertFalse(state.disk_id.startswith(NEW_DISK), "the node would lose its vote")
        self.assertEqual((state.was, state.untrusted_reason), (OLD_DISK, ""))
        self.assertEqual((state.incarnation, state.promised_epoch, state.committed), (4, pair(1, 1), 3))
        store.persist(Persist(token=1, entries=entries(4, 5), promised_epoch=pair(2, 1)), lambda token: None)
        await store.close()
        self.assertEqual(tuple(dump(self.data_dir)), entries(1, 5))
        self.assertEqual(inspect(self.data_dir)["format"], 1)
        await self.check_trusted(state.disk_id, OLD_DISK)

    async def test_format_1_store_gets_new_id_after_each_use_by_old_version(self) -> None:
        make_format_1(self.path, entries(1, 3))
        names = [OLD_DISK]
        for incarnation in (3, 9, 20):
            values = {"incarnation": incarnation}
            with contextlib.closing(database.connect(self.path, "rwc")) as connection:
                database.write_meta(connection, values)
            state = await self.reopened()
            self.assertEqual(state.was.split(), names)
            names.append(state.disk_id)
        self.assertEqual(len(set(names)), 4)
        await self.check_trusted(names[-1], " ".join(names[:-1]))

    async def test_copy_of_format_1_store_is_detected_and_raised_to_format_2(self) -> None:
        make_format_1(self.path, entries(1, 3))
        state = await self.reopened()
        self.copy("copy")
        await self.check_untrusted(f"{OLD_DISK} {state.disk_id}")
        self.assertEqual(inspect(self.data_dir)["format"], 2)

    async def test_membership_entry_raises_format_in_same_transaction(self) -> None:
        make_format_1(self.path, entries(1, 3))
        store, state = self.open()
        store.persist(Persist(token=1, entries=(members_entry(4),)), lambda token: None)
        await store.close()
        self.assertEqual(store.transactions, 1, "the entry and the format must change atomically")
        found = inspect(self.data_dir)
        self.assertEqual((found["format"], found["last_seq"], found["disk_id"]), (2, 4, state.disk_id))


class SqliteOpenErrorTests(SqliteCase):
    """Stores that cannot be opened. Each error must give the problem, the path and a remedy."""

    async def test_directory_in_use_names_the_process(self) -> None:
        store, _ = self.open()
        self.assert_open_fails(f"in use by process {os.getpid()};", "stop that process")
        await store.close()

    def test_file_in_place_of_directory_is_rejected(self) -> None:
        self.data_dir.parent.mkdir(parents=True)
        self.data_dir.touch()
        self.assert_open_fails("is not a directory")
        self.data_dir /= "below"
        self.assert_open_fails("cannot be created: Not a directory")

    def test_dangling_symlink_is_rejected(self) -> None:
        self.data_dir.parent.mkdir(parents=True)
        self.data_dir.symlink_to("nowhere")
        self.assert_open_fails("cannot be created: File exists")

    async def test_symlink_to_directory_is_accepted(self) -> None:
        self.data_dir.parent.joinpath("elsewhere").mkdir(parents=True)
        self.data_dir.symlink_to("elsewhere")
        await self.fill(1)
        self.assertEqual(tuple(dump(self.data_dir.with_name("elsewhere"))), entries(1, 1))

    def test_directory_in_place_of_lock_file_is_rejected(self) -> None:
        (self.data_dir / "lock").mkdir(parents=True)
        self.assert_open_fails("cannot be used: Is a directory", "lock")

    def test_directory_in_place_of_database_is_rejected(self) -> None:
        self.path.mkdir(parents=True)
        self.assert_open_fails(database.DATABASE_NAME, "unable to open", "give this user permission")

    def use_readable_directory(self) -> None:
        """Use a data_dir that other users can reach, which the test directory may not be."""
        top = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, top)
        top.chmod(0o755)
        self.data_dir = top / "data"
        self.data_dir.mkdir()
        self.path = self.data_dir / database.DATABASE_NAME

    @contextlib.contextmanager
    def as_unprivileged_user(self) -> Iterator[None]:
        """Run the block as a user who can read data_dir but not write to it."""
        self.data_dir.chmod(0o555)
        self.addCleanup(self.data_dir.chmod, 0o755)
        if os.geteuid() != 0:
            yield
            return
        os.seteuid(UNPRIVILEGED_USER)
        try:
            yield
        finally:
            os.seteuid(0)

    def test_unwritable_directory_is_rejected(self) -> None:
        self.use_readable_directory()
        with self.as_unprivileged_user():
            self.assert_open_fails("cannot be used: Permission denied", "lock", "give this user permission")
            self.data_dir /= "below"
            self.assert_open_fails("cannot be created: Permission denied", "give this user permission")

    async def test_dump_of_unwritable_directory_is_rejected(self) -> None:
        """SQLite creates a file next to a stopped node's database even to read it."""
        self.use_readable_directory()
        await self.fill(1)
        with self.as_unprivileged_user():
            error = self.assertRaises(StoreError, list, dump(self.data_dir))
        self.assertIn("give this user permission", str(error))

    def test_file_that_is_not_a_database_is_corrupt(self) -> None:
        self.data_dir.mkdir(parents=True)
        self.path.write_bytes(b"Dear diary, " * 1000)
        self.assert_open_fails(str(self.path), "not a database", "move it away", corrupt=True)

    async def test_empty_database_file_is_a_new_store(self) -> None:
        """A process that is killed at the very start of opening leaves an empty file."""
        self.data_dir.mkdir(parents=True)
        self.path.touch()
        self.assertIn("is empty", str(self.assertRaises(StoreError, inspect, self.data_dir)))
        await self.fill(1)
        self.assertEqual(tuple(dump(self.data_dir)), entries(1, 1))

    def test_database_of_another_program_is_rejected_unchanged(self) -> None:
        self.data_dir.mkdir(parents=True)
        self.execute("CREATE TABLE songs (title)")
        before = self.path.read_bytes()
        self.assert_open_fails(str(self.path), "of another program")
        self.assertEqual(self.path.read_bytes(), before)

    async def test_store_of_another_node_or_cluster_is_rejected_unchanged(self) -> None:
        await self.fill(1)
        for node_id, cluster_id, text in ((NODE, "badcafe", f"cluster {CLUSTER}"), (3, CLUSTER, f"node {NODE}")):
            error = self.assertRaises(
                StoreError, SqliteStore.open, self.data_dir, node_id, cluster_id, reactor, self.failures.append
            )
            self.assertIn(f"{self.path} belongs to {text}", str(error))
        self.assertEqual(inspect(self.data_dir)["incarnation"], 1)

    async def test_newer_format_is_rejected(self) -> None:
        await self.fill(1)
        with contextlib.closing(database.connect(self.path, "rwc")) as connection:
            database.write_meta(connection, {"format": database.FORMAT + 1})
        supported = f"but this version supports formats up to {database.FORMAT}"
        self.assert_open_fails(f"has format {database.FORMAT + 1}, {supported}", "newer version")
        self.assertRaises(StoreError, inspect, self.data_dir)

    async def test_altered_or_missing_meta_row_is_corrupt(self) -> None:
        await self.fill(1)
        self.execute("UPDATE meta SET value = value + 1 WHERE key = 'promised_epoch'")
        self.assert_open_fails("the value of promised_epoch is corrupt", "restore a backup", corrupt=True)
        self.execute("DELETE FROM meta WHERE key = 'promised_epoch'")
        self.assert_open_fails("the value of promised_epoch is missing", "restore a backup", corrupt=True)
        self.execute("UPDATE meta SET value = CAST(x'ff' AS TEXT) WHERE key = 'disk_id'")
        self.assert_open_fails("a string in table meta is corrupt", "restore a backup", corrupt=True)

    async def test_missing_entry_is_corrupt(self) -> None:
        await self.fill(5)
        self.execute("DELETE FROM log WHERE seq = 3")
        self.assert_open_fails("entry 3 of the log is missing", "restore a backup", corrupt=True)
        self.assertIn("entry 3 of the log", str(self.assertRaises(StoreError, list, dump(self.data_dir))))
        self.execute("DELETE FROM log WHERE seq < 3")
        self.assert_open_fails("entry 1 of the log is missing", corrupt=True)

    async def test_flipped_payload_bit_is_reported_with_its_entry(self) -> None:
        await self.fill(20)
        data = bytearray(self.path.read_bytes())
        data[data.index(b"<13>...") + 100] ^= 0x04
        self.path.write_bytes(data)
        self.assertIn("entry 13 of the log", str(self.assertRaises(StoreError, list, dump(self.data_dir))))
        self.assert_open_fails(f"{self.path}: entry 13 of the log", "restore a backup", corrupt=True)

    async def test_row_with_wrong_seq_epoch_or_type_is_corrupt(self) -> None:
        await self.fill(3)
        for body, epoch, words in (
            (encode_entry(entry(3)), pair(1, 1), "found entry 3"),
            (encode_entry(entry(2)), pair(7, 1), f"expected epoch {pair(7, 1)}"),
            ("text", pair(1, 1), "is not a BLOB"),
        ):
            self.execute("UPDATE log SET body = ?, epoch = ? WHERE seq = 2", body, epoch)
            text = str(self.assertRaises(StoreError, list, dump(self.data_dir)))
            self.assertIn("entry 2 of the log", text)
            self.assertIn(words, text)

    async def test_truncated_database_is_corrupt(self) -> None:
        await self.fill(100)
        os.truncate(self.path, self.path.stat().st_size // 2)
        self.assert_open_fails(str(self.path), "malformed", "restore a backup", corrupt=True)

    async def test_wal_without_database_is_corrupt(self) -> None:
        """SQLite would start a new database, and the node would forget its promises."""
        await self.fill(1)
        wal = self.path.with_name(f"{self.path.name}-wal")
        wal.write_bytes(b"frames")
        self.path.write_bytes(b"")
        self.assertIn("the log was lost", str(self.assertRaises(StoreError, inspect, self.data_dir)))
        self.assertEqual(wal.read_bytes(), b"frames", "inspecting must not change the WAL")
        self.path.unlink()
        self.assert_open_fails("the log was lost", "move the data directory away", "vbcast new-disk", corrupt=True)

    async def test_database_locked_by_another_process_is_rejected(self) -> None:
        await self.fill(1)
        other = database.connect(self.path, "rwc")
        self.addCleanup(other.close)
        with mock.patch.object(database, "BUSY_TIMEOUT_S", 0.01):
            other.execute("BEGIN IMMEDIATE")
            self.assert_open_fails("another process is using the database", "stop that process")
            database.write_meta(other, {"committed": 0})
            other.execute("COMMIT")
            other.execute("BEGIN")
            other.execute("SELECT * FROM log").fetchall()
            self.assert_open_fails("another process is using the database", "stop that process")
            other.execute("COMMIT")
            other.execute("PRAGMA locking_mode = EXCLUSIVE")
            database.write_meta(other, {"committed": 1})
            self.assert_open_fails("database is locked", "stop the other process")

    def test_file_system_without_shared_memory_is_rejected(self) -> None:
        def connect(path: Path, mode: str) -> apsw.Connection:
            uri = f"{path.absolute().as_uri()}?mode={mode}&vfs=unix-dotfile"
            return apsw.Connection(uri, apsw.SQLITE_OPEN_URI | apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE)

        with mock.patch.object(database, "connect", connect):
            self.assert_open_fails("does not support the shared memory", "set another data_dir")

    async def test_full_disk_while_writing_lock_file_is_reported(self) -> None:
        await self.fill(1)
        with mock.patch.object(os, "pwrite", side_effect=OSError(28, "No space left on device")):
            self.assert_open_fails("No space left on device", "free space on that disk")

    def test_failed_directory_sync_is_reported(self) -> None:
        with mock.patch.object(database_open, "sync_directory", side_effect=OSError(5, "Input/output error")):
            self.assert_open_fails("Input/output error", "check that disk")

    def test_inaccessible_parent_directory_is_reported(self) -> None:
        with failing_stat(self.path, errno.EACCES):
            text = str(self.assertRaises(StoreError, inspect, self.data_dir))
        self.assertIn(f"{self.path}: Permission denied; give this user permission", text)

    def test_missing_store_is_reported_and_not_created(self) -> None:
        for read in (inspect, lambda path: list(dump(path))):
            self.assertIn("does not exist", str(self.assertRaises(StoreError, read, self.data_dir)))
        self.assertFalse(self.data_dir.exists())


def _root_can_mount() -> bool:
    return os.geteuid() == 0 and shutil.which("mount") is not None


def _strace_works() -> bool:
    if shutil.which("strace") is None:
        return False
    return subprocess.run(["strace", "-o", os.devnull, "true"], capture_output=True, check=False).returncode == 0


class Child:
    """A process that writes to the store (:mod:`tests.store.child`)."""

    def __init__(self, data_dir: Path, *arguments: str, under: tuple[str, ...] = ()) -> None:
        command = [*under, sys.executable, "-m", "tests.store.child", str(data_dir.absolute()), *arguments]
        self.process = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        assert self.process.stdout is not None
        self._stdout = self.process.stdout
        self.output: list[str] = []

    def listen(self, lines_max: int | None = None) -> None:
        """Read up to ``lines_max`` more lines of output, or all output until the process exits."""
        while lines_max is None or lines_max > 0:
            line = self._stdout.readline()
            if not line:
                return
            self.output.append(line.rstrip("\n"))
            lines_max = None if lines_max is None else lines_max - 1

    def kill(self) -> None:
        """Kill the process, and read its remaining output."""
        self.process.kill()
        self.end()

    def end(self) -> None:
        """Read all output, and wait for the process to exit."""
        self.listen()
        self._stdout.close()
        self.process.wait()

    @property
    def acked(self) -> list[int]:
        """The seqs that the store has acknowledged to the process."""
        return [int(line.removeprefix("acked ")) for line in self.output if line.startswith("acked ")]

    @property
    def other_output(self) -> list[str]:
        """The first word of each output line that is not an acknowledgement."""
        return [line.split()[0] for line in self.output if not line.startswith("acked ")]


@extended
class SqliteProcessTests(SqliteCase):
    """The real store in processes that are killed, and on disks that fail."""

    timeout = 300
    level = 1
    #: The file that entries go to, the call that makes them durable, and the error texts of a full disk and a failed
    #: sync.
    file, sync, full, failed = database.DATABASE_NAME, "fdatasync", "full", "disk I/O error (SQLITE_IOERR_FSYNC)"

    def child(self, *arguments: str, under: tuple[str, ...] = ()) -> Child:
        """Start a process that writes to the store; it does not outlive the test."""
        child = Child(self.data_dir, *arguments, f"--level={self.level}", under=under)
        self.addCleanup(child.process.kill)
        return child

    async def check_log(self, acked: list[int]) -> int:
        """Assert that the log is valid and has all ``acked`` entries. Return its length."""
        store, state = self.open()
        found = tuple(item for chunk in store.entries(10**6) for item in chunk)
        await store.close()
        self.assertEqual(found, entries(1, state.last_seq))
        self.assertGreaterEqual(state.last_seq, max(acked, default=0))
        return state.last_seq

    async def test_acknowledged_entries_survive_kill_at_any_time(self) -> None:
        seed = random.randrange(10**6)
        instants = random.Random(seed)
        count = 0
        for incarnation in range(1, 7):
            child = self.child(str(instants.choice((1, 4, 32))))
            child.listen(instants.choice((1, instants.randrange(2, 20), instants.randrange(20, 400))))
            child.kill()
            message = f"seed {seed}, incarnation {incarnation}"
            self.assertEqual(child.output[0], f"open {count}", message)
            self.assertEqual(child.acked, list(range(count + 1, count + 1 + len(child.acked))), message)
            count = await self.check_log(child.acked)
            self.assertEqual(inspect(self.data_dir)["incarnation"], 2 * incarnation, message)
        self.assertGreater(count, 0)

    async def test_second_process_is_rejected_and_changes_nothing(self) -> None:
        store, _ = self.open()
        child = self.child("1", "--count", "5")
        child.end()
        await store.close()
        self.assertEqual(child.other_output, ["refused"])
        self.assertIn(f"{self.data_dir.absolute()} is in use by process {os.getpid()};", child.output[0])
        self.assertEqual(inspect(self.data_dir)["incarnation"], 1)

    async def check_failed(self, child: Child, *words: str) -> None:
        """Assert that the child reported one failure, and acknowledged nothing after it."""
        child.end()
        self.assertEqual(child.process.returncode, 0)
        self.assertEqual(child.other_output, ["open", "failed", "closed"])
        failed = [number for number, line in enumerate(child.output) if line.startswith("failed ")]
        self.assertEqual(failed, [1 + len(child.acked)], "acknowledged after the failure")
        for word in (self.file, *words):
            self.assertIn(word, child.output[failed[0]])

    async def test_file_size_limit_fails_store(self) -> None:
        child = self.child("8", "--file-bytes-max", "400000")
        await self.check_failed(child, "check that disk")
        self.assertGreater(len(child.acked), 10)
        await self.check_log(child.acked)

    async def test_full_disk_fails_store_and_acknowledged_entries_survive(self) -> None:
        if not _root_can_mount():
            raise unittest.SkipTest("only root can mount a small file system")
        disk = self.data_dir.parent
        disk.mkdir(parents=True)
        mount = ["mount", "-t", "tmpfs", "-o", "size=600k", "tmpfs", str(disk)]
        if subprocess.run(mount, capture_output=True, check=False).returncode != 0:
            raise unittest.SkipTest("a small file system cannot be mounted here")
        self.addCleanup(subprocess.run, ["umount", "-l", str(disk)], check=True)
        child = self.child("8")
        await self.check_failed(child, self.full, "free space on that disk")
        self.assertGreater(len(child.acked), 10)
        subprocess.run(["mount", "-o", "remount,size=8m", str(disk)], check=True)
        await self.check_log(child.acked)

    def traced(self, *injections: str) -> tuple[str, ...]:
        """Return an strace command that traces a child's writes and syncs, and injects the given faults."""
        if not _strace_works():
            raise unittest.SkipTest("strace is not installed or may not trace here")
        self.trace = Path(self.mktemp()).absolute()
        inject = [f"-einject={injection}" for injection in injections]
        return ("strace", "-f", "-o", str(self.trace), f"-etrace=write,{SYNCS}", "-s64", *inject)

    def events(self) -> list[str]:
        """Return the traced ``sync``, ``failed sync`` and ``acked`` events, in order."""
        synced = r"(sync|pwritev2?)(\(\d+| resumed>).*\) += "  # two lines, if another thread made a call meanwhile
        names = {"acked": r'write\(1, "acked', "failed sync": f"{synced}-1", "sync": f"{synced}[0-9]"}
        found = []
        for line in self.trace.read_text().splitlines():
            found += [name for name, pattern in names.items() if re.search(pattern, line)]
        return found

    async def test_each_acknowledgement_follows_a_sync(self) -> None:
        child = self.child("1", "--count", "20", under=self.traced())
        child.end()
        self.assertEqual(len(child.acked), 20)
        before = 0
        for index, event in enumerate(self.events()):
            if event == "acked":
                self.assertIn("sync", self.events()[before:index])
                before = index + 1

    async def test_failed_sync_is_never_retried_or_acknowledged(self) -> None:
        await self.fill(1)
        # strace counts per thread. The opening thread makes fewer calls than this, and no checkpoint runs yet.
        child = self.child("1", under=self.traced(f"{self.sync}:error=EIO:when=8"))
        await self.check_failed(child, self.failed)
        events = self.events()
        self.assertIn("acked", events)
        self.assertEqual(events.count("failed sync"), 1)
        self.assertEqual(events[events.index("failed sync") :], ["failed sync"])
        await self.check_log(child.acked)

    @thorough
    async def test_store_opens_after_kill_at_each_sync_of_first_start(self) -> None:
        reached = 0
        for number in range(1, 10):
            shutil.rmtree(self.data_dir, ignore_errors=True)
            under = self.traced(f"{SYNCS}:signal=KILL:when={number}")
            child = self.child("1", "--count", "3", under=under)
            child.end()
            reached += child.process.returncode != 0
            await self.check_log(child.acked)
        self.assertGreater(reached, 3)
