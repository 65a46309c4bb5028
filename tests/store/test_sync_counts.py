"""Test that a simulated write costs as many syncs as a real one.

Run as a program, this module writes to a real store in the given directory, so that strace can count the syncs.
"""

import re
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock, react
from twisted.trial import unittest

from tests import ROOT
from tests.blackbox.machine import failure
from tests.store.child import report
from tests.store.samples import CLUSTER, NODE, OLD_DISK, SYNCS, absence, entries
from tests.tiers import extended
from txvbcast.core.base.effects import Persist
from txvbcast.core.base.epochs import pair
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.store import checkpoints
from txvbcast.store.base import BaseStore
from txvbcast.store.memory import Disk, MemoryStore
from txvbcast.store.sqlite import SqliteStore
from txvbcast.wire.messages import LEVEL


def write(*seqs: int, **fields: Any) -> Persist:
    return Persist(0, entries=entries(seqs[0], seqs[-1]) if seqs else (), level=LEVEL, **fields)


#: The first batch also creates files and raises the store's format, which the simulator omits.
SETUP = "setup"
#: The operations of consecutive reactor turns.
BATCHES: dict[str, list[Persist | PastAbsence]] = {
    SETUP: [write(1, log_epoch=pair(1, 1))],
    "append": [write(2)],
    "two appends": [write(3), write(4, committed=1)],
    "append with unchanged metadata": [write(5, log_epoch=pair(1, 1))],
    "append with an absence": [write(6), absence(1)],
    "commit watermark": [write(committed=2)],
    "promise": [write(promised_epoch=pair(2, 1))],
    "promise with an absence": [write(promised_epoch=pair(3, 1)), absence(2)],
    "append after a promise": [write(7)],
    "append in a new epoch": [write(8, log_epoch=pair(3, 1))],
    "truncation": [write(truncate_from=8)],
    "append after a truncation": [write(8)],
    "truncation with entries": [write(8, 9, truncate_from=8)],
    "incarnation": [write(incarnation=5)],
    "disk ID": [write(disk_id=OLD_DISK)],
    "compaction": [write(begin=1, state="snapshot")],
    "append after a compaction": [write(10)],
    "append and promise": [write(11), write(promised_epoch=pair(4, 1))],
    "commit watermark and append": [write(committed=3), write(12)],
    "compaction between appends": [write(13), write(begin=2), write(14), absence(3)],
    "recovery": [write(begin=3, is_recovery=True)],
    "append after a recovery": [write(15)],
    "snapshot beyond the log": [write(begin=20, committed=20, state="received")],
    "append after a gap": [write(21, 22)],
    "truncation and append": [write(truncate_from=22), write(22)],
    "second truncation": [write(truncate_from=22)],
    "promise and append without a segment": [write(promised_epoch=pair(5, 1)), write(22)],
    "new epoch and its commit watermark": [write(23, log_epoch=pair(5, 1)), write(committed=21, log_epoch=pair(5, 1))],
    "promise and adoption": [write(promised_epoch=pair(6, 1)), write(log_epoch=pair(6, 1))],
    "adoption and append": [write(promised_epoch=pair(7, 1), log_epoch=pair(7, 1)), write(24), absence(4)],
    "adoption, append and promise": [write(log_epoch=pair(8, 1)), write(25), write(promised_epoch=pair(9, 1))],
    "two adoptions around an append": [write(log_epoch=pair(9, 1)), write(26), write(27, log_epoch=pair(10, 1))],
    "truncating adoption and append": [write(truncate_from=27, log_epoch=pair(11, 1)), write(27)],
}


def submit(store: BaseStore, batch: list[Persist | PastAbsence]) -> Deferred[list[int]]:
    """Queue a batch, and return a Deferred that fires once it is durable."""
    writes: list[Deferred[int]] = []
    for operation in batch:
        if isinstance(operation, Persist):
            writes.append(Deferred())
            store.persist(operation, writes[-1].callback)
        else:
            store.remember(operation)
    return gatherResults(writes)


async def write_batches(reactor: Any, data_dir: str) -> None:
    """Print the ID of the store's writer thread, and then ``durable`` after each batch."""
    checkpoints.COPIED_PAGES = 1 << 30  # after a background checkpoint, some later write syncs a new WAL header
    store, _ = SqliteStore.open(Path(data_dir), NODE, CLUSTER, reactor, lambda error: sys.exit(str(error)))
    report(next(str(each.native_id) for each in threading.enumerate() if each.name == "txvbcast-store"))
    for batch in BATCHES.values():
        await submit(store, batch)
        report("durable")
    await store.close()


@extended
class SyncCountTests(unittest.SynchronousTestCase):
    def real_counts(self) -> dict[str, int]:
        """Count the syncs of the writer thread. A write does not wait for those of other threads."""
        trace, data_dir = (Path(self.mktemp()).absolute() for _ in range(2))
        strace = ["strace", "-f", "-o", str(trace), f"-etrace=write,{SYNCS}"]
        if reason := failure([*strace, "true"]):
            raise unittest.SkipTest(reason)
        command = [*strace, sys.executable, "-m", __name__, str(data_dir)]
        writer = subprocess.check_output(command, cwd=ROOT, text=True, timeout=120).split()[0]
        sync = re.compile(rf"^{writer} +({SYNCS.replace(',', '|')})\(", re.MULTILINE)
        parts = trace.read_text().split('write(1, "durable')[:-1]
        return {name: len(sync.findall(part)) for name, part in zip(BATCHES, parts, strict=True)}

    def simulated_counts(self) -> dict[str, int]:
        """Measure the seconds that each batch takes if a sync takes one."""
        clock, counts = Clock(), dict.fromkeys(BATCHES, 0)
        store, _ = MemoryStore.open(Disk("disk", record=entries(1, 20)), clock, lambda: 1.0)
        for name, batch in BATCHES.items():
            durable = submit(store, batch)
            clock.advance(0)
            while clock.getDelayedCalls():
                clock.advance(1)
                counts[name] += 1
            self.successResultOf(durable)
        return counts

    def test_each_kind_of_write_costs_as_many_syncs_as_in_the_real_store(self) -> None:
        real, simulated = self.real_counts(), self.simulated_counts()
        wrong = [name for name in BATCHES if name != SETUP and real[name] != simulated[name]]
        self.assertFalse([f"{name}: {real[name]} real, {simulated[name]} simulated" for name in wrong])


if __name__ == "__main__":
    react(write_batches, sys.argv[1:])
