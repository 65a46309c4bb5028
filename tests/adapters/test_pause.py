"""Tests of the ``pause`` adapter with fake vmclock pages, stopped processes and kernel uevents."""

import json
import mmap
import os
import re
import signal
import struct
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import ProcessProtocol
from twisted.internet.task import Clock
from twisted.logger import LogLevel, globalLogPublisher
from twisted.trial import unittest

from tests import ROOT
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.blackbox.machine import failure, isolated
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN, generation, pause, uevents, vmclock
from txvbcast.adapters.pause import Clocks, PauseAdapter
from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.runtime import machine_id as machines

#: How long a process is stopped, and the shortest pause that is reported.
STOPPED_S, SHORTEST = 2.5, "2s"


class Hypervisor:
    """A fake hypervisor that writes a vmclock page, following the layout and protocol of linux/vmclock-abi.h."""

    def __init__(self, path: Path | str, flags: int = vmclock.GENERATION_PRESENT) -> None:
        self.path = path = Path(path)
        # magic, size, version, counter, time type; sequence; marker; flags; then times, up to the generation
        constant = struct.pack("<IIHBB", 0x4B4C4356, 0x1000, 1, 0xFF, 1)
        head = constant + struct.pack("<IQQ", 0, 0, flags)
        if not path.exists():
            path.write_bytes(head.ljust(0x1000, b"\0"))
        with path.open("r+b") as file:
            self.memory = mmap.mmap(file.fileno(), 0x1000)

    def close(self) -> None:
        """Unmap the page."""
        self.memory.close()

    def put(self, form: str, at: int, value: int) -> None:
        """Write one number with a single store, as a hypervisor does.

        ``struct.pack_into`` zeroes the field first, so a reader could see an even sequence count during an update.
        """
        with memoryview(self.memory)[at : at + struct.calcsize(form)].cast(form.removeprefix("<")) as field:
            field[0] = value

    def number(self, form: str, at: int) -> int:
        """Read one number from the page."""
        return int(struct.unpack_from(form, self.memory, at)[0])

    def count(self) -> None:
        """Increment the sequence count."""
        self.put("<I", 0x0C, (self.number("<I", 0x0C) + 1) & 0xFFFFFFFF)

    def update(self, disruption: int | None = None, generation: int | None = None) -> None:
        """Update the page, as after a migration or the restore of a VM snapshot."""
        self.count()
        if disruption is not None:
            self.put("<Q", 0x10, disruption)
        if generation is not None:
            self.put("<Q", 0x68, generation)
        self.count()


class PauseCase(unittest.TestCase):
    """A base class for tests on a fake clock. Tests that need a real reactor use :class:`ProcessCase`."""

    timeout = 60

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.data_dir = self.folder / "data"
        self.data_dir.mkdir()
        self.record = self.data_dir / "pause.json"
        self.machine_id, self.board = self.folder / "machine-id", self.folder / "board"
        signs, paths = machines.signs, (str(self.machine_id), str(self.board))
        self.patch(machines, "signs", lambda: signs(paths))
        self.qemu_file = self.folder / "raw"
        self.patch(machines, "QEMU_FILE", str(self.qemu_file))
        self.clock = Clock()
        self.slept_s = 0.0
        self.sink = RecordingSink()
        self.logged: list[str] = []
        globalLogPublisher.addObserver(self._log)
        self.addCleanup(globalLogPublisher.removeObserver, self._log)

    def _log(self, event: Any) -> None:
        if event.get("log_namespace") == "txvbcast.adapters.pause" and event["log_level"] == LogLevel.info:
            self.logged.append(event["log_format"].format(**event))

    def machine(self, **more: Any) -> Hypervisor:
        """Create a vmclock page at ``vmclock0``."""
        hypervisor = Hypervisor(self.folder / "vmclock0", **more)
        self.addCleanup(hypervisor.close)
        return hypervisor

    def make(self, **options: object) -> PauseAdapter:
        """Create an adapter that uses this test's fake clocks."""
        quiet = {"uevents": False, "proc_stat": str(self.folder / "stat"), "vmclock": str(self.folder / "vmclock0")}
        if not (self.folder / "vmclock0").exists() and "vmclock" not in options:
            del quiet["vmclock"]
            self.patch(pause, "VMCLOCK", str(self.folder / "vmclock0"))
        adapter = pause.make({**quiet, **options}, adapter_context(self.clock, self.data_dir))
        adapter._clocks = Clocks(self.clock.seconds, lambda: self.clock.seconds() + 1000.0 + self.slept_s, float)
        self.addCleanup(adapter.stop)
        return adapter

    def begin(self, **options: object) -> PauseAdapter:
        """Create and start an adapter."""
        adapter = self.make(**options)
        adapter.start(self.sink)
        return adapter

    def restart(self, **options: object) -> PauseAdapter:
        """Start a new adapter with a new sink, as after a restart of the node."""
        self.sink = RecordingSink()
        return self.begin(**options)

    def advance(self, seconds: float = 1.0) -> None:
        """Advance the clock in small steps, so that every timer fires on time."""
        for _ in range(round(seconds * 100)):
            self.clock.advance(0.01)

    def seen(self) -> dict[str, Any]:
        """Return the content of the generation record."""
        content: dict[str, Any] = json.loads(self.record.read_text())
        return content

    def assert_loaded(self, *signs: str) -> None:
        """Assert that exactly these restores were reported, one call each, and that the adapter keeps running."""
        self.assertEqual(self.sink.of("loaded"), [(0.0, sign) for sign in signs])
        self.assertEqual(self.sink.names("connected", "lost"), ["loaded"] * len(signs))
        self.advance(5)
        self.assertEqual((len(self.sink.of("loaded")), self.sink.names()[-1]), (len(signs), "connected"))


