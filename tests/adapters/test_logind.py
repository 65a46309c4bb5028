"""Tests of the ``logind`` adapter on a private message bus, with both a fake logind and the real one."""

import os
import shutil
import signal
import struct
import subprocess
import unittest as standard_unittest
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

from jeepney import DBusAddress, new_error, new_method_call, new_signal
from jeepney.io.blocking import open_dbus_connection
from jeepney.low_level import Message
from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.endpoints import UNIXServerEndpoint
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters.private_bus import Pipe, PrivateBus, Service, reply
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.tiers import extended, sensitive
from txvbcast.adapters import logind
from txvbcast.adapters.dbus import Bus, member
from txvbcast.adapters.logind import MANAGER, NAME, PROPERTIES
from txvbcast.adapters.polling import PlatformUnreachable
from txvbcast.interfaces import Clearance, IChangeAdapter

DELAY_MAX_US = 5_000_000
LOGIND = Path("/lib/systemd/systemd-logind")


def needs(what: str, is_there: bool) -> None:
    """Skip the test if a requirement is missing."""
    if not is_there:
        raise standard_unittest.SkipTest(f"{what} is missing")


class FakeLogind(Service):
    """The parts of logind that the adapter uses, as described in org.freedesktop.login1(5).

    :ivar locks: the pairs of locks handed out so far. The locks for sleep and shutdown share a pipe.
    :ivar properties: logind's D-Bus properties.
    """

    def __init__(self, address: str) -> None:
        methods = {"GetAll": self.get_all, "Get": self.get, "Inhibit": self.inhibit}
        super().__init__(reactor, address, methods)
        self.locks: list[Pipe] = []
        self._pipes: list[Pipe] = []
        self.properties: dict[str, tuple[str, object]] = {
            "InhibitDelayMaxUSec": ("t", DELAY_MAX_US),
            "PreparingForSleep": ("b", False),
            "PreparingForShutdown": ("b", False),
            "DockedAndOther": ("s", "things"),
        }
        self.own(NAME)

    def get_all(self, message: Message) -> Message | None:
        return reply(message, "a{sv}", self.properties)

    def get(self, message: Message) -> Message | None:
        return reply(message, "v", self.properties[message.body[1]])

    def inhibit(self, message: Message) -> Message | None:
        if any(self.properties[name][1] for name in ("PreparingForSleep", "PreparingForShutdown")):
            text = "The operation inhibition has been requested for is already running"
            return new_error(message, "org.freedesktop.login1.OperationInProgress", "s", (text,))
        if message.body[0] == "sleep":
            self._pipes.append(Pipe(reactor))
            return reply(message, "h", self._pipes[-1].taken)
        pipe = self._pipes[-1]
        self.locks.append(pipe)
        reactor.callLater(0, os.close, pipe.taken)  # once the reply is sent
        return reply(message, "h", pipe.taken)

    def prepare(self, what: str, begins: bool, sends_signal: bool = True, kind: str = "") -> None:
        """Begin or end a sleep or shutdown. With ``kind``, also send the metadata signal of systemd 255 and later."""
        self.properties[f"PreparingFor{what}"] = ("b", begins)
        if kind:
            self.emit(MANAGER, "PrepareForShutdownWithMetadata", "ba{sv}", begins, {"type": ("s", kind)})
        if sends_signal:
            self.emit(MANAGER, f"PrepareFor{what}", "b", begins)

    def close(self) -> None:
        for pipe in self._pipes:
            pipe.close()
        super().close()


