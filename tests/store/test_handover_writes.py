"""Test the order of the real store's syncs during a handover."""

import errno
import threading
from typing import Any

from tests.store import test_integrity
from tests.store.samples import absence, entries
from tests.store.workload import put_image, take_image
from txvbcast.core.base.epochs import pair
from txvbcast.store import database, progress
from txvbcast.store.progress import ProgressFile, read_progress
from txvbcast.store.segments import OpenSegment

EPOCH = pair(2, 2)


class HandoverWriteTests(test_integrity.IntegrityCase):
    timeout = 30

    async def start(self) -> None:
        """Open a store whose last entry is not in the progress file yet, and list its further writes."""
        self.patch(progress, "IDLE_S", 3600)
        self.store, _ = self.open()
        self.addCleanup(self.store.close)
        await self.appended(self.store, 1, 2)
        self.record_progress = self.store._writer.mutator.record_progress
        self.begun: list[str] = []
        self.ended: list[str] = []
        self.gates: dict[str, threading.Event] = {}
        self.failing = ""
        self.observe("append", OpenSegment, "append")
        self.observe("database", database, "commit")
        self.observe("progress", ProgressFile, "_write")

    def observe(self, name: str, owner: object, attribute: str) -> None:
        write = getattr(owner, attribute)
        gate = self.gates[name] = threading.Event()
        gate.set()
        self.addCleanup(gate.set)

        def observed(*args: Any) -> None:
            self.begun.append(name)
            gate.wait()
            if name == self.failing:
                raise OSError(errno.EIO, "Input/output error")
            write(*args)
            self.ended.append(name)

        self.patch(owner, attribute, observed)

    async def test_absence_record_shares_the_transaction_of_the_promise(self) -> None:
        await self.start()
        self.store.is_handover_pending = lambda: True
        self.store.remember(absence(1))
        await self.appended(self.store, 3, 3)
        await self.written(self.store, 4, promised_epoch=EPOCH)
        self.assertEqual(self.begun, ["append", "database", "progress"])
        await self.crash(self.store)
        self.assertEqual((await self.reopened()).absences, (absence(1),))

    async def test_absence_record_is_saved_with_the_next_append_after_a_cancelled_handover(self) -> None:
        await self.start()
        self.store.is_handover_pending = lambda: 3 not in self.acked
        self.store.remember(absence(1))
        await self.appended(self.store, 3, 4)
        self.assertEqual(self.begun, ["append", "append", "database"])

    async def test_recorder_yields_to_a_promise_and_continues_afterwards(self) -> None:
        await self.start()
        self.gates["database"].clear()
        self.persist(self.store, 3, promised_epoch=EPOCH)
        await self.until(lambda: self.begun)
        self.record_progress()
        self.gates["database"].set()
        await self.until(lambda: 3 in self.acked)
        self.assertEqual((self.begun, read_progress(self.data_dir).seq), (["database", "progress"], 2))
        await self.written(self.store, 4, entries=entries(3, 3))
        self.record_progress()
        self.assertEqual(read_progress(self.data_dir).seq, 3)

    async def adopt_and_append(self) -> None:
        """Return once the append is durable, while the adoption's write to the progress file is held."""
        await self.start()
        self.gates["progress"].clear()
        self.persist(self.store, 3, promised_epoch=EPOCH, log_epoch=EPOCH)
        self.persist(self.store, 4, entries=entries(3, 3))
        await self.until(lambda: "append" in self.ended and "progress" in self.begun)

    async def test_first_append_overlaps_the_progress_file_and_both_acknowledgements_wait(self) -> None:
        await self.adopt_and_append()
        self.assertEqual((self.ended, self.acked), (["database", "append"], [1, 2]))
        self.assertTrue(self.store.work, "a stall of this write must be visible")
        before = read_progress(self.data_dir)
        self.gates["progress"].set()
        await self.until(lambda: 4 in self.acked)
        self.record_progress()
        self.assertEqual((self.acked, read_progress(self.data_dir)), ([1, 2, 3, 4], (before.transaction + 1, 3)))

    async def test_failure_of_the_overlapped_write_acknowledges_nothing(self) -> None:
        await self.adopt_and_append()
        self.failing = "progress"
        self.gates["progress"].set()
        await self.store.close()
        self.assertIn("Input/output error", str(self.failures.pop()))
        self.assertEqual(self.acked, [1, 2])

    async def test_crash_during_the_overlap_leaves_a_valid_store(self) -> None:
        await self.adopt_and_append()
        image = take_image(self.data_dir)
        self.gates["progress"].set()
        await self.store.close()
        put_image(self.data_dir, image)
        state = await self.reopened()
        self.assertEqual((state.log_epoch, state.last_seq), (EPOCH, 3))