class PauseDetectionTests(PauseCase):
    """Detecting that this node was paused."""

    def test_no_pause_reports_and_writes_nothing(self) -> None:
        self.begin()
        self.advance(60)
        self.assertEqual({*self.sink.calls}, {("connected", "the system clocks")})
        self.assertEqual((self.logged, os.listdir(self.data_dir)), ([], []))

    def test_late_timer_is_only_logged_once(self) -> None:
        """The core's ticks are late too, so the node already knows."""
        self.begin(shortest="500ms")
        self.advance()
        self.clock.advance(0.49)
        self.assertEqual(self.logged, [])
        self.clock.advance(2.6)
        self.advance()
        (text,) = self.logged  # up to one interval (0.1 s) of the 2.6 s is not a delay
        self.assertRegex(text, r"^this node was paused for about 2\.[56] s: a timer fired 2\.[56] s late$")
        self.assertEqual(self.sink.of("paused"), [])

    def test_own_work_is_not_logged_as_a_pause(self) -> None:
        adapter = self.begin()
        adapter._clocks = Clocks(self.clock.seconds, adapter._clocks.boottime_s, cpu_s=self.clock.seconds)
        self.advance()
        self.clock.advance(2.6)
        (text,) = self.logged
        self.assertRegex(text, r"^this node was busy: its own work delayed a timer by 2\.[56] s$")

    def test_waiting_for_a_cpu_is_not_logged_as_a_pause(self) -> None:
        adapter = self.begin()
        adapter._clocks = Clocks(self.clock.seconds, adapter._clocks.boottime_s, float, queued_s=self.clock.seconds)
        self.advance()
        self.clock.advance(2.6)
        (text,) = self.logged
        self.assertRegex(text, r"^this node was short of CPU: waiting for one delayed a timer by 2\.[56] s$")

    def test_slow_startup_is_not_logged_as_a_pause(self) -> None:
        self.begin()
        self.clock.advance(0.9)
        self.advance()
        self.assertEqual(self.logged, [])

    def test_system_suspend_is_reported(self) -> None:
        self.begin()
        self.advance()
        self.slept_s += 0.4
        self.advance()
        self.assertEqual(self.sink.of("paused"), [])
        self.slept_s += 12.3
        self.advance()
        evidence = "this machine was suspended: CLOCK_BOOTTIME advanced 12.3 s further than CLOCK_MONOTONIC"
        self.assertEqual([(round(pause_s, 1), why) for pause_s, why in self.sink.of("paused")], [(12.3, evidence)])

    def test_suspend_and_late_timer_are_reported_together(self) -> None:
        self.begin()
        self.advance()
        self.slept_s += 10
        self.clock.advance(2.1)
        self.advance()
        ((pause_s, evidence),) = self.sink.of("paused")
        self.assertApproximates(pause_s, 12.05, 0.06)
        self.assertRegex(evidence, r"advanced 10\.0 s further than CLOCK_MONOTONIC; a timer fired 2\.[01] s late$")
        self.assertEqual(self.logged, [])

    def test_interrupted_clock_reading_is_retried(self) -> None:
        readings = iter([10.0, 13.0, 13.0, 13.001, 13.001, 13.002])  # monotonic, boottime, monotonic, and again
        clocks = Clocks(lambda: next(readings), lambda: next(readings) + 100)
        self.assertAlmostEqual(clocks.ahead_s(), 100.0)

    def test_last_reading_is_used_if_all_are_interrupted(self) -> None:
        readings = iter(range(100))
        clocks = Clocks(lambda: float(next(readings)), lambda: next(readings) + 100.0)
        self.assertEqual(clocks.ahead_s(), 101.0)
        self.assertEqual(next(readings), 3 * pause._AT_ONCE_TRIES)

    def test_real_clock_difference_is_stable(self) -> None:
        clocks = Clocks()
        self.assertAlmostEqual(clocks.ahead_s(), clocks.ahead_s(), places=2)

    def steal(self, text: str) -> None:
        """Write the fake /proc/stat."""
        (self.folder / "stat").write_text(text)

    def test_steal_time_at_threshold_is_only_supporting_evidence(self) -> None:
        self.steal("cpu  100 0 100 800 0 0 0 0 0 0\ncpu0 1 2 3\n")
        self.begin(steal_percent=20)
        self.advance(1.005)
        self.steal("cpu  110 0 110 840 0 0 0 15 0 0\n")  # 15 of 75
        self.advance(0.5)
        self.assertEqual((self.sink.of("paused"), self.logged), ([], []))
        self.slept_s += 5
        self.advance(0.1)
        ((_, evidence),) = self.sink.of("paused")
        self.assertIn("; CPU steal time was 20 %", evidence)

    def test_steal_time_below_threshold_is_omitted(self) -> None:
        self.steal("cpu  100 0 100 800 0 0 0 0 0 0\n")
        self.begin(steal_percent=21)
        self.advance(1.005)
        self.steal("cpu  110 0 110 840 0 0 0 15 0 0\n")
        self.slept_s += 5
        self.advance(0.1)
        self.assertNotIn("CPU steal time", self.sink.of("paused")[0][1])

    def test_steal_time_is_unknown_without_valid_increasing_counters(self) -> None:
        steal = pause._Steal(str(self.folder / "stat"))
        for text in (
            None,
            "",
            "cpu",
            "cpu 1 2 3 4 5 6 7\n",
            "cpu a b c d e f g h\n",
            "cpu -1 0 0 0 0 0 0 0\n",
            "gpu" * 999,
        ):
            if text is not None:
                self.steal(text)
            steal.sample()
            self.assertIsNone(steal.percent(), text)
        self.steal("cpu 1 2 3 4 5 6 7 8\n")
        steal.sample()
        self.assertIsNone(steal.percent())
        self.steal("cpu 0 0 0 0 0 0 0 0\n")
        self.assertIsNone(steal.percent())

    def test_real_steal_time_is_a_percentage(self) -> None:
        steal = pause._Steal("/proc/stat")
        steal.sample()
        until_s = time.monotonic() + WAIT_S
        while (percent := steal.percent()) is None and time.monotonic() < until_s:
            pass
        assert percent is not None
        self.assertTrue(0 <= percent <= 100, percent)

    def test_changed_disruption_marker_is_reported_as_pause(self) -> None:
        """This is a migration: the generation stays the same, and the pause's length is unknown."""
        machine = self.machine()
        self.begin()
        self.advance()
        machine.update(disruption=1)
        self.advance()
        self.clock.advance(0.1)
        evidence = f"the disruption marker of {machine.path} changed: this machine was migrated or restored"
        self.assertEqual([(round(pause_s), why) for pause_s, why in self.sink.of("paused")], [(0, evidence)])
        machine.update(disruption=0)
        self.clock.advance(2.1)
        self.advance()
        self.assertEqual(len(self.sink.of("paused")), 2)
        self.assertIn(f"{evidence}; a timer fired 2.", self.sink.of("paused")[1][1])

    def test_disruption_before_start_is_ignored(self) -> None:
        machine = self.machine()
        machine.update(disruption=17)
        self.begin()
        self.advance()
        self.assertEqual(self.sink.of("paused"), [])

    def test_first_consistent_reading_becomes_baseline(self) -> None:
        machine = self.machine()
        machine.count()
        self.begin()
        self.assertEqual(self.sink.names(), ["lost"])
        machine.put("<Q", 0x10, 8)
        machine.count()
        self.advance(3)
        self.assertEqual({*self.sink.names()}, {"lost", "connected"})

    def test_unfinished_update_is_reported_and_its_values_ignored(self) -> None:
        machine = self.machine()
        self.begin()
        self.advance(0.5)
        machine.count()
        machine.put("<Q", 0x10, 1)
        machine.put("<Q", 0x68, 99)
        self.advance()
        self.assertEqual(self.sink.of("paused"), [])
        self.assertEqual(self.sink.names()[-1], "lost")
        self.assertEqual(
            self.sink.calls[-1][1], f"{machine.path} cannot be read: the hypervisor has not finished updating it"
        )
        machine.put("<Q", 0x68, 0)
        machine.count()
        self.advance(3)
        self.assertEqual(len(self.sink.of("paused")), 1)
        self.assertEqual(self.sink.names()[-1], "connected")