@extended
class LogindCase(unittest.TestCase):
    """A base class that provides a private bus for the adapter."""

    timeout = 60

    def setUp(self) -> None:
        needs("dbus-daemon", shutil.which("dbus-daemon") is not None)
        self.bus = PrivateBus()
        self.addCleanup(self.bus.remove)
        self.bus.start()
        self.sink = RecordingSink()

    def start_logind(self) -> FakeLogind:
        """Start a fake logind on the bus."""
        fake = FakeLogind(self.bus.address)
        self.addCleanup(fake.close)
        return fake

    def start(self, **options: object) -> None:
        """Start an adapter, which is stopped when the test ends."""
        self.adapter: Any = logind.make({"bus": self.bus.address, **options}, adapter_context(reactor))
        verifyObject(IChangeAdapter, self.adapter)
        self.adapter.start(self.sink)
        self.addCleanup(self.adapter.stop)

    def wait_for(self, name: str, times: int = 1) -> Deferred[None]:
        """Return a Deferred that fires one reactor turn after a sink method has been called ``times`` times."""
        return self.sink.until_called(name, times).addCallback(lambda _: deferLater(reactor, 0))

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires once ``condition`` is true."""
        return deferLater(reactor, 0.01).addCallback(lambda _: None if condition() else self.until(condition))

    def wait_briefly(self) -> Deferred[None]:
        """Wait long enough to be able to assert that something did not happen."""
        return deferLater(reactor, 0.3)


class LockTests(LogindCase):
    """The delay lock, which is held until the node gives clearance."""

    @inlineCallbacks
    def check(self, what: str, kind: str, outcome: str) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        details = ("txvbcast", "node node1 announces its absence", "delay")
        self.assertEqual(fake.calls[-2:], [("Inhibit", (each, *details)) for each in ("sleep", "shutdown")])
        for time in range(2):
            lock = fake.locks[time]
            fake.prepare(what, True)
            yield self.wait_for("begin", time + 1)
            self.assertEqual(self.sink.of("begin")[time], (kind, {}, what.lower(), True, {"hold_s": 4.5}))
            yield self.wait_briefly()
            self.assertTrue(lock.is_held)
            self.assertEqual(len(fake.locks), time + 1)
            self.sink.begun[what.lower()].callback(Clearance(confirmed=True))
            yield lock.released
            fake.prepare(what, False)
            yield self.wait_for("end", time + 1)
            yield self.until(lambda count=time + 2: len(fake.locks) == count)
        self.assertEqual(self.sink.of("end"), [(what.lower(), outcome)] * 2)
        self.assertEqual(self.sink.names(), ["connected", "begin", "end", "begin", "end"])
        self.assertEqual([lock.is_held for lock in fake.locks], [False, False, True])

    def test_sleep_is_delayed_until_clearance(self) -> Deferred[Any]:
        return self.check("Sleep", "suspend", "done")

    def test_shutdown_is_delayed_until_clearance(self) -> Deferred[Any]:
        """The shutdown is then cancelled, since the adapter could not see it end otherwise."""
        return self.check("Shutdown", "reboot", "cancelled")

    @inlineCallbacks
    def test_power_off_is_a_redeploy_and_other_shutdowns_are_reboots(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        off = {"expected_s": logind.POWER_OFF_S}
        for number, (type_, kind, facts) in enumerate(
            (
                ("reboot", "reboot", {}),
                ("power-off", "redeploy", off),
                ("kexec", "reboot", {}),
                ("soft-reboot", "reboot", {}),
                ("halt", "redeploy", off),
            )
        ):
            fake.prepare("Shutdown", True, kind=type_)
            yield self.wait_for("begin", number + 1)
            self.assertEqual(self.sink.of("begin")[number][:2], (kind, {"shutdown": type_, **facts}))
            fake.prepare("Shutdown", False, kind=type_)
            yield self.wait_for("end", number + 1)
        self.sink.kinds = ("suspend", "reboot")
        fake.prepare("Shutdown", True, kind="power-off")
        yield self.wait_for("begin", 6)
        self.assertEqual(self.sink.of("begin")[5][:2], ("reboot", {"shutdown": "power-off", **off}))
        fake.prepare("Shutdown", False, kind="power-off")
        fake.prepare("Shutdown", True)  # as if an older logind had replaced it
        yield self.wait_for("begin", 7)
        self.assertEqual(self.sink.of("begin")[6][:2], ("reboot", {}))

    @inlineCallbacks
    def test_changed_delay_is_picked_up(self) -> Any:
        """logind reloads its configuration on SIGHUP, without any signal."""
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        self.patch(logind, "DELAY_QUERY_TIMEOUT_S", 30.0)
        fake.properties["InhibitDelayMaxUSec"] = ("t", 15_000_000)
        fake.prepare("Sleep", True)
        yield self.wait_for("begin")
        self.assertEqual(self.sink.of("begin")[0][4], {"hold_s": 14.5})

    @inlineCallbacks
    def test_previous_delay_is_used_if_query_fails(self) -> Any:
        for number, answer in enumerate((lambda message: None, lambda message: reply(message, "v", ("s", "soon")))):
            fake = self.start_logind()
            fake.methods["Get"] = answer
            self.start()
            yield self.wait_for("connected", number + 1)
            fake.prepare("Sleep", True)
            yield self.wait_for("begin", number + 1)
            self.assertEqual(self.sink.of("begin")[number][4], {"hold_s": 4.5})
            yield self.adapter.stop()
        self.assertEqual(self.sink.of("lost"), [])

    @inlineCallbacks
    def test_immediately_cancelled_sleep_is_not_announced(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        fake.prepare("Sleep", True)
        fake.prepare("Sleep", False)
        yield self.until(lambda: len(fake.locks) == 2)
        yield self.wait_briefly()
        self.assertEqual(self.sink.names(), ["connected"])
        self.assertTrue(fake.locks[1].is_held)

    @inlineCallbacks
    def test_sleep_cancelled_before_clearance_replaces_lock(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        fake.prepare("Sleep", True)
        yield self.wait_for("begin")
        fake.prepare("Sleep", False)
        yield self.wait_for("end")
        yield fake.locks[0].released
        yield self.until(lambda: len(fake.locks) == 2)
        self.sink.begun["sleep"].callback(Clearance(confirmed=True))
        yield self.wait_briefly()
        self.assertTrue(fake.locks[1].is_held)

    @inlineCallbacks
    def test_child_processes_do_not_inherit_lock(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        process = subprocess.Popen(["sleep", "1000"], close_fds=False)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        fake.prepare("Sleep", True)
        yield self.wait_for("begin")
        self.sink.begun["sleep"].callback(Clearance(confirmed=True))
        yield fake.locks[0].released

    @inlineCallbacks
    def test_hold_time_is_delay_minus_margin_within_limits(self) -> Any:
        for given, margin, expected in ((5_000_000, "1s", 4.0), (300_000, "500ms", 0.0), (2**64 - 1, "500ms", 3600.0)):
            fake = self.start_logind()
            fake.properties["InhibitDelayMaxUSec"] = ("t", given)
            sink = self.sink = RecordingSink()
            self.start(margin=margin)
            yield self.wait_for("connected")
            fake.prepare("Sleep", True)
            yield self.wait_for("begin")
            self.assertEqual(sink.of("begin")[0][4], {"hold_s": expected})
            yield self.adapter.stop()

    @inlineCallbacks
    def test_stop_releases_lock(self) -> Any:
        for is_holding in (False, True):
            fake = self.start_logind()
            self.start()
            yield self.wait_for("connected", is_holding + 1)
            if is_holding:
                fake.prepare("Sleep", True)
                yield self.wait_for("begin")
            yield self.adapter.stop()
            yield fake.locks[0].released
        self.assertEqual(self.sink.of("lost"), [])

    @inlineCallbacks
    def test_denied_lock_is_reported_and_retried(self) -> Any:
        fake = self.start_logind()
        fake.methods["Inhibit"] = lambda message: new_error(
            message, "org.freedesktop.DBus.Error.AccessDenied", "s", ("Permission denied",)
        )
        self.start()
        yield self.wait_for("lost")
        self.assertIn(
            "AccessDenied: Permission denied; run the node as root, or allow it in polkit", self.sink.of("lost")[0][0]
        )
        fake.methods["Inhibit"] = fake.inhibit
        yield self.wait_for("connected")

    @inlineCallbacks
    def test_reply_without_descriptor_is_reported(self) -> Any:
        fake = self.start_logind()
        fake.methods["Inhibit"] = lambda message: reply(message, "s", "have fun")
        self.start()
        yield self.wait_for("lost")
        self.assertIn("received ('have fun',) instead of a delay lock", self.sink.of("lost")[0][0])
        fake.methods["Inhibit"] = lambda message: reply(message)
        yield self.wait_for("lost", 2)
        self.assertIn("received () instead of a delay lock", self.sink.of("lost")[1][0])

    @inlineCallbacks
    def test_sleep_that_begins_before_lock_is_acquired_is_not_holdable(self) -> Any:
        fake = self.start_logind()

        def begin_first(message: Message) -> Message | None:
            fake.prepare("Sleep", True)
            return fake.inhibit(message)

        fake.methods["Inhibit"] = begin_first
        self.start()
        yield self.wait_for("connected")
        yield self.wait_for("begin")
        self.assertEqual(self.sink.of("begin"), [("suspend", {}, "sleep", False, {})])
        fake.methods["Inhibit"] = fake.inhibit
        fake.prepare("Sleep", False)
        yield self.until(lambda: len(fake.locks) == 1)
        self.assertEqual(self.sink.of("end"), [("sleep", "done")])
        self.assertEqual(self.sink.of("lost"), [])


class ConnectionTests(LogindCase):
    """A bus or a logind that is missing, restarts or hangs."""

    @inlineCallbacks
    def test_missing_bus_is_reported_and_retried(self) -> Any:
        self.bus.stop()
        self.start()
        yield self.wait_for("lost", 2)
        self.assertEqual(len(set(self.sink.of("lost"))), 1)
        self.assertIn(str(self.bus.path), self.sink.of("lost")[0][0])
        self.bus.start()
        self.start_logind()
        yield self.wait_for("connected")

    @inlineCallbacks
    def test_bus_exit_releases_idle_lock_and_adapter_reconnects(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        self.bus.stop()
        yield fake.locks[0].released
        yield self.wait_for("lost")
        self.bus.start()
        self.start_logind()
        yield self.wait_for("connected", 2)

    @inlineCallbacks
    def test_missing_logind_is_reported_and_retried(self) -> Any:
        self.start()
        yield self.wait_for("lost")
        self.assertIn("ServiceUnknown", self.sink.of("lost")[0][0])
        self.start_logind()
        yield self.wait_for("connected")

    @inlineCallbacks
    def test_sleep_that_ended_during_logind_restart_is_ended(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        fake.prepare("Sleep", True)
        yield self.wait_for("begin")
        fake.release(NAME)
        yield self.wait_for("lost")
        self.assertIn("logind has left the bus", self.sink.of("lost")[0][0])
        self.assertTrue(fake.locks[0].is_held)  # the machine is still waiting for the cluster
        again = self.start_logind()
        yield self.wait_for("connected", 2)
        self.assertEqual(self.sink.of("end"), [("sleep", "done")])
        yield fake.locks[0].released
        self.assertTrue(again.locks[0].is_held)

    @inlineCallbacks
    def test_lock_is_held_across_reconnect_until_clearance(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        fake.prepare("Sleep", True)
        yield self.wait_for("begin")
        fake.release(NAME)
        yield self.wait_for("lost")
        fake.own(NAME)
        yield self.wait_for("connected", 2)
        self.assertEqual(self.sink.of("begin"), [("suspend", {}, "sleep", True, {"hold_s": 4.5})] * 2)
        self.assertEqual([lock.is_held for lock in fake.locks], [True])
        self.sink.begun["sleep"].callback(Clearance(confirmed=True))
        yield fake.locks[0].released
        fake.release(NAME)
        yield self.wait_for("lost", 2)
        fake.own(NAME)
        yield self.wait_for("connected", 3)
        self.assertEqual(self.sink.of("begin")[2], ("suspend", {}, "sleep", False, {}))

    @inlineCallbacks
    def test_shutdown_from_before_start_is_not_holdable(self) -> Any:
        fake = self.start_logind()
        fake.prepare("Shutdown", True, sends_signal=False)
        self.start()
        yield self.wait_for("connected")
        self.assertEqual(self.sink.of("begin"), [("reboot", {}, "shutdown", False, {})])
        self.assertEqual(fake.locks, [])
        fake.prepare("Shutdown", False)
        yield self.until(lambda: len(fake.locks) == 1)
        self.assertEqual(self.sink.of("end"), [("shutdown", "cancelled")])

    @inlineCallbacks
    def test_type_of_missed_shutdown_is_read_from_property(self) -> Any:
        """The property exists since systemd 257."""
        fake = self.start_logind()
        metadata = {"preparing": ("b", True), "type": ("s", "poweroff")}
        fake.properties["PreparingForShutdownWithMetadata"] = ("a{sv}", metadata)
        fake.prepare("Shutdown", True, sends_signal=False)
        self.start()
        yield self.wait_for("connected")
        facts = {"shutdown": "poweroff", "expected_s": logind.POWER_OFF_S}
        self.assertEqual(self.sink.of("begin"), [("redeploy", facts, "shutdown", False, {})])

    @sensitive
    @inlineCallbacks
    def test_hung_logind_times_out(self) -> Any:
        for name in ("GetAll", "Inhibit"):
            fake = self.start_logind()
            before = fake.methods[name]
            fake.methods[name] = lambda message: None
            sink = self.sink = RecordingSink()
            self.start(timeout="300ms")
            yield self.wait_for("lost")
            self.assertIn("no response within 300ms", sink.of("lost")[0][0])
            fake.methods[name] = before
            yield self.wait_for("connected")
            yield self.adapter.stop()

    @sensitive
    @inlineCallbacks
    def test_hung_bus_times_out(self) -> Any:
        self.start_logind()
        self.bus.signal(signal.SIGSTOP)
        self.start(timeout="300ms")
        yield self.wait_for("lost", 2)
        self.assertIn("no response within 300ms", self.sink.of("lost")[1][0])
        self.bus.signal(signal.SIGCONT)
        yield self.wait_for("connected")

    @inlineCallbacks
    def test_stop_at_any_point_of_connecting_is_clean(self) -> Any:
        self.start_logind()
        for turns in range(12):
            self.start()
            for _ in range(turns):
                yield deferLater(reactor, 0.001)
            yield self.adapter.stop()
        self.assertEqual(self.sink.of("lost"), [])

    @inlineCallbacks
    def test_bug_is_reported_and_adapter_recovers(self) -> Any:
        self.start_logind()
        once = iter([KeyError("a bug")])
        original = self.sink.connected

        def connected(where: str) -> None:
            for error in once:
                raise error
            original(where)

        self.sink.connected = connected  # type: ignore[method-assign]
        self.start()
        yield self.wait_for("lost")
        self.assertIn("bug in the adapter (see this node's log)", self.sink.of("lost")[0][0])
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        yield self.wait_for("connected")


class GarbageTests(LogindCase):
    """Invalid data on the bus, which is reported or ignored."""

    @inlineCallbacks
    def check_properties(self, expected: str, **properties: tuple[str, object] | None) -> Any:
        fake = self.start_logind()
        good = dict(fake.properties)
        for name, value in properties.items():
            del fake.properties[name]
            if value is not None:
                fake.properties[name] = value
        self.start()
        yield self.wait_for("lost")
        self.assertIn(expected, self.sink.of("lost")[0][0])
        fake.properties = good
        yield self.wait_for("connected")

    def test_missing_property_is_reported(self) -> Deferred[Any]:
        return self.check_properties("invalid value None for property PreparingForSleep", PreparingForSleep=None)

    def test_property_of_wrong_type_is_reported(self) -> Deferred[Any]:
        return self.check_properties(
            "invalid value ('s', 'yes') for property PreparingForSleep", PreparingForSleep=("s", "yes")
        )

    @inlineCallbacks
    def test_invalid_properties_reply_is_reported(self) -> Any:
        fake = self.start_logind()
        for number, body in enumerate((("as", ["x"]), (None,))):
            fake.methods["GetAll"] = lambda message, body=body: reply(message, *body)
            if not number:
                self.start()
            yield self.wait_for("lost", number + 1)
            self.assertIn("invalid value None for property InhibitDelayMaxUSec", self.sink.of("lost")[number][0])

    @inlineCallbacks
    def test_signals_with_other_signature_name_or_interface_are_ignored(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        fake.emit(MANAGER, "PrepareForSleep", "s", "soon")
        fake.emit(MANAGER, "PrepareForSleep", "bb", True, True)
        fake.emit(MANAGER, "SeatNew", "so", "seat0", "/org/freedesktop/login1/seat/seat0")
        for number in range(10):  # also directly to the adapter, which has not subscribed to it
            fake.emit(MANAGER.with_interface("org.example.Other"), "PrepareForSleep", "b", True, to=f":1.{number}")
        fake.prepare("Shutdown", True)
        yield self.wait_for("begin")
        self.assertEqual(self.sink.names(), ["connected", "begin"])
        self.assertEqual(self.sink.of("begin")[0][0], "reboot")

    @inlineCallbacks
    def test_signals_from_other_senders_are_ignored(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        stranger = Service(reactor, self.bus.address, {})
        self.addCleanup(stranger.close)
        bus = DBusAddress("/org/freedesktop/DBus", "org.freedesktop.DBus", "org.freedesktop.DBus")
        for number in range(10):
            stranger.emit(MANAGER, "PrepareForSleep", "b", True, to=f":1.{number}")
            stranger.emit(bus, "NameOwnerChanged", "sss", NAME, "x", "", to=f":1.{number}")
        yield self.wait_briefly()
        fake.prepare("Shutdown", True)
        yield self.wait_for("begin")
        self.assertEqual(self.sink.names(), ["connected", "begin"])
        self.assertEqual(self.sink.of("begin")[0][0], "reboot")

    @inlineCallbacks
    def test_method_calls_to_node_are_ignored(self) -> Any:
        fake = self.start_logind()
        self.start()
        yield self.wait_for("connected")
        for number in range(10):
            address = DBusAddress("/", f":1.{number}", "org.freedesktop.DBus.Peer")
            fake.connection.send(new_method_call(address, "Ping"))
        yield self.wait_briefly()
        self.assertEqual(self.sink.names(), ["connected"])


class ScriptedBus(Protocol):
    """A fake bus that sends the next scripted reply each time it receives data."""

    def __init__(self, answers: list[bytes]) -> None:
        self.answers = answers

    def dataReceived(self, data: bytes) -> None:
        if self.answers:
            self.transport.write(self.answers.pop(0))


class ScriptedBusTests(unittest.TestCase):
    """A server on the bus's socket that is not a working bus."""

    timeout = 60

    def setUp(self) -> None:
        self.bus = PrivateBus()
        self.addCleanup(self.bus.remove)
        self.sink = RecordingSink()

    @inlineCallbacks
    def check(self, answers: list[bytes], expected: str) -> Any:
        factory = Factory.forProtocol(lambda: ScriptedBus(list(answers)))  # type: ignore[arg-type]
        port = yield UNIXServerEndpoint(reactor, str(self.bus.path)).listen(factory)
        self.addCleanup(port.stopListening)
        adapter: Any = logind.make({"bus": self.bus.address}, adapter_context(reactor))
        self.addCleanup(adapter.stop)
        adapter.start(self.sink)
        yield self.sink.until_called("lost", 2).addCallback(lambda _: deferLater(reactor, 0))
        self.assertEqual(set(self.sink.names()), {"lost"})
        self.assertEqual(len(set(self.sink.of("lost"))), 1)
        self.assertIn(expected, self.sink.of("lost")[0][0])
        yield adapter.stop()

    def check_message(self, message: bytes, expected: str) -> Deferred[Any]:
        return self.check([b"OK 1234\r\n", b"AGREE_UNIX_FD\r\n", message], expected)

    def test_rejected_authentication_is_reported(self) -> Deferred[Any]:
        return self.check([b"REJECTED ANONYMOUS\r\n"], "the bus rejected this node: Authentication failed")

    def test_missing_descriptor_support_is_reported(self) -> Deferred[Any]:
        return self.check([b"OK 1234\r\n", b"ERROR\r\n"], "File descriptor support not available")

    def test_endless_handshake_line_is_reported(self) -> Deferred[Any]:
        return self.check([b"x" * 10_000], "Too much data received without line ending")

    def test_invalid_message_is_reported(self) -> Deferred[Any]:
        return self.check_message(b"HTTP/1.1 400 Bad Request\r\n\r\n", "received invalid D-Bus data: KeyError")

    def test_oversized_message_is_reported(self) -> Deferred[Any]:
        start = struct.pack("<cBBBIII", b"l", 2, 0, 1, 2**27, 1, 8)
        return self.check_message(start, "received a message of 134217752 bytes; the limit is 1048576")


