"""Tests of the ``qmp`` adapter against a fake QMP server, both well-behaved and faulty."""

import json
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater
from twisted.protocols.basic import LineOnlyReceiver
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters.recording_sink import RecordingSink, adapter_context
from txvbcast.adapters import BUILT_IN, polling
from txvbcast.adapters.qmp import adapter as qmp
from txvbcast.adapters.qmp.machine import Balloon, Job, Machine, MemorySize, Migration, PollResult, RunState
from txvbcast.adapters.qmp.protocol import LINE_BYTES_MAX, QmpEvent
from txvbcast.interfaces import Clearance, IChangeAdapter

reactor: Any = _reactor

GREETING = {"QMP": {"version": {"qemu": {"major": 7, "minor": 2, "micro": 0}}, "capabilities": ["oob"]}}

#: The responses of an idle, running VM with 256 MiB of memory.
QUIET: dict[str, Any] = {
    "qmp_capabilities": {},
    "migrate-set-capabilities": {},
    "query-status": {"running": True, "singlestep": False, "status": "running"},
    "query-migrate": {},
    "query-jobs": [],
    "query-memory-size-summary": {"base-memory": 256 << 20, "plugged-memory": 0},
    "query-balloon": {"actual": 256 << 20},
}

COPYING: dict[str, Any] = {
    "status": "active",
    "expected-downtime": 300,
    "ram": {
        "total": 1 << 30, "remaining": 1 << 29, "page-size": 4096, "pages-per-second": 25000, "mbps": 800.5,
        "dirty-pages-rate": 0, "dirty-sync-count": 1, "transferred": 1 << 29,
    },
}  # fmt: skip


class ErrorResponse(Exception):
    """A scripted error response to a command."""