class GenerationTests(PauseCase):
    """Detecting that this VM was restored from a VM snapshot."""

    def test_unchanged_generation_reports_nothing_across_restarts(self) -> None:
        machine = self.machine()
        machine.update(generation=5)
        for _ in range(3):
            adapter = self.restart()
            self.advance(2)
            self.assertEqual({*self.sink.calls}, {("connected", f"the system clocks, {machine.path}")})
            adapter.stop()
        self.assertEqual(self.seen(), {"generations": {str(machine.path): "5"}, "changed": ""})
        self.assertEqual(os.listdir(self.data_dir), ["pause.json"])

    def test_restore_while_running_is_reported_at_next_tick_and_recorded(self) -> None:
        machine = self.machine()
        adapter = self.begin(interval="10ms")
        self.advance(0.5)
        machine.update(disruption=1, generation=1)
        self.clock.advance(0.01)
        self.assert_loaded(
            f"the disruption marker of {machine.path} changed: this machine was migrated or restored; "
            f"the generation counter of {machine.path} changed from 0 to 1"
        )
        adapter.stop()
        self.restart()
        self.advance()
        self.assertEqual({*self.sink.names()}, {"connected"})

    def test_restore_with_late_timers_is_reported_once(self) -> None:
        machine = self.machine()
        for interval, read_interval in (("100ms", "1s"), ("1s", "100ms")):
            adapter = self.restart(interval=interval, read_interval=read_interval)
            self.advance(0.05)
            machine.update(generation=machine.number("<Q", 0x68) + 1)
            self.clock.advance(5)
            self.advance(5)
            ((pause_s, evidence),) = self.sink.of("loaded")
            self.assertApproximates(pause_s, 4.5, 0.6)
            self.assertRegex(
                evidence, r"^the generation counter of .* changed from \d to \d; a timer fired [45]\.\d s late$"
            )
            self.assertEqual((self.sink.of("paused"), self.logged), ([], []))
            adapter.stop()

    def test_each_restore_is_reported_and_later_pause_is_ordinary(self) -> None:
        machine = self.machine()
        self.begin()
        for counter in (1, 2, 3):
            machine.update(generation=counter)
            self.advance(0.2)
        self.assert_loaded(
            *(f"the generation counter of {machine.path} changed from {now - 1} to {now}" for now in (1, 2, 3))
        )
        self.slept_s += 5
        self.advance(0.2)
        self.assertEqual(len(self.sink.of("paused")), 1)

    def test_restore_between_runs_is_reported_first(self) -> None:
        machine = self.machine()
        machine.update(generation=4)
        self.begin().stop()
        machine.update(generation=3)
        self.restart()
        self.assertEqual(self.sink.names(), ["loaded", "connected"])
        self.assert_loaded(f"the generation counter of {machine.path} changed from 4 to 3")

    def test_counter_reset_by_power_cycle_is_not_a_restore(self) -> None:
        machine = self.machine()
        machine.update(generation=4)
        self.begin().stop()
        machine.update(generation=0)
        self.restart()
        self.advance()
        self.assertEqual({*self.sink.names()}, {"connected"})
        self.assertEqual(self.seen()["generations"], {str(machine.path): "0"})
        machine.update(generation=1)
        self.advance()
        self.assert_loaded(f"the generation counter of {machine.path} changed from 0 to 1")

    def test_counter_reset_while_running_is_a_restore(self) -> None:
        machine = self.machine()
        machine.update(generation=4)
        self.begin()
        machine.update(generation=0)
        self.advance()
        self.assert_loaded(f"the generation counter of {machine.path} changed from 4 to 0")

    def test_counter_is_ignored_and_record_kept_while_flag_is_unset(self) -> None:
        machine = self.machine(flags=~vmclock.GENERATION_PRESENT & 0xFFFF_FFFF_FFFF_FFFF)
        self.record.write_text(json.dumps({"generations": {str(machine.path): "9"}, "changed": ""}))
        self.begin()
        machine.update(generation=7)
        self.advance()
        self.assertEqual({*self.sink.names()}, {"connected"})
        self.assertEqual(self.seen()["generations"], {str(machine.path): "9"})
        machine.put("<Q", 0x18, vmclock.GENERATION_PRESENT)
        self.advance()
        self.assert_loaded(f"the generation counter of {machine.path} changed from 9 to 7")

    def test_counter_that_appears_later_is_recorded(self) -> None:
        machine = self.machine(flags=0)
        self.begin()
        machine.update(generation=7)
        machine.put("<Q", 0x18, vmclock.GENERATION_PRESENT)
        self.advance(2)
        self.assertEqual(self.seen()["generations"], {str(machine.path): "7"})

    def test_changed_generation_file_is_reported_and_only_its_hash_stored(self) -> None:
        first, second = self.folder / "product_uuid", self.folder / "instance-id"
        first.write_text("2f1c6cbe\n")
        second.write_bytes(b"\0\xff" * 100_000)
        files = {"generation_files": [str(first), str(second)]}
        adapter = self.begin(**files)
        self.advance(2)
        self.assertEqual({*self.sink.calls}, {("connected", f"the system clocks, {first}, {second}")})
        self.assertNotIn("2f1c", self.record.read_text())
        first.write_text("77c0ffee\n")
        self.advance(2)
        self.assert_loaded(f"the content of {first} changed")
        adapter.stop()
        first.write_text("2f1c6cbe\n")
        self.record.unlink()
        self.restart(**files).stop()
        first.write_text("77c0ffee\n")
        self.restart(**files)
        self.assertEqual(self.sink.names(), ["loaded", "connected"])
        self.assert_loaded(f"the content of {first} changed")

    def test_qemus_id_is_read_by_default_and_its_first_reading_is_no_restore(self) -> None:
        self.machine()
        self.begin().stop()
        self.qemu_file.write_text("a")
        adapter = self.restart()
        self.assertIn(str(self.qemu_file), adapter.generation_sources)
        self.assertEqual(self.sink.names(), ["connected"])
        adapter.stop()
        self.qemu_file.write_text("b")
        self.restart()
        self.assert_loaded(f"the content of {self.qemu_file} changed")

    def test_qemus_id_is_read_once_whichever_files_are_configured(self) -> None:
        other = self.folder / "other"
        other.write_text("a")
        self.qemu_file.write_text("a")
        for files in ([other], [other, self.qemu_file]):
            self.restart(generation_files=list(map(str, files))).stop()
            self.assertEqual(self.sink.calls, [("connected", f"the system clocks, {other}, {self.qemu_file}")])

    def test_unreadable_qemu_file_is_an_error_only_if_configured(self) -> None:
        self.qemu_file.mkdir()
        self.begin().stop()
        self.assertEqual(self.sink.calls, [("connected", "the system clocks")])
        self.restart(generation_files=[str(self.qemu_file)])
        self.assertEqual(self.sink.names(), ["lost"])

    def test_several_changed_sources_are_reported_in_one_call(self) -> None:
        machine, one, two = self.machine(), self.folder / "one", self.folder / "two"
        for counter, content in enumerate("ab"):
            machine.update(generation=counter)
            one.write_text(content)
            two.write_text(content)
            self.restart(generation_files=[str(one), str(two)]).stop()
        self.assertEqual(self.sink.names(), ["loaded", "connected"])
        ((_, evidence),) = self.sink.of("loaded")
        self.assertEqual(evidence.count("; "), 2)

    def test_unreadable_generation_files_are_reported_and_retried(self) -> None:
        machine, missing = self.machine(), self.folder / "missing"
        pipe = self.folder / "pipe"
        os.mkfifo(pipe)
        adapter = self.begin(generation_files=[str(missing), str(pipe)])
        self.advance(5)
        self.assertEqual(adapter.generation_sources, [str(machine.path)])
        self.assertEqual(
            {*self.sink.calls},
            {("lost", f"generation_files: {missing} does not exist; generation_files: {pipe} is not a file")},
        )
        missing.write_text("a")
        pipe.unlink()
        pipe.write_text("b")
        self.advance(31)
        self.assertEqual(self.sink.names()[-1], "connected")
        self.assertEqual(set(self.seen()["generations"]), {str(machine.path), str(missing), str(pipe)})
        self.assertEqual(set(adapter.generation_sources), set(self.seen()["generations"]))
        machine.update(generation=1)
        self.advance(0.2)  # the next tick is due within 0.1 s, and fires at the following clock step
        self.assert_loaded(f"the generation counter of {machine.path} changed from 0 to 1")

    def test_generation_is_saved_only_after_the_node_has_recorded_the_restore(self) -> None:
        machine, recorded = self.machine(), Deferred()
        self.begin()
        self.patch(self.sink, "paused", lambda *report: recorded)
        machine.update(generation=1)
        self.advance(5)
        self.assertEqual(self.seen()["generations"], {str(machine.path): "0"})
        recorded.callback(None)
        self.advance(5)
        self.assertEqual(self.seen()["generations"], {str(machine.path): "1"})

    def test_corrupt_record_is_no_restore_and_is_rewritten(self) -> None:
        machine = self.machine()
        for content in (
            b"",
            b"{",
            b"[]",
            b'{"generations": 5}',
            b'{"generations": {"a": 1}}',
            b'{"changed": null}',
            b"\xff" * 9,
        ):
            self.record.write_bytes(content)
            self.restart().stop()
            self.assertEqual(self.sink.names(), ["paused", "connected"])
            ((_, evidence),) = self.sink.of("paused")
            self.assertIn(f"{self.record} is corrupt: ", evidence)
            self.assertIn(", so the previous VM generation is unknown", evidence)
            self.assertEqual(self.seen()["generations"], {str(machine.path): "0"})
            self.restart().stop()
            self.assertEqual(self.sink.names(), ["connected"])

    def test_corrupt_record_is_rewritten_even_without_generations(self) -> None:
        self.record.write_bytes(b"{")
        self.begin().stop()
        self.assertEqual(self.sink.names(), ["paused", "connected"])
        self.assertEqual(self.seen(), {"generations": {}, "changed": ""})

    def test_directory_in_place_of_record_is_reported_until_removed(self) -> None:
        self.record.mkdir()
        self.begin()
        self.assertEqual(self.sink.names(), ["paused", "lost"])
        self.assertTrue(self.sink.of("paused")[0][1].startswith(f"{self.record} is not a file, so the previous VM"))
        self.assertEqual(self.sink.of("lost"), [(f"{self.record} cannot be written: Is a directory",)])
        self.record.rmdir()
        self.advance(5)
        self.assertEqual((len(self.sink.of("paused")), self.sink.names()[-1]), (1, "connected"))

    def test_record_that_cannot_be_opened_is_no_restore(self) -> None:
        self.record.symlink_to(self.record)
        self.begin()
        self.assertIn(f"{self.record} cannot be opened: Too many levels", self.sink.of("paused")[0][1])
        self.assertEqual(self.seen()["generations"], {})

    def test_change_recorded_by_earlier_version_marks_disk_untrusted_once(self) -> None:
        note = "this virtual machine was reverted to an earlier state, or cloned: the kernel has a new VM generation id"
        self.record.write_text(json.dumps({"generations": {}, "changed": note}))
        adapter = self.begin()
        self.assertEqual(self.seen()["changed"], note)  # kept until the node has had time to persist the consequence
        self.advance(2)
        self.assertEqual((self.sink.of("doubted"), {*self.sink.names()}), ([(note,)], {"connected", "doubted"}))
        self.assertEqual(self.seen()["changed"], "")
        adapter.stop()
        self.restart()
        self.advance(2)
        self.assertEqual({*self.sink.names()}, {"connected"})

    def test_read_error_is_reported(self) -> None:
        """/proc/self/mem can be opened, but reading it fails."""
        with self.assertRaisesRegex(PlatformUnreachable, "/proc/self/mem cannot be read: Input/output error"):
            generation.read_file("/proc/self/mem")

    def test_failed_record_write_is_reported_and_retried(self) -> None:
        machine = self.machine()
        self.data_dir.rmdir()
        self.begin()
        self.assertEqual(self.sink.calls, [("lost", f"{self.record} cannot be written: No such file or directory")])
        self.data_dir.mkdir()
        self.advance(5)
        self.assertEqual(self.sink.names()[-1], "connected")
        self.assertEqual(self.seen()["generations"], {str(machine.path): "0"})

    def test_restore_is_reported_again_after_restart_if_record_write_failed(self) -> None:
        machine = self.machine()
        adapter = self.begin()
        content = self.record.read_bytes()
        self.record.unlink()
        self.data_dir.rmdir()
        machine.update(generation=1)
        self.advance(1.2)
        self.assertEqual((len(self.sink.of("loaded")), self.sink.names()[-1]), (1, "lost"))
        adapter.stop()
        self.data_dir.mkdir()
        self.record.write_bytes(content)
        self.restart()
        self.assert_loaded(f"the generation counter of {machine.path} changed from 0 to 1")

    def test_record_is_synced_before_rename_and_directory_after(self) -> None:
        self.machine()
        order: list[Any] = []
        fsync, replace = os.fsync, Path.replace

        def synced(file: int) -> None:
            order.append((os.readlink(f"/proc/self/fd/{file}"), os.fstat(file).st_size > 0))
            fsync(file)

        def replaced(source: Path, target: Path) -> Path:
            order.append("replace")
            return replace(source, target)

        self.patch(os, "fsync", synced)
        self.patch(Path, "replace", replaced)
        self.begin()
        self.advance(5)
        (new, written), then, (folder, _) = order
        self.assertEqual((new, written, then, folder), (f"{self.record}.new", True, "replace", str(self.data_dir)))