class ParserTests(unittest.TestCase):
    """Message parsing on an in-memory transport. Only a malformed message closes the connection."""

    def connection(self) -> tuple[Bus, StringTransport, list[str], list[str]]:
        """Return an authenticated connection, its transport, and lists that collect its signals and problems."""
        signals: list[str] = []
        problems: list[str] = []
        bus = Bus(lambda message: signals.append(member(message)[1]), problems.append)
        bus.ready.addErrback(lambda failure: failure.trap(PlatformUnreachable))
        transport = StringTransport()
        bus.makeConnection(transport)
        for line in (b"OK 1234\r\n", b"AGREE_UNIX_FD\r\n"):
            bus.dataReceived(line)
        return bus, transport, signals, problems

    def end(self, bus: Bus, problems: list[str]) -> str:
        bus.connectionLost(Failure(ConnectionDone()))
        (problem,) = problems
        return problem

    def signal(self) -> bytes:
        body = ({"a": ("t", 5), "b": ("as", ["x", "y"])}, (1, True), ("(vas)", (("u", 3), ["k"])))
        data: bytes = new_signal(MANAGER, "Test", "a{sv}(ib)v", body).serialise(serial=7)
        return data

    def test_messages_parse_in_chunks_of_any_size(self) -> None:
        data = self.signal() * 2
        for size in (len(data), 1, 7):
            bus, transport, signals, problems = self.connection()
            for start in range(0, len(data), size):
                bus.dataReceived(data[start : start + size])
            self.assertEqual((signals, transport.disconnected), (["Test"] * 2, False))
            self.assertIn("connection closed", self.end(bus, problems))

    def test_corrupt_messages_close_connection_without_raising(self) -> None:
        random = Random(1)
        data = self.signal()
        seen = set()
        for _ in range(3000):
            broken = bytearray(data)
            for _ in range(random.randint(1, 4)):
                broken[random.randrange(len(broken))] = random.randrange(256)
            bus, transport, _, problems = self.connection()
            bus.dataReceived(bytes(broken))
            bus.dataReceived(data)
            problem = self.end(bus, problems)
            self.assertEqual(transport.disconnected, not problem.startswith("connection closed"))
            seen.add(problem.partition("(")[0])
        kinds = ("UnicodeDecodeError", "AssertionError", "KeyError", "ValueError", "IndexError", "error", "TypeError")
        self.assertLessEqual({f"received invalid D-Bus data: {kind}" for kind in kinds}, seen)

    def test_deeply_nested_message_closes_connection(self) -> None:
        depth = 5000
        signature = b"\x01v\x00" * depth + b"\x01y\x00" + b"\x00"
        header = new_signal(MANAGER, "Test", "v", (("y", 0),)).serialise(serial=1)[:-4]
        broken = header[:4] + struct.pack("<I", len(signature)) + header[8:] + signature
        bus, transport, _, problems = self.connection()
        bus.dataReceived(broken)
        self.assertTrue(transport.disconnected)
        self.assertIn("received invalid D-Bus data: RecursionError", self.end(bus, problems))

    def test_messages_after_close_are_dropped(self) -> None:
        bus, _, signals, _ = self.connection()
        bus.dataReceived(self.signal() + b"?" * 16 + self.signal())
        self.assertEqual(signals, ["Test"])
        original: list[Message] = []
        bus = Bus(lambda message: (original.append(message), bus.close("enough"))[0], lambda problem: None)
        bus.ready.addErrback(lambda failure: failure.trap(PlatformUnreachable))
        bus.makeConnection(StringTransport())
        for data in (b"OK 1234\r\n", b"AGREE_UNIX_FD\r\n", self.signal() * 2):
            bus.dataReceived(data)
        self.assertEqual(len(original), 1)


