"""Tests that disk stalls are detected, and that delays caused by a busy disk are not mistaken for them."""

import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from tests.tiers import exclusive, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import absence, disk_stalls
from txvbcast.bench.disk_stalls import STALL_FACTOR, STALL_RATE_FRACTION, DiskStallProbe, Sync, stopped_clock
from txvbcast.deploy.local_cluster import TIMEOUT_S

#: Number of bytes that another writer writes while the probe runs.
MUCH_BYTES = 8 * 1024 * 1024


@exclusive
@thorough
class DiskStallProbeTests(unittest.TestCase):
    def run_probe(self, directory: Path, third: Callable[[], object]) -> tuple[list[float], Sequence[Sync]]:
        """Run a probe for six syncs, calling ``third`` during the third. Return their start times and the samples."""

        def sync(descriptor: int) -> None:
            begun_s.append(time.monotonic())
            if len(begun_s) == 3:
                third()
            elif len(begun_s) == 6:
                enough.set()

        begun_s: list[float] = []
        enough = threading.Event()
        with mock.patch.object(os, "fdatasync", sync), DiskStallProbe(directory) as probe:
            self.assertTrue(enough.wait(TIMEOUT_S))
        return begun_s, probe.syncs()

    def test_samples_record_start_and_duration_of_each_sync(self) -> None:
        slow_s = 0.05
        begun_s, syncs = self.run_probe(Path(self.mktemp()).parent, lambda: time.sleep(slow_s))
        self.assertGreaterEqual(syncs[2].took_s, slow_s)
        for sync, at_s in zip(syncs, begun_s, strict=True):
            self.assertLessEqual(sync.begun_s, at_s)
            self.assertGreaterEqual(sync.begun_s + sync.took_s, at_s)

    def test_bytes_of_other_writers_are_counted(self) -> None:
        """This keeps a busy disk from being mistaken for a stalled one."""
        path = Path(self.mktemp())

        def write_much() -> None:
            with path.open("wb") as file:
                file.write(os.urandom(MUCH_BYTES))
                file.flush()
                os.fsync(file.fileno())

        _, syncs = self.run_probe(path.parent, write_much)
        written_bytes = syncs[2].written_bytes
        if written_bytes is None:
            raise unittest.SkipTest(f"no disk statistics are available for {path.absolute()}")
        self.assertGreaterEqual(written_bytes, MUCH_BYTES)

    def test_written_bytes_are_unknown_on_tmpfs(self) -> None:
        _, syncs = self.run_probe(Path("/dev/shm"), lambda: None)
        self.assertEqual({sync.written_bytes for sync in syncs}, {None})

    def test_write_error_is_raised_after_the_probe_stops(self) -> None:
        with DiskStallProbe(Path(self.mktemp())) as probe:
            pass
        self.assertRaises(FileNotFoundError, probe.syncs)
        with self.assertRaisesRegex(CommandError, "cannot probe the nodes' disk: .*No such file"):
            absence.probe_samples(probe)


@thorough
class StallTests(unittest.TestCase):
    def test_only_slow_syncs_with_little_disk_activity_are_stalls(self) -> None:
        usual = [Sync(index / 100, 0.001, 1000) for index in range(1000)]  # 10^6 bytes per second
        least_s = 0.001 * STALL_FACTOR
        stalled = Sync(11.0, least_s * 1.1, round(least_s * 1e6 * STALL_RATE_FRACTION))
        short = Sync(12.0, least_s * 0.9, 0)
        busy = Sync(13.0, least_s * 1.1, round(least_s * 1.2e6 * STALL_RATE_FRACTION))
        self.assertEqual(disk_stalls.find_stalls([*usual, stalled, short, busy, Sync(14.0, 1.0, None)]), [stalled])
        self.assertEqual(disk_stalls.find_stalls([]), [])

    def test_clock_stops_during_stalls(self) -> None:
        clock = stopped_clock([Sync(10.0, 1.0, 0), Sync(20.0, 2.0, 0)])
        for time_s, own_s in ((9.0, 9.0), (10.5, 10.0), (11.0, 10.0), (12.0, 11.0), (21.0, 19.0), (30.0, 27.0)):
            self.assertEqual(clock(time_s), own_s, time_s)
        self.assertEqual(stopped_clock(())(5.0), 5.0)
