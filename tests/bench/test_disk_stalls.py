"""When the disk stood still by itself, and that a gap which a node has made is still there."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from tests.tiers import exclusive, extended
from txvbcast.bench import absence, disk_stalls
from txvbcast.bench.disk_stalls import STANDSTILL_SHARE, STANDSTILL_TIMES, DiskStallProbe, Sync, stopped_clock
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.local_cluster import TIMEOUT_S

#: Bytes that somebody else writes while the disk is watched.
MUCH_BYTES = 8 * 1024 * 1024


@exclusive
@extended
class WatchTests(unittest.TestCase):
    """What is noted of a disk."""

    def watch(self, directory: Path, third: Callable[[], object]) -> tuple[list[float], Sequence[Sync]]:
        """Watch until it has synced six times; the third sync takes as long as ``third``. When they began, and all."""

        def sync(descriptor: int) -> None:
            begun_s.append(time.monotonic())
            if len(begun_s) == 3:
                third()
            elif len(begun_s) == 6:
                enough.set()

        begun_s: list[float] = []
        enough = threading.Event()
        with mock.patch.object(os, "fdatasync", sync), DiskStallProbe(directory) as watch:
            self.assertTrue(enough.wait(TIMEOUT_S))
        return begun_s, watch.syncs()

    def test_times(self) -> None:
        """When each sync began, and how long it took."""
        slow_s = 0.05
        begun_s, syncs = self.watch(Path(self.mktemp()).parent, lambda: time.sleep(slow_s))
        self.assertGreaterEqual(syncs[2].took_s, slow_s)
        for sync, at_s in zip(syncs, begun_s, strict=True):
            self.assertLessEqual(sync.begun_s, at_s)
            self.assertGreaterEqual(sync.begun_s + sync.took_s, at_s)

    def test_what_others_write(self) -> None:
        """It is counted, so that a disk which is kept busy does not count as one that stands still."""
        path = Path(self.mktemp())

        def write_much() -> None:
            with path.open("wb") as file:
                file.write(os.urandom(MUCH_BYTES))
                file.flush()
                os.fsync(file.fileno())

        _, syncs = self.watch(path.parent, write_much)
        written_bytes = syncs[2].written_bytes
        if written_bytes is None:
            raise unittest.SkipTest(f"Linux says nothing of the disk of {path.absolute()}")
        self.assertGreaterEqual(written_bytes, MUCH_BYTES)

    def test_no_disk(self) -> None:
        """A file system in memory has none of which anything is known."""
        _, syncs = self.watch(Path("/dev/shm"), lambda: None)
        self.assertEqual({sync.written_bytes for sync in syncs}, {None})

    def test_disk_that_fails(self) -> None:
        """It is heard of when the watch is over."""
        with DiskStallProbe(Path(self.mktemp())) as watch:
            pass
        self.assertRaises(FileNotFoundError, watch.syncs)
        with self.assertRaisesRegex(CommandError, "the disk of the nodes cannot be watched: .*No such file"):
            absence.watched(watch)


@extended
class StandstillTests(unittest.TestCase):
    """Which syncs count, and the clock that stops for them."""

    def test_which(self) -> None:
        """Much longer than usual, while less was written than usual in such a time."""
        usual = [Sync(place / 100, 0.001, 1000) for place in range(1000)]  # 10^6 bytes a second
        least_s = 0.001 * STANDSTILL_TIMES
        still = Sync(11.0, least_s * 1.1, round(least_s * 1e6 * STANDSTILL_SHARE))
        short = Sync(12.0, least_s * 0.9, 0)
        busy = Sync(13.0, least_s * 1.1, round(least_s * 1.2e6 * STANDSTILL_SHARE))
        self.assertEqual(disk_stalls.standstills([*usual, still, short, busy, Sync(14.0, 1.0, None)]), [still])
        self.assertEqual(disk_stalls.standstills([]), [])

    def test_clock(self) -> None:
        """It loses what the stops took, and stands still in the middle of one."""
        clock = stopped_clock([Sync(10.0, 1.0, 0), Sync(20.0, 2.0, 0)])
        for time_s, own_s in ((9.0, 9.0), (10.5, 10.0), (11.0, 10.0), (12.0, 11.0), (21.0, 19.0), (30.0, 27.0)):
            self.assertEqual(clock(time_s), own_s, time_s)
        self.assertEqual(stopped_clock(())(5.0), 5.0)