class MachineTests(PauseCase):
    """Detecting that the machine ID changes while the node runs."""

    def test_each_id_change_is_reported_once_and_missing_id_is_ignored(self) -> None:
        self.machine_id.write_text("11\n")
        self.begin()
        self.advance(2)
        self.machine_id.unlink()
        self.advance(2)
        self.machine_id.write_text("11\n")
        self.advance(2)
        self.assertEqual({*self.sink.names()}, {"connected"})
        for text in ("22", "33"):
            self.machine_id.unlink()
            self.advance(2)
            self.machine_id.write_text(text)
            self.advance(2)
        self.assertEqual(
            self.sink.of("doubted"),
            [(f"{self.machine_id} was '11' and is '22'",), (f"{self.machine_id} was '22' and is '33'",)],
        )
        self.assertEqual(self.sink.names()[-1], "connected")

    def test_simultaneous_id_changes_are_reported_once(self) -> None:
        for text in ("11", "22"):
            self.machine_id.write_text(text)
            self.board.write_text(text)
            if text == "11":
                self.begin()
        self.advance(2)
        self.assertEqual(len(self.sink.of("doubted")), 1)

    def test_id_that_appears_later_is_not_a_change(self) -> None:
        self.begin()
        self.board.write_text("11")
        self.advance(2)
        self.assertEqual({*self.sink.names()}, {"connected"})
        self.board.write_text("22")
        self.advance(2)
        self.assertEqual(self.sink.of("doubted"), [(f"{self.board} was '11' and is '22'",)])

    def test_id_change_between_runs_is_left_to_the_store(self) -> None:
        self.machine_id.write_text("11")
        self.begin().stop()
        self.machine_id.write_text("22")
        self.restart()
        self.advance(2)
        self.assertEqual({*self.sink.names()}, {"connected"})


