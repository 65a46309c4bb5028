"""Tests of the ``cgroup`` adapter against the kernel's freezer."""

import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.error import ConnectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN, cgroup


def hierarchy() -> Path | None:
    """Return the mount point of cgroup v2, or None if it is not mounted."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, where, kind, *_ = line.split()
        if kind == "cgroup2":
            return Path(where)
    return None


class Group:
    """A temporary cgroup that contains one process."""

    def __init__(self, parent: Path) -> None:
        self.path = Path(tempfile.mkdtemp(prefix="txvbcast-test-", dir=parent))
        self.process = subprocess.Popen(("sleep", "600"))
        (self.path / "cgroup.procs").write_text(str(self.process.pid))

    def freeze(self, frozen: bool = True) -> None:
        """Freeze or thaw the cgroup."""
        (self.path / "cgroup.freeze").write_text(str(int(frozen)))

    async def remove(self) -> None:
        """Kill the process, wait until the cgroup is empty, and remove the cgroup and its children."""
        if not self.path.exists():
            return
        self.freeze(False)
        self.process.kill()
        self.process.wait()
        until_s = reactor.seconds() + WAIT_S
        while "populated 1" in (self.path / "cgroup.events").read_text() and reactor.seconds() < until_s:
            await deferLater(reactor, 0.01)
        for inner in self.path.iterdir():
            if inner.is_dir():
                inner.rmdir()
        self.path.rmdir()


@extended
class FreezerTests(unittest.TestCase):
    """Freezing and thawing a real cgroup."""

    timeout = 2 * WAIT_S

    def setUp(self) -> None:
        mount, why = hierarchy(), ""
        if mount is None:
            why = "cgroup v2 is not mounted"
        else:
            try:
                self.group = Group(mount)
            except OSError as error:
                why = f"cannot create a cgroup in {mount}: {error}"
        if why:
            raise unittest.SkipTest(why)
        self.addCleanup(self.group.remove)
        self.sink = RecordingSink()

    def begin(self, **options: object) -> cgroup.CgroupAdapter:
        """Start an adapter, which is stopped when the test ends."""
        adapter = cgroup.make({"path": str(self.group.path), **options}, adapter_context(reactor))
        self.addCleanup(adapter.stop)
        adapter.start(self.sink)
        return adapter

    async def test_freeze_and_thaw_are_reported_without_polling(self) -> None:
        self.begin(interval="1h")
        path = str(self.group.path)
        self.assertEqual(self.sink.calls, [("connected", f"{path}/cgroup.events")])
        for round_ in range(1, 4):
            self.group.freeze()
            await self.sink.until_called("begin", round_)
            self.assertEqual(self.sink.in_progress(), (path,))
            self.group.freeze(False)
            await self.sink.until_called("end", round_)
        self.assertEqual(self.sink.of("begin"), [("freeze", {}, path, False, {})] * 3)
        self.assertEqual(self.sink.of("end"), [(path, "done")] * 3)
        self.assertEqual(self.sink.names(), ["connected", *["begin", "end"] * 3])

    async def test_freezing_parent_cgroup_is_reported(self) -> None:
        child = self.group.path / "inner"
        child.mkdir()
        (child / "cgroup.procs").write_text(str(self.group.process.pid))
        self.begin(path=str(child), interval="1h")
        self.group.freeze()
        await self.sink.until_called("begin")
        self.group.freeze(False)
        await self.sink.until_called("end")

    async def test_freeze_from_before_start_is_reported_once(self) -> None:
        self.group.freeze()
        self.begin(interval="100ms")
        await self.sink.until_called("connected", 3)
        (self.group.path / "more").mkdir()
        (self.group.path / "more").rmdir()
        await self.sink.until_called("connected", 6)
        self.assertEqual(len(self.sink.of("begin")), 1)

    async def test_freeze_is_reported_for_configured_member(self) -> None:
        self.begin(member="node3", interval="1h")
        self.group.freeze()
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.of("begin")[0][-1], {"member": 3})

    async def test_removal_while_frozen_fails_change_and_recreated_cgroup_is_found(self) -> None:
        empty = Path(tempfile.mkdtemp(prefix="txvbcast-test-", dir=self.group.path.parent))
        self.addCleanup(lambda: empty.exists() and empty.rmdir())
        adapter = self.begin(path=str(empty), interval="1h")
        (empty / "cgroup.freeze").write_text("1")
        await self.sink.until_called("begin")
        empty.rmdir()
        await self.sink.until_called("lost")
        self.assertEqual(self.sink.of("end"), [(str(empty), "failed")])
        self.assertIn("the cgroup does not exist", self.sink.of("lost")[0][0])
        empty.mkdir()
        await adapter._poll()
        self.assertEqual(self.sink.names()[-1], "connected")
        (empty / "cgroup.freeze").write_text("1")
        await self.sink.until_called("begin", 2)
        self.assertEqual(len(self.sink.of("end")), 1)

    async def test_guest_cgroup_is_found_after_each_restart(self) -> None:
        """libvirt gives the cgroup a new number each time the guest starts."""
        adapter = self.begin(path=str(self.group.path), guest="web-1", interval="1h")
        self.assertIn("has no cgroup for guest 'web-1';", self.sink.of("lost")[0][0])
        (self.group.path / r"machine-qemu\x2d2\x2dmy\x2dweb\x2d1.scope").mkdir()  # belongs to a guest called my-web-1
        for number in (3, 12):
            scope = self.group.path / rf"machine-qemu\x2d{number}\x2dweb\x2d1.scope"
            scope.mkdir()
            await adapter._poll()
            self.assertEqual(self.sink.of("connected")[-1], (f"{scope}/cgroup.events",))
            (scope / "cgroup.freeze").write_text("1")
            await self.sink.until(lambda: self.sink.in_progress() == ("web-1",))
            (scope / "cgroup.freeze").write_text("0")
            await self.sink.until(lambda: self.sink.in_progress() == ())
            lost = len(self.sink.of("lost"))
            scope.rmdir()
            await self.sink.until_called("lost", lost + 1)
        self.assertEqual(self.sink.of("end"), [("web-1", "done")] * 2)

    async def test_pattern_must_match_exactly_one_cgroup(self) -> None:
        pattern = f"{self.group.path}/qemu-*-web[1].libvirt-qemu"
        adapter = self.begin(path=pattern, interval="1h")
        self.assertIn(f"no cgroup matches {pattern};", self.sink.of("lost")[0][0])
        first, second = (self.group.path / f"qemu-{number}-web[1].libvirt-qemu" for number in (3, 12))
        first.mkdir()
        await adapter._poll()
        self.assertEqual(self.sink.of("connected")[-1], (f"{first}/cgroup.events",))
        second.mkdir()
        (first / "cgroup.freeze").write_text("1")
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.in_progress(), (pattern,))
        adapter._close()
        with self.assertRaisesRegex(
            cgroup.PlatformUnreachable, "more than one cgroup matches .*/qemu-12-.*, .*/qemu-3-"
        ):
            await adapter._poll()
        self.assertEqual(self.sink.in_progress(), (pattern,))
        first.rmdir()
        await adapter._poll()
        self.assertEqual(self.sink.of("end"), [(pattern, "done")])

    async def test_missing_cgroup_is_reported_and_retried(self) -> None:
        later = self.group.path / "later"
        self.begin(path=str(later), interval="100ms")
        self.assertIn(f"{later}/cgroup.events cannot be opened: the cgroup does not exist", self.sink.of("lost")[0][0])
        await self.sink.until_called("lost", 2)
        later.mkdir()
        await self.sink.until_called("connected")
        self.assertEqual(set(self.sink.of("lost")), {self.sink.of("lost")[0]})

    async def test_unreadable_file_does_not_end_freeze(self) -> None:
        adapter = self.begin(interval="1h")
        self.group.freeze()
        await self.sink.until_called("begin")
        adapter._close()
        path, adapter._path = adapter._path, f"{'x' * 300}"
        with self.assertRaises(cgroup.PlatformUnreachable):
            await adapter._poll()
        self.assertEqual(self.sink.of("end"), [])
        adapter._path = path
        self.group.freeze(False)
        await adapter._poll()
        self.assertEqual(self.sink.of("end"), [(path, "done")])

    async def test_stop_closes_descriptors_and_is_idempotent(self) -> None:
        before = len(os.listdir("/proc/self/fd"))
        adapter = self.begin(interval="1h")
        events = adapter._events
        assert events is not None
        self.assertEqual(len(os.listdir("/proc/self/fd")), before + 2)
        adapter.stop()
        adapter.stop()
        events.connectionLost(Failure(ConnectionDone()))
        self.assertEqual(events.fileno(), -1)
        self.assertEqual(events.logPrefix(), "cgroup")
        self.assertEqual(len(os.listdir("/proc/self/fd")), before)
        self.group.freeze()
        await deferLater(reactor, 0.05)
        self.assertEqual(self.sink.names(), ["connected"])

    def test_cgroup_that_contains_this_node_is_rejected(self) -> None:
        own = cgroup.own_cgroup(str(self.group.path))
        assert own is not None
        for path in (own, self.group.path.parent):
            with self.assertRaisesRegex(ValueError, "^path: this node runs in "):
                cgroup.make({"path": str(path)}, adapter_context(reactor))


class InvalidInputTests(unittest.TestCase):
    """Directories that are not cgroups, and invalid options."""

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()
        self.sink = RecordingSink()

    def problem(self) -> str:
        """Start an adapter and return the problem that it reports."""
        adapter = cgroup.make({"path": str(self.folder)}, adapter_context(reactor))
        adapter.start(self.sink)
        adapter.stop()
        self.assertEqual(self.sink.names(), ["lost"])
        return str(self.sink.of("lost")[0][0])

    def test_regular_file_is_reported(self) -> None:
        (self.folder / "cgroup.events").write_text("populated 1\nfrozen 1\n")
        self.assertEqual(self.problem(), f"{self.folder}/cgroup.events is not a cgroup file")

    def test_cgroup_v1_is_reported(self) -> None:
        (self.folder / "freezer.state").write_text("THAWED\n")
        self.assertIn("is a cgroup v1 directory, which does not report freezes", self.problem())

    def test_read_error_is_reported(self) -> None:
        """A FIFO supports epoll as a cgroup file does, but cannot be read at offset 0."""
        os.mkfifo(self.folder / "cgroup.events")
        self.assertIn("cgroup.events cannot be read: Illegal seek", self.problem())

    def test_missing_or_invalid_frozen_line_is_reported(self) -> None:
        """Linux before 5.2 has no such line."""
        adapter: Any = cgroup.make({"path": str(self.folder)}, adapter_context(reactor))
        for content in (b"", b"populated 1\n", b"frozen", b"frozen 2\n", b"frozen -1\n", b"\x00\xff" * 2000):
            (self.folder / "content").write_bytes(content)
            events = object.__new__(cgroup._Events)
            events.path, events._file = adapter._path, os.open(self.folder / "content", os.O_RDONLY)
            try:
                with self.assertRaisesRegex(cgroup.PlatformUnreachable, "has no valid 'frozen' line"):
                    events.frozen()
            finally:
                os.close(events._file)

    def test_guest_names_are_escaped_as_by_libvirt_and_systemd(self) -> None:
        for guest, group in (
            ("demo", r"machine-lxc\x2d12345\x2ddemo.scope"),
            ("vm1", r"machine-qemu\x2d1\x2dvm1.scope"),
            ("web_1.example--org.", r"machine-qemu\x2d7\x2dweb1.example\x2dorg.scope"),
            ("-Büro 2", r"machine-qemu\x2d7\x2dBro2.scope"),
            ("x" * 100, rf"machine-qemu\x2d10\x2d{'x' * 56}.scope"),
            ("x" * 55 + "-y", rf"machine-qemu\x2d10\x2d{'x' * 55}.scope"),
        ):
            (self.folder / group).mkdir()
            self.assertEqual(cgroup.guest_group(str(self.folder), guest), f"{self.folder}/{group}")
        for name in ("machine-vm2.scope", "machine-qemu-1-vm2.scope", r"machine-qemu\x2dvm2.scope", "vm2"):
            (self.folder / name).mkdir()
        with self.assertRaisesRegex(cgroup.CgroupGone, "has no cgroup for guest 'vm2';"):
            cgroup.guest_group(str(self.folder), "vm2")
        (self.folder / r"machine-qemu\x2d2\x2dvm1.scope").mkdir()
        with self.assertRaisesRegex(cgroup.PlatformUnreachable, "more than one cgroup matches guest 'vm1': .*machine-"):
            cgroup.guest_group(str(self.folder), "vm1")
        with self.assertRaisesRegex(cgroup.CgroupGone, "cannot be read: the cgroup does not exist"):
            cgroup.guest_group(str(self.folder / "none"), "vm1")

    def test_invalid_options_are_rejected(self) -> None:
        for options, text in (
            ({}, "path: a value is required"),
            ({"path": 5}, "path: expected a string"),
            (
                {"path": "guest"},
                "path: expected an absolute path, such as /sys/fs/cgroup/machine.slice/guest, got guest",
            ),
            ({"path": "/x", "member": "node9"}, "member: unknown member 'node9'; expected one of: node1, node2, node3"),
            ({"path": "/x", "interval": "10ms"}, "interval: expected at least 0.1s"),
            (
                {"path": "/x", "freezer": "1"},
                "freezer: unknown option; expected one of: guest, path, member, interval",
            ),
        ):
            with self.assertRaises(ValueError) as caught:
                cgroup.make(options, adapter_context(reactor))
            self.assertIn(text, str(caught.exception))

    def test_own_cgroup_is_none_without_cgroup_support(self) -> None:
        self.patch(cgroup, "Path", lambda path: Path(str(path).replace("/proc/self/cgroup", "/nowhere")))
        self.assertIsNone(cgroup.own_cgroup(str(self.folder)))

    def test_built_in_factory_creates_adapter(self) -> None:
        adapter = BUILT_IN["cgroup"].make({"path": "/x"}, adapter_context(reactor))
        self.assertEqual(adapter.kinds, ("freeze",))
        self.assertIsNone(adapter.stop())