class Monitor(LineOnlyReceiver):
    """The server side of one QMP connection."""

    delimiter = b"\n"
    MAX_LENGTH = 1 << 20

    def __init__(self, qemu: Qemu) -> None:
        self._qemu = qemu

    def connectionMade(self) -> None:
        """Send the configured greeting."""
        self._qemu.monitors.append(self)
        self.send_bytes(self._qemu.greeting)

    def send_bytes(self, content: bytes) -> None:
        """Send raw bytes."""
        self.transport.write(content)

    def send(self, document: object) -> None:
        """Send a JSON line."""
        self.send_bytes(json.dumps(document).encode() + b"\r\n")

    def event(self, name: str, at_us: int = 0, **data: object) -> None:
        """Send an event."""
        timestamp = {"seconds": at_us // 1_000_000, "microseconds": at_us % 1_000_000}
        self.send({"event": name, "data": data, "timestamp": timestamp})

    def lineReceived(self, line: bytes) -> None:
        """Send the scripted response to a command, if there is one."""
        asked = json.loads(line)
        self._qemu.asked.append(asked["execute"])
        self._qemu.before_answer(self, asked["execute"])
        answer = self._qemu.answers.get(asked["execute"], ErrorResponse("The command is not known"))
        if isinstance(answer, ErrorResponse):
            self.send({"id": asked["id"], "error": {"class": "GenericError", "desc": str(answer)}})
        elif answer is not None:
            self.send({"id": asked["id"], "return": answer})


class Qemu(Factory):
    """A fake QEMU with scripted responses. A command whose response is None is never answered."""

    noisy = False

    def __init__(self) -> None:
        self.greeting = json.dumps(GREETING).encode() + b"\r\n"
        self.answers = dict(QUIET)
        self.asked: list[str] = []
        self.monitors: list[Monitor] = []
        self.before_answer: Callable[[Monitor, str], None] = lambda _monitor, _command: None

    def buildProtocol(self, addr: object) -> Monitor:
        return Monitor(self)


class SequenceSink(RecordingSink):
    """A recording sink that also records sequence numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.sequences: list[int | None] = []

    def begin(self, *arguments: Any, sequence: int | None = None, **more: Any) -> Deferred[Clearance]:
        self.sequences.append(sequence)
        return super().begin(*arguments, **more)

    def end(self, source_id: str, outcome: str, sequence: int | None = None) -> None:
        self.sequences.append(sequence)
        super().end(source_id, outcome)


class QmpCase(unittest.TestCase):
    """A base class that provides a fake QEMU on a UNIX socket."""

    timeout = 20

    def setUp(self) -> None:
        """Start the fake QEMU, and shorten the adapter's retry delays."""
        # A socket path is limited to 107 bytes, and trial's temporary directories are deeply nested.
        folder = tempfile.mkdtemp(prefix="qmp-")
        self.addCleanup(shutil.rmtree, folder)
        self.path = Path(folder) / "qmp"
        self.address = f"unix:{self.path}"
        self.qemu = Qemu()
        self.sink = SequenceSink()
        self.failures: list[int] = []
        self.patch(polling, "back_off_s", self.back_off_s)
        self.patch(qmp, "_RECONNECT_S", 0.01)
        self.listen()

    def back_off_s(self, failures: int) -> float:
        """Record the failure count, and return a short delay."""
        self.failures.append(failures)
        return 0.01

    def listen(self) -> None:
        """Listen on the QMP socket."""
        self.port = reactor.listenUNIX(str(self.path), self.qemu)
        self.addCleanup(lambda: self.port.stopListening())

    def adapter(self, **options: Any) -> qmp.QmpAdapter:
        """Start an adapter with ``options``, which is stopped when the test ends."""
        adapter = qmp.make({"socket": self.address, "timeout": "10s", **options}, adapter_context(reactor))
        assert isinstance(adapter, qmp.QmpAdapter)
        self.addCleanup(lambda: maybeDeferred(adapter.stop))
        adapter.start(self.sink)
        return adapter

    async def start_and_poll(self, **options: Any) -> Monitor:
        """Start an adapter, wait for its first poll, and return the server side of its connection."""
        adapter = self.adapter(**options)
        await self.until(lambda: adapter.has_polled)
        return self.qemu.monitors[-1]

    async def until(self, condition: Callable[[], bool]) -> None:
        """Poll until ``condition`` is true. Trial's timeout limits the wait."""
        while not condition():
            await deferLater(reactor, 0.002)

    async def problem(self, **options: Any) -> str:
        """Start an adapter, check that it reports the same problem three times, and return that problem."""
        self.adapter(**options)
        await self.sink.until_called("lost", 3)
        problems = {problem for (problem,) in self.sink.of("lost")}
        self.assertEqual(len(problems), 1, problems)
        where, _, problem = problems.pop().partition(f"{self.address}: ")
        self.assertEqual(where, "")
        return problem


class FaultTests(QmpCase):
    """A faulty QMP server, which the adapter reports consistently while it retries with backoff."""

    async def test_missing_socket_is_reported_with_hint(self) -> None:
        await self.port.stopListening()
        problem = await self.problem()
        self.assertIn("cannot connect (", problem)
        self.assertIn(f"was QEMU started with -qmp {self.address},server=on,wait=off?", problem)
        self.assertEqual(self.failures[:3], [0, 1, 2])

    async def test_missing_greeting_times_out(self) -> None:
        self.qemu.greeting = b""
        self.assertEqual(await self.problem(timeout="250ms"), "no greeting within 250ms")
        self.assertEqual(self.failures[:3], [0, 1, 2])
        self.assertEqual(self.qemu.asked, [])

    async def test_incomplete_greeting_times_out(self) -> None:
        self.qemu.greeting = json.dumps(GREETING).encode()[:20]
        self.assertEqual(await self.problem(timeout="250ms"), "no greeting within 250ms")

    async def test_truncated_json_line_is_reported(self) -> None:
        self.qemu.greeting = json.dumps(GREETING).encode()[:20] + b"\n"
        shown = """b'{"QMP": {"version": '"""
        self.assertEqual(await self.problem(), f"received an invalid QMP message: {shown}")

    async def test_other_protocol_is_reported(self) -> None:
        self.qemu.greeting = b"220 mail.example.org ESMTP ready, and here is much more that nobody wants to read\r\n"
        self.assertIn("b'220 mail.example.org ESMTP ready", await self.problem())

    async def test_event_in_place_of_greeting_is_reported(self) -> None:
        self.qemu.greeting = b'{"event": "STOP"}\n'
        self.assertEqual(await self.problem(), "the first message is not a QMP greeting")

    async def test_oversized_line_is_reported(self) -> None:
        self.qemu.greeting = b'{"QMP": "' + b"x" * (16 << 20)
        self.assertEqual(await self.problem(), f"received a line of more than {LINE_BYTES_MAX} bytes")

    async def test_deeply_nested_json_is_reported(self) -> None:
        self.qemu.greeting = b'{"QMP": ' + b"[" * 200_000 + b"\n"
        self.assertIn("received an invalid QMP message", await self.problem())

    async def test_immediately_closed_connection_is_reported(self) -> None:
        self.qemu.before_answer = lambda monitor, _: monitor.transport.loseConnection()
        self.assertEqual(await self.problem(), "QEMU closed the connection")
        self.assertEqual(self.failures[:3], [0, 1, 2])

    async def test_unanswered_command_times_out(self) -> None:
        for command in ("qmp_capabilities", "migrate-set-capabilities", "query-status", "query-jobs"):
            self.sink = SequenceSink()
            self.qemu.answers = {**QUIET, command: None}
            self.adapter(timeout="250ms")
            expected = (f"{self.address}: no response to {command} within 250ms",)
            # On a busy machine, an earlier command can time out too.
            await self.until(lambda expected=expected: self.sink.of("lost").count(expected) >= 3)

    async def test_invalid_response_is_reported(self) -> None:
        for command, answer in (
            ("query-status", {}),
            ("query-status", 5),
            ("query-migrate", {"status": "active", "ram": {"total": "much"}}),
            ("query-jobs", [[]]),
            ("query-memory-size-summary", {"base-memory": -1.5}),
        ):
            self.sink = SequenceSink()
            self.qemu.answers = {**QUIET, command: answer}
            self.assertIn(f"invalid response to {command}: ", await self.problem())

    async def test_rejected_required_command_is_reported(self) -> None:
        for command in ("qmp_capabilities", "query-status", "query-migrate"):
            self.sink = SequenceSink()
            self.qemu.answers = {**QUIET, command: ErrorResponse("not today")}
            self.assertEqual(await self.problem(), f"{command}: not today")

    async def test_error_without_id_is_reported(self) -> None:
        error = {"error": {"class": "GenericError", "desc": "JSON parse error, stray '}'"}}
        self.qemu.before_answer = lambda monitor, _: monitor.send(error)
        self.assertEqual(await self.problem(), "JSON parse error, stray '}'")

    async def test_response_without_result_or_error_is_reported(self) -> None:
        self.qemu.answers = {}
        self.qemu.before_answer = lambda monitor, _: monitor.send({"id": 1})
        self.assertIn("invalid response to qmp_capabilities", await self.problem())

    async def test_invalid_event_causes_reconnect(self) -> None:
        for name, data in (
            ("MIGRATION", {}),
            ("MIGRATION", {"status": 7}),
            ("JOB_STATUS_CHANGE", {"id": "job0"}),
            ("BALLOON_CHANGE", {"actual": "all"}),
            ("ACPI_DEVICE_OST", {"info": {"slot": 1}}),
            ("DEVICE_DELETED", {"device": 1}),
            ("MEMORY_DEVICE_SIZE_CHANGE", {}),
        ):
            self.sink = SequenceSink()
            monitor = await self.start_and_poll(hotplug=True)
            monitor.event(name, **data)
            await self.sink.until_called("connected", 2)
            self.assertEqual(self.sink.names(), ["connected", "lost", "connected"])
            self.assertIn("received an invalid QMP message", self.sink.of("lost")[0][0])


class TrackingTests(QmpCase):
    """Tracking the VM of a well-behaved QEMU."""

    def send_migration_events(self, monitor: Monitor, *statuses: str) -> None:
        """Send several migration events back to back."""
        for number, status in enumerate(statuses):
            monitor.event("MIGRATION", 1_700_000_000_000_000 + number, status=status)

    async def test_migration_is_begun_updated_and_ended(self) -> None:
        monitor = await self.start_and_poll(poll_migrating="10ms")
        self.qemu.answers["query-migrate"] = COPYING
        self.send_migration_events(monitor, "setup", "active")
        facts: dict[str, object] = {"memory_bytes": 1 << 30, "remaining_bytes": 1 << 29}
        facts["bandwidth_bytes_per_s"] = 102_400_000
        await self.sink.until_called("update")
        again = {**COPYING["ram"], "dirty-pages-rate": 500, "dirty-sync-count": 2}
        self.qemu.answers["query-migrate"] = {**COPYING, "expected-downtime": 45, "ram": again}
        await self.sink.until_called("update", 2)
        self.qemu.answers["query-migrate"] = {"status": "completed"}
        self.send_migration_events(monitor, "completed")
        await self.sink.until_called("end")
        self.assertEqual(
            self.sink.calls,
            [
                ("connected", self.address),
                ("begin", "migrate_out", {"memory_bytes": 256 << 20}, "migrate_out", False, {}),
                ("update", "migrate_out", facts),
                ("update", "migrate_out", {**facts, "dirty_bytes_per_s": 2_048_000, "downtime_s": 0.045}),
                ("end", "migrate_out", "done"),
            ],
        )

    async def test_event_is_reported_before_any_further_query(self) -> None:
        monitor = await self.start_and_poll()
        asked = len(self.qemu.asked)
        self.send_migration_events(monitor, "setup")
        await self.sink.until_called("begin")
        self.assertEqual(len(self.qemu.asked), asked)

    async def test_back_to_back_migration_events_are_all_reported(self) -> None:
        monitor = await self.start_and_poll(member="node2")
        self.send_migration_events(monitor, "setup", "active", "completed", "setup", "failed")
        await self.sink.until_called("end", 2)
        self.assertEqual(self.sink.names("update", "connected"), ["begin", "end", "begin", "end"])
        self.assertEqual(self.sink.of("end"), [("migrate_out", "done"), ("migrate_out", "failed")])
        self.assertEqual([extra for *_, extra in self.sink.of("begin")], [{"member": 2}, {"member": 2}])

    async def test_sequence_increases_although_timestamps_repeat_or_go_back(self) -> None:
        monitor = await self.start_and_poll()
        at_us = 1_700_000_000_000_000
        for name, step_us in (("STOP", 0), ("RESUME", 0), ("STOP", -3_600_000_000), ("RESUME", 5)):
            monitor.event(name, at_us + step_us)
        monitor.send({"event": "STOP", "timestamp": {"seconds": -1, "microseconds": -1}})
        monitor.send({"event": "RESUME"})
        await self.sink.until_called("end", 3)
        self.assertEqual(self.sink.sequences, [at_us, at_us + 1, at_us + 2, at_us + 5, at_us + 6, at_us + 7])

    async def test_unknown_events_and_fields_are_ignored(self) -> None:
        monitor = await self.start_and_poll()
        monitor.event("NOBODY_KNOWS", data=[1])
        monitor.send_bytes(b'{"event": "RTC_CHANGE", "data": {"offset": 1}, "timestamp": {}, "new": [{}]}\n\r\n')
        monitor.event("BALLOON_CHANGE", actual="not looked at")
        monitor.event("STOP")
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.names(), ["connected", "begin"])

    async def test_responses_with_unknown_id_are_dropped(self) -> None:
        """The specification requires this, and allows any JSON value as an ID."""

        def answer_others(monitor: Monitor, _: str) -> None:
            for number in (99, -1, 1.5, "1", True, None, [1], {"id": 1}):
                monitor.send({"return": {"status": "paused"}, "id": number})
            monitor.send({"error": {"class": "GenericError", "desc": "not for you"}, "id": "libvirt-7"})

        self.qemu.before_answer = answer_others
        monitor = await self.start_and_poll()
        monitor.event("STOP")
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.names(), ["connected", "begin"])

    async def test_event_split_into_single_bytes_is_parsed(self) -> None:
        monitor = await self.start_and_poll()
        for byte in b'{"event": "STOP", "data": {}, "timestamp": {"seconds": 1, "microseconds": 2}}\r\n':
            monitor.send_bytes(bytes([byte]))
            await deferLater(reactor, 0)
        await self.sink.until_called("begin")

    async def test_stale_response_does_not_restart_ended_change(self) -> None:
        monitor = await self.start_and_poll(poll_migrating="10ms")
        overtaken: list[str] = []

        def finish(other: Monitor, command: str) -> None:
            if command == "query-jobs" and not overtaken:
                overtaken.append(command)
                self.qemu.answers["query-migrate"] = {"status": "completed"}
                self.send_migration_events(other, "completed")

        self.qemu.answers["query-migrate"] = COPYING
        self.qemu.before_answer = finish
        self.send_migration_events(monitor, "setup")
        await self.sink.until_called("end")
        asked = len(self.qemu.asked)
        await self.until(lambda: len(self.qemu.asked) >= asked + 4)
        self.assertEqual(self.sink.names("connected", "update"), ["begin", "end"])

    async def test_poll_is_attempted_at_most_ten_times_while_events_keep_arriving(self) -> None:
        monitor = await self.start_and_poll(poll_idle="1h")
        names = ["STOP", "RESUME"]

        def change(other: Monitor, command: str) -> None:
            if command == "query-status":
                other.event(names[self.qemu.asked.count(command) % 2])

        self.qemu.before_answer = change
        self.qemu.asked.clear()
        monitor.event("STOP")
        await self.until(lambda: self.qemu.asked.count("query-memory-size-summary") == 10)
        await deferLater(reactor, 0.05)
        self.assertEqual(self.qemu.asked.count("query-status"), 10)

    async def test_polling_is_frequent_only_during_migration(self) -> None:
        monitor = await self.start_and_poll(poll_migrating="10ms", poll_idle="1h")
        self.assertEqual(self.qemu.asked.count("query-status"), 1)
        self.qemu.answers["query-migrate"] = COPYING
        self.send_migration_events(monitor, "setup")
        await self.until(lambda: self.qemu.asked.count("query-status") > 5)

    async def test_end_without_event_is_found_by_poll(self) -> None:
        monitor = await self.start_and_poll(poll_migrating="10ms")
        self.qemu.answers["query-migrate"] = COPYING
        self.send_migration_events(monitor, "setup")
        await self.sink.until_called("update")
        self.qemu.answers["query-migrate"] = {"status": "cancelled"}
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("migrate_out", "cancelled")])

    async def test_old_qemu_without_optional_commands_is_supported(self) -> None:
        for command in ("query-jobs", "query-memory-size-summary", "query-balloon", "migrate-set-capabilities"):
            self.qemu.answers[command] = ErrorResponse("The command has not been found")
        monitor = await self.start_and_poll(hotplug=True, poll_idle="100ms")
        monitor.event("STOP")
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.calls[-1], ("begin", "freeze", {}, "freeze", False, {}))
        self.qemu.answers["migrate-set-capabilities"] = {}
        self.qemu.asked.clear()
        await self.until(lambda: self.qemu.asked.count("query-status") > 2)
        self.assertEqual(self.qemu.asked.count("migrate-set-capabilities"), 1)

    async def test_reconnect_begins_and_ends_missed_changes(self) -> None:
        monitor = await self.start_and_poll()
        monitor.event("STOP")
        await self.sink.until_called("begin")
        self.qemu.answers["query-status"] = {"status": "inmigrate", "running": False}
        self.qemu.answers["query-migrate"] = {"status": "active"}
        monitor.transport.loseConnection()
        await self.sink.until_called("end")
        self.assertEqual(self.sink.names(), ["connected", "begin", "lost", "connected", "begin", "end"])
        self.assertEqual([kind for kind, *_ in self.sink.of("begin")], ["freeze", "migrate_in"])
        self.assertEqual(self.sink.of("lost"), [(f"{self.address}: QEMU closed the connection",)])
        self.assertEqual(self.failures, [])

    async def test_timed_out_change_begins_again_after_reconnect(self) -> None:
        self.qemu.answers["query-status"] = {"status": "paused", "running": False}
        monitor = await self.start_and_poll()
        self.assertEqual(self.sink.names(), ["connected", "begin"])
        self.sink.end("freeze", "done")
        monitor.transport.loseConnection()
        await self.sink.until_called("begin", 2)

    async def test_adapter_can_be_stopped_from_within_a_report(self) -> None:
        monitor = await self.start_and_poll()
        adapter = qmp.make({"socket": self.address}, adapter_context(reactor))
        other = RecordingSink()
        adapter.start(other)
        stopped = other.until_called("begin").addCallback(lambda _: adapter.stop())
        await self.until(lambda: len(self.qemu.monitors) == 2)
        await other.until_called("connected")
        self.qemu.monitors[1].event("STOP")
        self.qemu.answers["query-status"] = {"status": "paused"}
        await stopped
        self.assertEqual(other.names(), ["connected", "begin"])
        self.assertTrue(monitor.transport.connected)

    async def test_stop_before_connection_reports_nothing(self) -> None:
        adapter = qmp.make({"socket": self.address}, adapter_context(reactor))
        adapter.start(self.sink)
        await maybeDeferred(adapter.stop)
        self.assertEqual(self.sink.calls, [])

    async def test_tcp_socket_is_supported(self) -> None:
        port = reactor.listenTCP(0, self.qemu, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.address = f"tcp:127.0.0.1:{port.getHost().port}"
        await self.start_and_poll()
        self.assertEqual(self.sink.calls, [("connected", self.address)])

    async def test_unknown_host_is_reported(self) -> None:
        self.address = "tcp:no-such-host.invalid:4444"
        self.assertIn("cannot connect (", await self.problem())


class OptionsTests(unittest.TestCase):
    """Option parsing."""

    def assert_rejected(self, words: str, **options: object) -> None:
        """Assert that the options are rejected with a message that contains ``words``."""
        options = {"socket": "unix:/run/qmp", **options}
        self.assertIn(words, str(self.assertRaises(ValueError, qmp.make, options, adapter_context(reactor))))

    def test_hotplug_kinds_are_supported_only_if_enabled(self) -> None:
        pauses = ("migrate_out", "migrate_in", "freeze", "suspend", "snapshot")
        for hotplug, kinds in ((False, pauses), (True, (*pauses, "memory", "vcpu", "device"))):
            options = {"socket": "tcp:[::1]:4444", "hotplug": hotplug}
            adapter = BUILT_IN["qmp"].make(options, adapter_context(reactor))
            self.assertTrue(verifyObject(IChangeAdapter, adapter))
            self.assertEqual(adapter.kinds, kinds)

    def test_invalid_options_are_rejected(self) -> None:
        self.assertIn(
            "socket: a value is required", str(self.assertRaises(ValueError, qmp.make, {}, adapter_context(reactor)))
        )
        for socket in ("/run/qmp", "unix:", "vsock:2:4444", "unix"):
            self.assert_rejected("socket: expected unix:PATH or tcp:HOST:PORT", socket=socket)
        self.assert_rejected("socket: expected a path of at most 107 bytes", socket="unix:/" + "x" * 107)
        self.assert_rejected("socket: expected a path of at most 107 bytes", socket="unix:/run/\0qmp")
        self.assert_rejected("socket: expected HOST:PORT", socket="tcp:4444")
        self.assert_rejected("member: expected one of node1, node2, node3, got 'node4'", member="node4")
        self.assert_rejected("poll_migrating: expected at least 0.01s", poll_migrating="1ms")
        self.assert_rejected("poll_idle: expected at least 0.1s", poll_idle="10ms")
        self.assert_rejected("hotplug: expected true or false", hotplug="yes")
        self.assert_rejected("path: unknown option", path="/run/qmp")
        for name in ("poll_migrating", "poll_idle", "timeout", "settle"):
            self.assert_rejected(f"{name}: expected a duration", **{name: 5})


class MachineTests(unittest.TestCase):
    """The changes derived from QEMU states that are hard to produce with a real QEMU."""

    def setUp(self) -> None:
        """Start with an idle, running VM."""
        self.machine = Machine(plugs=True, settle_s=2.0)
        self.in_progress: set[str] = set()
        self.reports: list[str] = []
        self.on_poll()

    def on_poll(self, run_state: str = "running", migration: str = "none", **more: Any) -> None:
        """Feed a poll result to the machine."""
        memory = MemorySize(base_memory=1 << 30)
        fields = {"run_state": RunState(run_state), "migration": Migration(migration), "memory": memory, **more}
        self.machine.on_poll(PollResult(**fields))
        self.record_changes(0.0)

    def on_event(self, *events: str, now_s: float = 0.0) -> None:
        """Feed events to the machine. Each is an upper-case event name or a migration status."""
        for name in events:
            event = QmpEvent(name, {}, 0) if name.isupper() else QmpEvent("MIGRATION", {"status": name}, 0)
            self.assertTrue(self.machine.on_event(event, now_s))
            self.record_changes(now_s)

    def on_slot_event(
        self, source: int, status: int, now_s: float = 0.0, slot: str = "1", device: str = "cpu1"
    ) -> None:
        """Feed an ACPI status event for a CPU slot to the machine."""
        info = {"slot": slot, "slot-type": "CPU", "source": source, "status": status, "device": device}
        self.machine.on_event(QmpEvent("ACPI_DEVICE_OST", {"info": info}, 0), now_s)
        self.record_changes(now_s)

    def record_changes(self, now_s: float) -> None:
        """Record the changes that have begun or ended."""
        changes = self.machine.changes(now_s)
        self.reports += [f"begin {name}" for name in changes if name not in self.in_progress]
        self.reports += [
            f"end {name} {self.machine.outcome(name)}" for name in sorted(self.in_progress - changes.keys())
        ]
        self.in_progress = set(changes)

    def test_interrupted_incoming_post_copy_begins_again_until_recovered(self) -> None:
        self.on_poll("inmigrate")
        self.on_event("setup", "active", "postcopy-active", "RESUME", "postcopy-paused", "postcopy-recover")
        self.assertEqual(self.reports, ["begin migrate_in", "end migrate_in done", "begin migrate_in"])
        self.on_event("postcopy-active", "completed")
        self.assertEqual(self.reports[3:], ["end migrate_in done"])

    def test_interrupted_outgoing_post_copy_fails_and_begins_again_on_recovery(self) -> None:
        """The source may wait for recovery indefinitely, and is idle meanwhile."""
        self.on_event("setup", "active", "STOP", "postcopy-active", "postcopy-paused")
        self.assertEqual(self.reports, ["begin migrate_out", "end migrate_out failed"])
        self.on_event("postcopy-recover", "postcopy-active", "completed")
        self.assertEqual(self.reports[2:], ["begin migrate_out", "end migrate_out done"])

    def test_unknown_migration_status_counts_as_in_progress(self) -> None:
        self.on_event("setup", "active", "postcopy-device", "completed")
        self.assertEqual(self.reports, ["begin migrate_out", "end migrate_out done"])

    def test_migration_that_vanishes_fails(self) -> None:
        self.on_event("setup")
        self.on_poll("running", "none")
        self.assertEqual(self.reports, ["begin migrate_out", "end migrate_out failed"])

    def test_failed_migration_lasts_until_guest_leaves_finish_migrate(self) -> None:
        self.on_event("setup", "active", "STOP", "failed")
        self.assertEqual(self.reports, ["begin migrate_out"])
        self.on_poll("paused", "failed")
        self.assertEqual(self.reports[1:], ["begin freeze", "end migrate_out failed"])

    def test_freeze_fails_if_guest_dies(self) -> None:
        for run_state in ("guest-panicked", "internal-error", "shutdown"):
            self.reports.clear()
            self.on_event("RESUME", "STOP")
            self.on_poll(run_state)
            self.assertEqual(self.reports, ["begin freeze", "end freeze failed"])

    def on_fault(self, name: str, action: str) -> None:
        """Feed the event that precedes QEMU's reaction to a fault."""
        self.machine.on_event(QmpEvent(name, {"action": action}, 0), 0.0)
        self.record_changes(0.0)

    def test_pause_for_a_fault_is_no_change(self) -> None:
        for fault in (("BLOCK_IO_ERROR", "stop"), ("WATCHDOG", "pause"), ("GUEST_PANICKED", "pause")):
            self.on_fault(*fault)
            self.on_event("STOP", "RESUME")
            self.assertEqual(self.reports, [], fault)

    def test_fault_that_does_not_pause_guest_is_ignored(self) -> None:
        self.on_event("setup")
        for fault in (("BLOCK_IO_ERROR", "report"), ("WATCHDOG", "none"), ("GUEST_PANICKED", "run")):
            self.on_fault(*fault)
        self.assertEqual(self.reports, ["begin migrate_out"])

    def test_fault_ends_migration_until_guest_resumes(self) -> None:
        self.on_event("setup", "active")
        self.on_fault("BLOCK_IO_ERROR", "stop")
        self.on_event("STOP")
        for run_state in ("io-error", "finish-migrate"):
            self.on_poll(run_state, "active")
        self.assertEqual(self.reports, ["begin migrate_out", "end migrate_out failed"])
        self.on_event("RESUME")
        self.assertEqual(self.reports[2:], ["begin migrate_out"])

    def test_migration_of_guest_with_an_earlier_fault_is_no_change(self) -> None:
        self.on_poll("watchdog", "active")
        self.assertEqual(self.reports, [])

    def test_run_states_map_to_changes(self) -> None:
        expected = {"paused": "freeze", "io-error": "", "watchdog": "", "save-vm": "freeze", "suspended": "suspend"}
        expected |= {"prelaunch": "", "postmigrate": "", "inmigrate": "", "guest-panicked": "", "colo": ""}
        for run_state, change in expected.items():
            self.on_poll()
            self.on_poll(run_state)
            self.assertEqual(self.in_progress, {change} - {""}, run_state)

    def test_job_of_unknown_type_is_a_snapshot_until_poll_shows_otherwise(self) -> None:
        for status in ("created", "running"):
            self.machine.on_event(QmpEvent("JOB_STATUS_CHANGE", {"id": "copy", "status": status}, 0), 0.0)
        self.on_event("STOP")
        self.on_poll("paused", jobs=[Job("copy", "running", "backup")])
        self.on_event("RESUME")
        self.assertEqual(self.reports, ["begin job:copy", "begin freeze", "end job:copy done", "end freeze done"])

    def test_aborted_snapshot_fails(self) -> None:
        for status in ("running", "aborting", "concluded"):
            if status == "aborting":
                self.on_event("STOP")
            self.machine.on_event(QmpEvent("JOB_STATUS_CHANGE", {"id": "save", "status": status}, 0), 0.0)
        self.record_changes(0.0)
        self.assertEqual(self.reports, ["begin job:save", "begin freeze", "end job:save failed"])

    def test_migration_events_during_snapshot_are_ignored(self) -> None:
        self.machine.on_event(QmpEvent("JOB_STATUS_CHANGE", {"id": "save", "status": "running"}, 0), 0.0)
        self.on_event("STOP", "setup", "completed", "RESUME")
        self.assertEqual(self.reports, ["begin job:save", "end job:save done"])

    def test_migration_after_missed_snapshot_end_is_reported(self) -> None:
        self.machine.on_event(QmpEvent("JOB_STATUS_CHANGE", {"id": "save", "status": "running"}, 0), 0.0)
        self.on_event("STOP")
        self.on_poll("running")
        self.on_event("setup")
        self.assertEqual(self.reports, ["begin job:save", "end job:save done", "begin migrate_out"])

    def test_job_count_and_name_length_are_limited(self) -> None:
        for number in range(1000):
            event = QmpEvent("JOB_STATUS_CHANGE", {"id": f"{number}{'x' * 1000}", "status": "running"}, 0)
            self.machine.on_event(event, 0.0)
        self.on_poll(jobs=[Job(f"{number}", "running", "snapshot-save") for number in range(1000)])
        self.assertLessEqual(len(self.machine._jobs), 100)
        self.on_event("STOP")
        self.assertLessEqual(max(map(len, self.in_progress)), 110)

    def test_hotplug_ends_after_quiet_period(self) -> None:
        self.on_slot_event(source=1, status=0, now_s=10.0)
        self.record_changes(11.9)
        self.assertEqual(self.reports, ["begin slot:CPU:1"])
        self.record_changes(12.1)
        self.assertEqual(self.reports, ["begin slot:CPU:1", "end slot:CPU:1 done"])

    def test_refused_ejection_fails_however_long_it_takes(self) -> None:
        self.on_slot_event(source=3, status=130)
        self.assertEqual(self.reports, [])
        self.on_slot_event(source=3, status=132)
        self.record_changes(1000.0)
        self.on_slot_event(source=3, status=130, now_s=1000.0)
        self.assertEqual(self.reports, ["begin slot:CPU:1", "end slot:CPU:1 failed"])

    def test_status_0x80_fails_ejection_but_continues_insertion(self) -> None:
        """In ACPI, 0x80 means "not supported" for an ejection and "in progress" for an insertion."""
        for source in (3, 0x103):
            self.reports.clear()
            self.on_slot_event(source=source, status=0x84)
            self.on_slot_event(source=source, status=0x80)
            self.assertEqual(self.reports, ["begin slot:CPU:1", "end slot:CPU:1 failed"])
        self.reports.clear()
        self.on_slot_event(source=1, status=0x80)
        self.record_changes(1000.0)
        self.assertEqual(self.reports, ["begin slot:CPU:1"])
        self.on_slot_event(source=1, status=0x82, now_s=1000.0)
        self.assertEqual(self.reports[1:], ["end slot:CPU:1 failed"])

    def test_device_deleted_ends_ejection_without_second_change(self) -> None:
        self.on_slot_event(source=3, status=132)
        self.machine.on_event(
            QmpEvent("DEVICE_DELETED", {"device": "cpu1", "path": "/machine/peripheral/cpu1"}, 0), 0.0
        )
        self.record_changes(0.0)
        self.on_slot_event(source=3, status=0)
        self.assertEqual(self.reports, ["begin slot:CPU:1", "end slot:CPU:1 done"])

    def test_hotplug_change_count_is_limited(self) -> None:
        for number in range(1000):
            self.on_slot_event(source=3, status=132, slot=f"{number}")
        self.assertEqual(len(self.in_progress), 100)

    def test_pci_slot_is_ignored_and_memory_device_resize_begins(self) -> None:
        info = {"slot": "1", "slot-type": "PCI", "source": 1, "status": 0}
        self.machine.on_event(QmpEvent("ACPI_DEVICE_OST", {"info": info}, 0), 0.0)
        self.record_changes(0.0)
        self.assertEqual(self.reports, [])
        size = {"id": "vmem0", "size": 1 << 20, "qom-path": "/machine/peripheral/vmem0"}
        self.machine.on_event(QmpEvent("MEMORY_DEVICE_SIZE_CHANGE", size, 0), 0.0)
        self.record_changes(0.0)
        self.assertEqual(self.reports, ["begin size:vmem0"])

    def test_balloon_steps_form_one_change_despite_short_settle_time(self) -> None:
        """QEMU reports the steps only once a second."""
        self.machine = Machine(plugs=True, settle_s=0.1)
        for second in range(5):
            self.machine.on_event(QmpEvent("BALLOON_CHANGE", {"actual": (900 - second) << 20}, 0), float(second))
            self.record_changes(float(second))
            self.record_changes(second + 0.99)
        self.assertEqual(self.reports, ["begin balloon"])
        self.record_changes(5.2)
        self.assertEqual(self.reports, ["begin balloon", "end balloon done"])

    def test_balloon_delta_is_relative_to_size_before_change(self) -> None:
        self.on_poll(balloon=Balloon(actual=600 << 20))
        self.machine.on_event(QmpEvent("BALLOON_CHANGE", {"actual": 500 << 20}, 0), 0.0)
        self.on_poll(balloon=Balloon(actual=450 << 20))
        self.machine.on_event(QmpEvent("BALLOON_CHANGE", {"actual": 400 << 20}, 0), 0.0)
        (change,) = self.machine.changes(0.0).values()
        self.assertEqual(change.facts, {"memory_bytes": 400 << 20, "memory_delta_bytes": -(200 << 20)})