class StoppingSink(RecordingSink):
    """A sink that stops the adapter on its first report, as a stopping node would."""

    adapter: PauseAdapter

    def _add(self, *call: Any) -> None:
        super()._add(*call)
        if call[0] != "connected":
            self.adapter.stop()


class StoppedTests(PauseCase):
    """Stopping the adapter from within a report leaves no timer behind."""

    def begin_stopping(self) -> None:
        """Start an adapter with a :class:`StoppingSink`."""
        self.sink = sink = StoppingSink()
        sink.adapter = self.make()
        sink.adapter.start(sink)

    def assert_stopped_by(self, name: str) -> None:
        """Assert that ``name`` was the only report, and that no timer remains."""
        self.assertEqual(self.sink.names("connected"), [name])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_stop_during_start_leaves_no_timer(self) -> None:
        self.record.write_bytes(b"{")
        self.begin_stopping()
        self.assert_stopped_by("paused")

    def test_stop_during_tick_leaves_no_timer(self) -> None:
        self.begin_stopping()
        self.slept_s += 5
        self.advance(0.2)
        self.assert_stopped_by("paused")

    def test_stop_during_poll_leaves_no_timer(self) -> None:
        self.machine_id.write_text("11")
        self.begin_stopping()
        self.machine_id.write_text("22")
        self.advance(2)
        self.assert_stopped_by("doubted")