class RealTests(LogindCase):
    """The real systemd-logind, with a private bus, a private /run and a fake service manager."""

    def setUp(self) -> None:
        super().setUp()
        needs(f"{LOGIND}", LOGIND.exists())
        needs("permission to mount (root)", os.geteuid() == 0)
        self.started: list[str] = []
        manager = "org.freedesktop.systemd1"
        self.systemd = DBusAddress("/org/freedesktop/systemd1", manager, f"{manager}.Manager")
        methods: dict[str, Callable[[Message], Message | None]] = {
            "Subscribe": reply,
            "Get": lambda message: reply(message, "v", ("s", "loaded")),
            "StartUnit": self.start_unit,
        }
        self.service = Service(reactor, self.bus.address, methods)
        self.addCleanup(self.service.close)
        self.service.own(manager)

    def start_unit(self, message: Message) -> Message:
        """Record the unit that would have suspended or shut down the machine."""
        self.started.append(message.body[0])
        return reply(message, "o", "/org/freedesktop/systemd1/job/7")

    def run_logind(self) -> None:
        """Start logind, isolated from this machine's real service manager."""
        state = self.bus.folder / "state"
        state.write_text("mem\n")
        script = """
            mount -t tmpfs tmpfs /run
            mkdir -p /run/systemd/logind.conf.d /run/systemd/inhibit
            printf '[Login]\nNAutoVTs=0\nReserveVT=0\nInhibitDelayMaxSec=2\n' >/run/systemd/logind.conf.d/test.conf
            if [ -e /sys/power/state ]; then mount --bind "$1" /sys/power/state; fi
            exec "$2"
        """
        words = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", script, "sh", str(state), str(LOGIND)]
        environment = {"DBUS_SYSTEM_BUS_ADDRESS": self.bus.address, "PATH": os.environ["PATH"]}
        with (self.bus.folder / "logind.log").open("w") as log:
            process = subprocess.Popen(words, env=environment, stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        self.process = process
        self.state = Path(f"/proc/{process.pid}/root/run/systemd")
        self.locks = self.state / "inhibit"

    def announced(self, method: str, kind: str) -> tuple[str, dict[str, object]]:
        """Return the expected kind and facts. Since systemd 255, logind reports the type of shutdown."""
        version = subprocess.run([LOGIND, "--version"], capture_output=True, check=True, text=True).stdout
        if int(version.split()[1]) < 255 or method == "Suspend":
            return kind, {}
        if method == "PowerOff":
            return "redeploy", {"shutdown": "poweroff", "expected_s": logind.POWER_OFF_S}
        return kind, {"shutdown": method.lower()}

    def is_locked(self) -> bool:
        """Return whether logind has a lock for each operation."""
        return len(list(self.locks.glob("*.ref"))) == len(logind.OPERATIONS)

    @inlineCallbacks
    def check(self, method: str, kind: str, source_id: str, outcome: str, gives_clearance: bool) -> Any:
        announced = self.announced(method, kind)
        self.start()
        yield self.wait_for("lost")
        self.run_logind()
        yield self.wait_for("connected")
        for time in range(2):
            began_s = reactor.seconds()
            self.service.connection.send(new_method_call(MANAGER, method, "b", (False,)))
            yield self.wait_for("begin", time + 1)
            self.assertEqual(self.sink.of("begin")[time], (*announced, source_id, True, {"hold_s": 1.5}))
            if gives_clearance:
                yield self.wait_briefly()
                self.assertEqual(len(self.started), time)
                self.sink.begun[source_id].callback(Clearance(confirmed=True))
            yield self.until(lambda count=time + 1: len(self.started) == count)
            if not gives_clearance:
                self.assertGreaterEqual(reactor.seconds() - began_s, 1.9)
            job = (7, "/org/freedesktop/systemd1/job/7", self.started[-1], "done")
            self.service.emit(self.systemd, "JobRemoved", "uoss", *job)
            yield self.wait_for("end", time + 1)
            yield self.until(self.is_locked)
        self.assertEqual(self.sink.of("end"), [(source_id, outcome)] * 2)
        self.assertEqual(len(self.sink.of("connected")), 1)

    @inlineCallbacks
    def test_reboot_waits_for_clearance(self) -> Any:
        yield self.check("Reboot", "reboot", "shutdown", "cancelled", gives_clearance=True)
        self.assertEqual(self.started, ["reboot.target"] * 2)

    @inlineCallbacks
    def test_suspend_waits_for_clearance(self) -> Any:
        needs("/sys/power/state", Path("/sys/power/state").exists())
        yield self.check("Suspend", "suspend", "sleep", "done", gives_clearance=True)
        self.assertEqual(self.started, ["suspend.target"] * 2)

    @inlineCallbacks
    def test_reloaded_delay_is_picked_up(self) -> Any:
        self.run_logind()
        self.start()
        yield self.wait_for("connected")
        (self.state / "logind.conf.d/test.conf").write_text("[Login]\nNAutoVTs=0\nInhibitDelayMaxSec=7\n")
        self.process.send_signal(signal.SIGHUP)
        asked = new_method_call(PROPERTIES, "Get", "ss", (MANAGER.interface, "InhibitDelayMaxUSec"))
        with open_dbus_connection(self.bus.address) as connection:
            yield self.until(lambda: connection.send_and_get_reply(asked).body == (("t", 7_000_000),))
        self.patch(logind, "DELAY_QUERY_TIMEOUT_S", 30.0)
        self.service.connection.send(new_method_call(MANAGER, "Reboot", "b", (False,)))
        yield self.wait_for("begin")
        self.assertEqual(self.sink.of("begin")[0][4], {"hold_s": 6.5})

    def test_power_off_proceeds_after_delay_without_clearance(self) -> Deferred[Any]:
        return self.check("PowerOff", "reboot", "shutdown", "cancelled", gives_clearance=False)


class OptionTests(unittest.TestCase):
    """Option parsing."""

    def test_invalid_options_are_rejected(self) -> None:
        for options, expected in (
            ({"bus": "/run/dbus/system_bus_socket"}, "bus: expected a D-Bus address such as unix:path=/run"),
            ({"bus": "tcp:host=localhost,port=1"}, "bus: expected a D-Bus address"),
            ({"bus": f"unix:path=/{'x' * 107}"}, "bus: expected a path of at most 107 bytes"),
            ({"bus": ""}, "bus: expected a string that is not empty"),
            ({"timeout": 5}, "timeout: expected a duration"),
            ({"margin": "-1s"}, "margin: "),
            ({"mode": "block"}, "mode: unknown option; expected one of: bus, timeout, margin"),
        ):
            with self.assertRaises(ValueError) as caught:
                logind.make(options, adapter_context(reactor))
            self.assertIn(expected, str(caught.exception))

    def test_default_options_create_adapter(self) -> None:
        adapter = logind.make({}, adapter_context(reactor))
        self.assertEqual(tuple(adapter.kinds), ("suspend", "reboot", "redeploy"))
        self.assertIsNone(self.successResultOf(adapter.stop()) if adapter.stop() is not None else None)