class VmclockPageTests(PauseCase):
    """Invalid vmclock pages, and reading a page during updates."""

    def problem(self) -> str:
        """Start an adapter and return the problem that it reports."""
        self.sink.calls.clear()
        self.begin(vmclock=str(self.folder / "vmclock0")).stop()
        ((problem,),) = self.sink.of("lost")
        return str(problem)

    def test_missing_configured_vmclock_is_reported(self) -> None:
        self.assertEqual(self.problem(), f"{self.folder}/vmclock0 cannot be opened: No such file or directory")

    def test_default_vmclock_is_used_once_it_appears(self) -> None:
        self.begin()
        self.advance(2)
        machine = self.machine()
        self.advance(2)
        self.assertEqual(self.sink.calls[-1], ("connected", f"the system clocks, {machine.path}"))

    def test_unmappable_path_is_reported(self) -> None:
        path = self.folder / "vmclock0"
        path.mkdir()
        self.assertEqual(self.problem(), f"{path} is neither a device nor a file")
        path.rmdir()
        os.mkfifo(path)
        self.assertEqual(self.problem(), f"{path} is neither a device nor a file")
        path.unlink()
        for content in (b"", b"VCLK", bytes(4095)):
            path.write_bytes(content)
            self.assertIn(f"{path} cannot be mapped into memory: ", self.problem())
        path.unlink()
        path.symlink_to("/dev/null")
        self.assertIn(f"{path} cannot be mapped into memory: ", self.problem())

    def test_invalid_header_is_reported(self) -> None:
        machine = self.machine()
        for form, at, value, text in (
            ("<I", 0, 0, "magic 0x0, version 1, size 4096"),
            ("<H", 8, 2, "magic 0x4b4c4356, version 2, size 4096"),
            ("<I", 4, 0x1F, "magic 0x4b4c4356, version 1, size 31"),
        ):
            before = machine.number(form, at)
            machine.put(form, at, value)
            self.assertEqual(self.problem(), f"{machine.path} is not a version 1 vmclock: its header has {text}")
            machine.put(form, at, before)

    def test_short_structure_has_no_generation_despite_flag(self) -> None:
        machine = self.machine()
        machine.update(disruption=3, generation=4)
        for size_bytes, expected in ((0x20, None), (0x6F, None), (0x70, 4), (0x1000, 4)):
            machine.put("<I", 4, size_bytes)
            page = vmclock.VmclockPage(str(machine.path))
            self.addCleanup(page.close)
            self.assertEqual(page.read(), vmclock.VmclockReading(3, expected))

    def test_concurrent_updates_are_never_read_torn(self) -> None:
        """The sequence count also wraps around during the test."""
        machine = self.machine()
        machine.put("<I", 0x0C, 0xFFFF_FF00)
        page = vmclock.VmclockPage(str(machine.path))
        self.addCleanup(page.close)
        script = (
            "import sys; from tests.adapters.test_pause import Hypervisor; machine = Hypervisor(sys.argv[1])\n"
            "for value in range(1, 1 << 60): machine.update(value, value)"
        )
        writer = subprocess.Popen((sys.executable, "-c", script, str(machine.path)), cwd=ROOT)
        self.addCleanup(writer.wait)
        self.addCleanup(writer.kill)
        read: set[vmclock.VmclockReading] = set()
        until_s = time.monotonic() + WAIT_S
        while len(read) < 5000 and time.monotonic() < until_s:
            try:
                read.add(page.read())
            except PlatformUnreachable:
                continue  # the writer was preempted during an update
        self.assertGreaterEqual(len(read), 5000)
        self.assertEqual([reading for reading in read if reading.disruption != reading.generation], [])

    def test_stop_closes_all_descriptors(self) -> None:
        self.machine()
        before = len(os.listdir("/proc/self/fd"))
        adapter = self.begin()
        adapter.stop()
        adapter.stop()
        self.assertEqual(len(os.listdir("/proc/self/fd")), before)


class OptionsTests(PauseCase):
    """Option parsing, and sources that are unavailable."""

    def test_default_options_create_adapter(self) -> None:
        adapter = BUILT_IN["pause"].make({}, adapter_context(Clock()))
        self.assertEqual(
            adapter._settings,
            pause.PauseSettings(0.1, 1.0, 0.5, 10, "/proc/stat", True, False, "/dev/vmclock0", False, ()),
        )
        self.assertEqual(adapter.kinds, ())
        self.assertIsNone(adapter.stop())

    def test_invalid_options_are_rejected(self) -> None:
        for options, text in (
            ({"interval": "1ms"}, "interval: expected at least 0.01s"),
            ({"read_interval": 5}, "read_interval: expected a duration"),
            ({"shortest": "soon"}, "shortest: "),
            ({"steal_percent": 0}, "steal_percent: expected a whole number from 1 to 100"),
            ({"proc_stat": ""}, "proc_stat: expected a string that is not empty"),
            ({"uevents": "no"}, "uevents: expected true or false"),
            ({"vmclock": False}, "vmclock: expected a string"),
            ({"generation_files": "/x"}, "generation_files: expected a list of strings"),
            ({"vmgenid": True}, "vmgenid: unknown option; expected one of: interval, "),
        ):
            with self.assertRaises(ValueError) as caught:
                pause.make(options, adapter_context(Clock()))
            self.assertIn(text, str(caught.exception))

    def test_system_without_boottime_is_rejected(self) -> None:
        self.patch(pause, "time", object())
        with self.assertRaisesRegex(ValueError, r"^this adapter requires Linux \(CLOCK_BOOTTIME\)$"):
            pause.make({}, adapter_context(Clock()))

    def test_unavailable_uevents_are_reported_if_configured(self) -> None:
        self.patch(uevents, "NETLINK_KOBJECT_UEVENT", 31)
        self.begin(uevents=True)
        ((problem,),) = self.sink.of("lost")
        self.assertIn("cannot listen for uevents (Protocol not supported); set 'uevents: false'", problem)

    def test_unavailable_sources_are_skipped_silently_if_not_configured(self) -> None:
        self.patch(uevents, "NETLINK_KOBJECT_UEVENT", 31)
        self.patch(pause, "VMCLOCK", str(self.folder / "vmclock0"))
        (self.folder / "vmclock0").write_text("of a later version")
        adapter = pause.make({}, adapter_context(self.clock, self.data_dir))
        self.addCleanup(adapter.stop)
        adapter.start(self.sink)
        self.advance(5)
        self.assertEqual({*self.sink.calls}, {("connected", "the system clocks")})


class Child(ProcessProtocol):
    """A child process that runs the adapter, with the JSON lines that it has printed."""

    def __init__(self) -> None:
        self.lines: list[list[Any]] = []
        self.errors = b""
        self.ended: Deferred[None] = Deferred()
        self._rest = b""
        self._waiting: list[tuple[str, Deferred[list[Any]]]] = []

    def next_line(self, name: str) -> Deferred[list[Any]]:
        """Return a Deferred that fires with the next line whose first item is ``name``."""
        waiting: Deferred[list[Any]] = Deferred()
        self._waiting.append((name, waiting))
        return waiting

    def outReceived(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in map(json.loads, lines):
            self.lines.append(line)
            ready = [waiting for name, waiting in self._waiting if name == line[0]]
            self._waiting = [pair for pair in self._waiting if pair[0] != line[0]]
            for waiting in ready:
                waiting.callback(line)

    def errReceived(self, data: bytes) -> None:
        """Keep stderr for failure messages."""
        self.errors += data

    def processEnded(self, reason: Any) -> None:
        """Fail all Deferreds that are still waiting for a line."""
        waiting, self._waiting = self._waiting, []
        for name, each in waiting:
            each.errback(
                AssertionError(f"the child exited before printing {name}: {self.lines} {self.errors.decode()}")
            )
        self.ended.callback(None)


class ProcessCase(unittest.TestCase):
    """A base class for tests that run the adapter in a child process."""

    timeout = 120

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.machine = Hypervisor(self.folder / "vmclock0")
        self.addCleanup(self.machine.close)

    def run_child(self, *before: str, **options: object) -> Child:
        """Start the child. When the test ends, its stdin is closed, which makes it exit."""
        child = Child()
        words = {"interval": "20ms", "read_interval": "100ms", "shortest": SHORTEST, **options}
        command = (*before, sys.executable, "-m", "tests.adapters.pause_child", str(self.folder), json.dumps(words))
        process = reactor.spawnProcess(child, command[0], command, env=dict(os.environ), path=str(ROOT))

        def end() -> Deferred[None]:
            process.loseConnection()
            return child.ended

        self.addCleanup(end)
        self.child, self.process = child, process
        return child


@extended
class SignalTests(ProcessCase):
    """Pausing the adapter's process with SIGSTOP."""

    async def stop_for_a_while(self) -> None:
        """Send SIGSTOP and wait. The caller sends SIGCONT."""
        await self.child.next_line("connected")  # the second poll, by which the startup is over
        self.stopped_s = time.monotonic()
        self.process.signalProcess(signal.SIGSTOP)
        waiting: Deferred[None] = Deferred()
        reactor.callLater(STOPPED_S, waiting.callback, None)
        await waiting

    def assert_reports_stop(self, text: str, pattern: str) -> None:
        """Assert that ``text`` matches ``pattern``, whose first group is the time for which the child was stopped."""
        self.assertRegex(text, pattern)
        reported_s = float(re.findall(pattern, text)[0])
        self.assertTrue(STOPPED_S - 0.1 <= reported_s <= time.monotonic() - self.stopped_s + 0.1, text)

    async def test_sigstop_is_logged_but_not_reported(self) -> None:
        child = self.run_child(uevents=False)
        await child.next_line("connected")
        await self.stop_for_a_while()
        logged = child.next_line("log")
        self.process.signalProcess(signal.SIGCONT)
        _, text = await logged
        self.assert_reports_stop(text, r"^this node was paused for about (\d+\.\d) s: a timer fired \d+\.\d s late")
        self.assertNotIn("paused", [line[0] for line in child.lines])

    async def test_sigstop_with_changed_disruption_marker_is_reported_as_pause(self) -> None:
        child = self.run_child(uevents=False, vmclock=str(self.machine.path))
        await child.next_line("connected")
        await self.stop_for_a_while()
        self.machine.update(disruption=1)
        paused = child.next_line("paused")
        self.process.signalProcess(signal.SIGCONT)
        _, pause_s, evidence = await paused
        self.assertGreater(pause_s, STOPPED_S - 0.1)
        self.assert_reports_stop(evidence, r"^the disruption marker of .* changed: .*; a timer fired (\d+\.\d) s late")
        self.assertNotIn("log", [line[0] for line in child.lines])

    async def test_sigstop_with_new_generation_is_reported_once_as_restore(self) -> None:
        child = self.run_child(uevents=False, vmclock=str(self.machine.path))
        await child.next_line("connected")
        await self.stop_for_a_while()
        self.machine.update(disruption=1, generation=1)
        loaded = child.next_line("loaded")
        self.process.signalProcess(signal.SIGCONT)
        _, pause_s, evidence = await loaded
        self.assertGreater(pause_s, STOPPED_S - 0.1)
        counter = re.escape(f"; the generation counter of {self.machine.path} changed from 0 to 1")
        self.assert_reports_stop(evidence, counter + r"; a timer fired (\d+\.\d) s late")
        await child.next_line("connected")
        self.assertEqual([line[0] for line in child.lines if line[0] != "connected"], ["loaded"])
        child = self.run_child(uevents=False, vmclock=str(self.machine.path))
        await child.next_line("connected")
        self.assertEqual(len(child.lines), 1)


@extended
class UeventTests(ProcessCase):
    """Uevents from the kernel, in a private network namespace."""

    GENERATION = (
        "change@/devices/platform/VMGENCTR:00|ACTION=change|DEVPATH=/devices/platform/VMGENCTR:00|"
        "SUBSYSTEM=platform|NEW_VMGENID=1"
    )
    OTHER = "change@/devices/virtual/net/lo|ACTION=change|DEVPATH=/devices/virtual/net/lo|XNEW_VMGENID=1|NEW_VMGENID=10"

    def setUp(self) -> None:
        super().setUp()
        why = failure(isolated("true"))
        if why:
            raise unittest.SkipTest(why)

    def send(self, line: str) -> None:
        """Send a command to the child."""
        self.process.write(f"{line}\n".encode())

    async def test_only_kernel_vmgenid_uevents_are_reported(self) -> None:
        child = self.run_child(*isolated())
        await child.next_line("connected")
        self.assertEqual(child.lines, [["connected", "the system clocks, uevents"]])
        for line in (f"program {self.GENERATION}", f"kernel {self.OTHER}"):
            self.send(line)
            await child.next_line("connected")
            await child.next_line("connected")
        self.assertEqual({line[0] for line in child.lines}, {"connected"})
        for _ in range(2):
            loaded = child.next_line("loaded")
            self.send(f"kernel {self.GENERATION}")
            self.assertEqual(await loaded, ["loaded", 0.0, "the kernel reported a new VM generation ID"])

    async def test_buffer_overflow_is_reported_and_listening_continues(self) -> None:
        child = self.run_child(*isolated())
        await child.next_line("connected")
        lost = child.next_line("lost")
        self.send(f"flood 20000 {self.OTHER}")
        _, problem = await lost
        self.assertIn("the uevent buffer overflowed; a change of the VM generation ID may have been missed", problem)
        await child.next_line("connected")
        loaded = child.next_line("loaded")
        self.send(f"kernel {self.GENERATION}")
        await loaded
