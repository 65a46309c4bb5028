"""Tests of the ``libvirt`` adapter and the hook against two real libvirt daemons with the QEMU driver."""

import json
import os
import signal
import subprocess
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.endpoints import UNIXClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.adapters import libvirt_daemons
from tests.adapters.libvirt_daemons import (
    DIMM,
    GUEST,
    GUEST_UUID,
    VBCAST,
    Daemon,
    guest_processes,
    guest_xml,
    libvirt,
    migrate,
    require,
)
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.tiers import extended, thorough

if libvirt:
    from txvbcast.adapters.libvirt import adapter
    from txvbcast.adapters.libvirt.connection import DomainEvent, LibvirtConnection
    from txvbcast.adapters.libvirt.threads import EventQueue, Lane, event_thread


class DaemonCase(unittest.TestCase):
    """A base class that starts a source and a destination daemon."""

    timeout = 2 * WAIT_S

    def setUp(self) -> Deferred[Any]:
        require(libvirt_daemons.missing())
        folder = libvirt_daemons.directory()
        root = folder.__enter__()
        self.addCleanup(folder.__exit__, None, None, None)
        self.source, self.destination = Daemon(root / "a"), Daemon(root / "b")
        for daemon in (self.source, self.destination):
            self.addCleanup(daemon.kill)
        return gatherResults([deferToThread(daemon.start) for daemon in (self.source, self.destination)])

    async def listen(self, daemon: Daemon, **options: object) -> RecordingSink:
        """Start an adapter for a daemon, and return its sink once it is connected."""
        options = {"uri": daemon.uri, "interval": "100ms", **options}
        made = adapter.make(options, adapter_context(reactor))
        sink = RecordingSink()
        made.start(sink)
        self.addCleanup(made.stop)
        await sink.until_called("connected")
        return sink

    async def create(self, daemon: Daemon, memory_mib: int = 64) -> None:
        """Start the guest on a daemon."""

        def create() -> None:
            with daemon.connection() as connection:
                connection.createXML(guest_xml(memory_mib))

        await deferToThread(create)

    async def do(self, daemon: Daemon, act: Callable[[Any], object]) -> None:
        """Call ``act`` with the guest, in a thread."""

        def run() -> None:
            with daemon.connection() as connection:
                act(connection.lookupByName(GUEST))

        await deferToThread(run)

    def of_guest(self, sink: RecordingSink) -> list[tuple[str, ...]]:
        """Return the kind of each ``begin`` call for the guest, and the kind and outcome of each ``end`` call."""
        reports = []
        for call in sink.calls:
            if call[0] == "begin":
                self.assertEqual(call[3], f"{call[1]} {GUEST_UUID}")
                reports.append(("begin", call[1]))
            elif call[0] == "end":
                reports.append(("end", call[1].partition(" ")[0], call[2]))
        return reports


@extended
class MigrationTests(DaemonCase):
    """Migrations that complete, are cancelled or fail."""

    async def test_migration_is_reported_on_both_sides(self) -> None:
        source, destination = await self.listen(self.source), await self.listen(self.destination)
        await self.create(self.source)
        await deferToThread(migrate, self.source, self.destination)
        await gatherResults([source.until_called("end"), destination.until_called("end")])
        self.assertEqual(self.of_guest(source), [("begin", "migrate_out"), ("end", "migrate_out", "done")])
        self.assertEqual(self.of_guest(destination), [("begin", "migrate_in"), ("end", "migrate_in", "done")])

    @thorough
    async def test_slow_migration_reports_decreasing_remaining_bytes(self) -> None:
        source = await self.listen(self.source)
        await self.create(self.source, memory_mib=1500)
        moving = deferToThread(migrate, self.source, self.destination, 1)
        await source.until(lambda: len([facts for _, facts in source.of("update") if "remaining_bytes" in facts]) >= 3)
        await moving
        await source.until_called("end")
        reported = [facts for _, facts in source.of("update") if "bandwidth_bytes_per_s" in facts]
        remaining = [facts["remaining_bytes"] for facts in reported]
        self.assertEqual(remaining, sorted(remaining, reverse=True))
        self.assertGreater(remaining[0], remaining[-1])
        for facts in reported:
            self.assertGreater(facts["memory_bytes"], 1500 * 2**20)
            self.assertGreater(facts["bandwidth_bytes_per_s"], 0)

    async def test_cancelled_migration_is_detected(self) -> None:
        """The source has no event for this; a poll finds that the job is gone."""
        source, destination = await self.listen(self.source), await self.listen(self.destination)
        await self.create(self.source, memory_mib=3000)
        moving = deferToThread(migrate, self.source, self.destination, 1)
        await gatherResults([source.until_called("begin"), destination.until_called("begin")])
        await self.do(self.source, lambda guest: guest.abortJob())
        await self.assertFailure(moving, libvirt.libvirtError)
        await gatherResults([source.until_called("end"), destination.until_called("end")])
        self.assertEqual(self.of_guest(source), [("begin", "migrate_out"), ("end", "migrate_out", "cancelled")])
        self.assertEqual(self.of_guest(destination), [("begin", "migrate_in"), ("end", "migrate_in", "failed")])

    @thorough
    async def test_destination_crash_ends_migration_on_both_sides(self) -> None:
        """Polls are frequent, so that one usually sees the failed job before libvirt discards it."""
        source = await self.listen(self.source, interval="50ms")
        destination = await self.listen(self.destination)
        await self.create(self.source, memory_mib=3000)
        moving = deferToThread(migrate, self.source, self.destination, 1)
        await gatherResults([source.until_called("update"), destination.until_called("begin")])
        await deferToThread(self.destination.kill)
        await self.assertFailure(moving, libvirt.libvirtError)
        await gatherResults([source.until_called("end"), destination.until_called("lost")])
        self.assertEqual(self.of_guest(source), [("begin", "migrate_out"), ("end", "migrate_out", "cancelled")])
        self.assertEqual(self.of_guest(destination), [("begin", "migrate_in")])
        self.destination.start()
        await destination.until_called("end")
        self.assertEqual(self.of_guest(destination), [("begin", "migrate_in"), ("end", "migrate_in", "failed")])

    @thorough
    async def test_node_in_guest_ends_migration_before_host_does(self) -> None:
        """The node receives its guest's suspend event when it resumes at the destination."""
        sink = await self.listen(self.source, members=[f"{GUEST}=node1"])
        host = await self.listen(self.source)
        await self.create(self.source)
        moving = deferToThread(migrate, self.source, self.destination)
        await sink.until_called("end")
        self.assertEqual(self.of_guest(sink), [("begin", "migrate_out"), ("end", "migrate_out", "done")])
        self.assertEqual(host.of("end"), [])
        await moving
        await host.until_called("end")
        self.assertEqual(len(self.of_guest(sink)), 2)

    @thorough
    async def test_libvirt_sends_events_in_expected_order(self) -> None:
        """The change tracker relies on this order."""
        order: list[tuple[str, str, tuple[Any, ...]]] = []
        for letter, daemon in (("S", self.source), ("D", self.destination)):
            await self.record(letter, daemon, order)
        await self.create(self.source)
        await deferToThread(migrate, self.source, self.destination)
        while ("S", "JOB_COMPLETED") not in [(side, event) for side, event, _ in order]:
            await deferLater(reactor, 0.01)
        self.assertEqual(
            [(event, facts) for side, event, facts in order if side == "D"],
            [("LIFECYCLE", (2, 1)), ("LIFECYCLE", (4, 1))],
        )
        of_source = [(event, facts) for side, event, facts in order if side == "S"]
        lifecycle = [facts for event, facts in of_source if event == "LIFECYCLE"]
        self.assertEqual(sorted(lifecycle[:2]), [(2, 0), (4, 0)])  # the guest's start, in either order
        self.assertEqual(lifecycle[2:], [(3, 1), (5, 3)])
        names = [event for event, facts in of_source if (event, facts) != ("LIFECYCLE", (4, 0))]
        self.assertEqual(names[1], "MIGRATION_ITERATION")
        self.assertLess(of_source.index(("MIGRATION_ITERATION", (1,))), of_source.index(("LIFECYCLE", (3, 1))))
        gone, completed = order.index(("S", "LIFECYCLE", (5, 3))), len(order) - 1
        self.assertEqual((order[completed][1], order[completed][2][0]["operation"]), ("JOB_COMPLETED", 5))
        self.assertLess(order.index(("D", "LIFECYCLE", (4, 1))), gone)

    async def record(self, letter: str, daemon: Daemon, order: list[tuple[str, str, tuple[Any, ...]]]) -> None:
        """Append a daemon's events to ``order``, labelled with ``letter``."""

        def on_event(received: DomainEvent) -> None:
            order.append((letter, received.event, received.facts))

        event_thread.acquire()
        self.addCleanup(event_thread.release)
        connection, lane = LibvirtConnection(daemon.uri, 5.0, EventQueue(reactor, on_event)), Lane(reactor)
        self.addCleanup(lambda: lane.finish(connection.close))
        await lane.call(connection.open)


@extended
class GuestTests(DaemonCase):
    """Other VM changes, and daemons that are busy, old or frozen."""

    async def test_memory_and_vcpu_hotplug_are_reported(self) -> None:
        sink = await self.listen_until_polled(settle="100ms", hotplug=True)
        sink.calls.clear()
        await self.do(self.source, lambda guest: guest.attachDevice(DIMM))
        # The event arrives first. The next poll adds the size, to the same change unless that has already ended.
        await sink.until(lambda: self.deltas(sink, "memory_delta_bytes") == [128 * 2**20])
        await sink.until(lambda: sink.in_progress() == ())
        # libvirt has no event for this one
        await self.do(self.source, lambda guest: guest.setVcpus(2))
        await sink.until(lambda: ("end", "vcpu", "done") in self.of_guest(sink))
        self.assertEqual(self.of_guest(sink)[0], ("begin", "memory"))
        self.assertEqual(set(self.of_guest(sink)), {(w, k, *o) for k in ("memory", "vcpu") for w, *o in PAIR})
        self.assertEqual(self.deltas(sink, "memory_delta_bytes"), [128 * 2**20])
        self.assertEqual(self.deltas(sink, "vcpu_delta"), [1])

    async def listen_until_polled(self, **options: object) -> RecordingSink:
        """Start the guest and an adapter, and return the sink once a poll has recorded the guest's size.

        The adapter finds a new size by comparing it with the previous poll. Only a poll can detect a suspend from
        before the adapter started, so its report shows that the first poll is complete.
        """
        await self.create(self.source)
        await self.do(self.source, lambda guest: guest.suspend())
        sink = await self.listen(self.source, members=[f"{GUEST}=node2"], **options)
        await sink.until_called("begin")
        await self.do(self.source, lambda guest: guest.resume())
        await sink.until_called("end")
        return sink

    def deltas(self, sink: RecordingSink, fact: str) -> list[object]:
        """Return the values of a fact in all ``begin`` and ``update`` calls."""
        reported = [call[2] for call in sink.calls if call[0] in ("begin", "update")]
        return [facts[fact] for facts in reported if fact in facts]

    async def test_save_and_restore_of_member_is_a_suspend(self) -> None:
        sink = await self.listen(self.source, members=[f"{GUEST_UUID}=node2"])
        await self.create(self.source)
        file = str(self.source.directory / "saved")
        await self.do(self.source, lambda guest: guest.save(file))
        self.assertEqual(self.of_guest(sink), [("begin", "suspend")])
        self.assertEqual(sink.of("begin")[0][-1], {"member": 2})

        def restore() -> None:
            with self.source.connection() as connection:
                connection.restore(file)

        await deferToThread(restore)
        await sink.until_called("end")
        self.assertEqual(self.of_guest(sink), [("begin", "suspend"), ("end", "suspend", "done")])

    async def test_pause_that_libvirt_did_not_request_fails(self) -> None:
        """QEMU stops like this after an internal error, and libvirt's event is that of a suspend."""
        await self.create(self.source)
        sink = await self.listen(self.source, members=[f"{GUEST}=node2"])
        stop = '{"execute": "stop"}'
        await self.do(self.source, lambda guest: import_module("libvirt_qemu").qemuMonitorCommand(guest, stop, 0))
        await sink.until_called("end")
        self.assertEqual(self.of_guest(sink), [("begin", "suspend"), ("end", "suspend", "failed")])

    @thorough
    async def test_completed_dump_still_being_written_does_not_begin_again(self) -> None:
        sink = await self.listen(self.source)
        await self.create(self.source)
        file = str(self.source.directory / "dump")
        os.mkfifo(file)  # writing to an unread FIFO blocks forever
        reading = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
        dumping = Deferred.fromCoroutine(self.do(self.source, lambda guest: guest.coreDump(file, 0)))
        jobs: list[dict[str, int]] = [{}]
        while jobs[-1].get("type") != libvirt.VIR_DOMAIN_JOB_COMPLETED:
            await self.do(self.source, lambda guest: jobs.append(guest.jobStats(0)))
        later = await self.listen(self.source)  # all its polls begin after the job has completed
        await deferLater(reactor, 0.5)  # several polls
        self.assertEqual(self.of_guest(later), [])
        await sink.until(lambda: sink.in_progress() == ())
        os.close(reading)
        await self.assertFailure(dumping, libvirt.libvirtError)

    @thorough
    async def test_suspend_from_before_start_is_reported(self) -> None:
        await self.create(self.source)
        await self.do(self.source, lambda guest: guest.suspend())
        sink = await self.listen(self.source, members=[f"{GUEST}=node2"])
        await sink.until_called("begin")
        self.assertEqual(self.of_guest(sink), [("begin", "suspend")])

    async def busy(self, connection: Any, count: int) -> Callable[[], Deferred[Any]]:
        """Create guests for which libvirt's queries block for 30 s. Return a function that unblocks them."""
        processes, blocked_calls = [], []
        for number in range(1, count + 1):
            name, uuid = f"busy{number}", f"44444444-4444-4444-8444-44444444444{number}"
            guest = await deferToThread(connection.createXML, guest_xml(name=name, uuid=uuid))
            (process,) = guest_processes(uuid)
            os.kill(process, signal.SIGSTOP)
            processes.append(process)
            # This call waits for QEMU, and blocks all others for the guest.
            blocked_calls.append(deferToThread(guest.memoryStats))

        def unblock() -> Deferred[Any]:
            self.assertEqual([each.called for each in blocked_calls], [False] * count)
            for process in processes:
                os.kill(process, signal.SIGCONT)
            return gatherResults(blocked_calls)

        return unblock

    @thorough
    async def test_busy_guest_does_not_block_polls_of_others(self) -> None:
        connection = await deferToThread(libvirt.open, self.source.uri)
        self.addCleanup(connection.close)
        unblock = await self.busy(connection, 1)
        sink = await self.listen_until_polled(hotplug=True, timeout="3s")
        await deferLater(reactor, 4)  # the query about the busy guest becomes overdue
        await self.do(self.source, lambda guest: guest.setVcpus(2))
        await sink.until(lambda: "vcpu" in [kind for kind, *_ in sink.of("begin")])
        self.assertEqual(sink.of("lost"), [])
        await unblock()

    @thorough
    async def test_too_many_busy_guests_are_reported_until_they_recover(self) -> None:
        connection = await deferToThread(libvirt.open, self.source.uri)
        self.addCleanup(connection.close)
        unblock = await self.busy(connection, adapter.INSPECTIONS_AT_ONCE + 1)
        sink = await self.listen(self.source, timeout="3s")
        await sink.until_called("lost")
        ((problem,), *_) = sink.of("lost")
        self.assertRegex(
            problem, r"libvirt is busy with busy\d, busy\d, busy\d and is not responding for other guests$"
        )
        await unblock()
        await sink.until_called("connected", 2)

    @thorough
    async def test_events_rejected_by_older_daemon_are_listed_and_others_work(self) -> None:
        socket = str(self.source.directory / "older")
        port = reactor.listenUNIX(socket, OlderDaemon(str(self.source.socket)))
        self.addCleanup(port.stopListening)
        sink = await self.listen(self.source, uri=f"qemu+unix:///session?socket={socket}", members=[f"{GUEST}=node2"])
        ((where,),) = sink.of("connected")
        self.assertIn("the daemon rejected these events: DEVICE_REMOVED, MEMORY_DEVICE_SIZE_CHANGE", where)
        await self.create(self.source)
        await self.do(self.source, lambda guest: guest.suspend())
        await sink.until_called("begin")
        self.assertEqual(self.of_guest(sink), [("begin", "suspend")])

    async def test_frozen_daemon_is_lost_then_reconnected_and_does_not_block_stop(self) -> None:
        await self.create(self.source)
        sink = await self.listen(self.source, members=[f"{GUEST}=node2"], timeout="3s")
        self.source.freeze()
        await sink.until_called("lost")
        self.assertEqual(sink.of("lost")[0], ("no response within 3s",))
        self.source.thaw()
        await sink.until_called("connected", 2)
        await self.do(self.source, lambda guest: guest.suspend())
        await sink.until_called("begin")
        self.source.freeze()
        self.addCleanup(self.source.thaw)


class OlderConnection(Protocol):
    """A proxy connection that simulates an older daemon, by replacing some event IDs with an invalid one."""

    UNKNOWN = (15, 26)
    REGISTER = 316  # REMOTE_PROC_CONNECT_DOMAIN_EVENT_CALLBACK_REGISTER_ANY

    def connectionMade(self) -> None:
        """Connect to the daemon."""
        self._received = b""
        self.daemon: Deferred[Any] = connectProtocol(UNIXClientEndpoint(reactor, self.factory.socket), Protocol())
        self.daemon.addCallback(self._forward)

    def _forward(self, daemon: Any) -> Any:
        daemon.dataReceived = self.transport.write
        daemon.connectionLost = lambda reason: self.transport.loseConnection()
        return daemon

    def dataReceived(self, data: bytes) -> None:
        """Forward complete messages: length, program, version, procedure, type, serial, status and payload."""
        self._received += data
        while len(self._received) >= 4 and len(self._received) >= (length := int.from_bytes(self._received[:4], "big")):
            message, self._received = self._received[:length], self._received[length:]
            procedure, event = (int.from_bytes(message[at : at + 4], "big") for at in (12, 28))
            if procedure == self.REGISTER and event in self.UNKNOWN:
                message = message[:28] + (99).to_bytes(4, "big") + message[32:]
            self.daemon.addCallback(self._send, message)

    def _send(self, daemon: Any, message: bytes) -> Any:
        daemon.transport.write(message)
        return daemon

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.daemon.addCallback(lambda daemon: daemon.transport.loseConnection())


class OlderDaemon(Factory):
    """A proxy in front of a libvirt daemon.

    :ivar socket: the path of the real daemon's socket.
    """

    protocol = OlderConnection
    noisy = False

    def __init__(self, socket: str) -> None:
        self.socket = socket


#: The sink calls for a change that completes.
PAIR = (("begin",), ("end", "done"))


@extended
class HookTests(DaemonCase, ClusterCase):
    """A real cluster whose node 2 is notified by the destination daemon's hook."""

    def setUp(self) -> Deferred[Any]:
        ClusterCase.setUp(self)
        return DaemonCase.setUp(self)

    @thorough
    async def test_hook_announces_incoming_migration(self) -> None:
        cluster = await deferToThread(self.start)
        await self.install("30s", cluster[2].api.url, "--expect", "10m")
        await self.create(self.source)
        await deferToThread(migrate, self.source, self.destination)
        changes = cluster[2].api.get("/v1/inactive").field("changes", list)
        self.assertEqual([(each["kind"], each["confirmed"]) for each in changes], [("migrate_in", True)])
        # No hook runs at the end of a successful migration, and this node has no libvirt adapter.
        self.assertEqual(changes[0]["outcome"], None)
        (note,) = (self.destination.directory / "state").iterdir()
        self.assertEqual(json.loads(note.read_text())["change_id"], changes[0]["change_id"])
        await self.do(self.destination, lambda guest: guest.destroy())
        await deferToThread(self.wait_until, "the change is over", lambda: self.outcomes() == ["failed"])

    @thorough
    async def test_adapter_takes_over_change_from_hook(self) -> None:
        cluster = self.make()
        text = f"adapters:\n  - plugin: libvirt\n    options: {{uri: '{self.destination.uri}', interval: 100ms}}\n"
        with cluster[2].config.open("a") as config:
            config.write(text)
        await self.install("30s", cluster[2].api.url, "--expect", "10m")
        await deferToThread(self.run_cluster)
        await self.create(self.source, memory_mib=1500)
        await deferToThread(migrate, self.source, self.destination, 1)
        await deferToThread(self.wait_until, "both have ended", lambda: self.outcomes() == ["done", "done"])
        by_hook, by_adapter = cluster[2].api.get("/v1/inactive").field("changes", list)
        self.assertEqual((by_hook["kind"], by_hook["source"], by_hook["confirmed"]), ("migrate_in", "hook", True))
        self.assertEqual((by_adapter["kind"], by_adapter["source"]), ("migrate_in", "libvirt"))
        ended = {each["began"] + each["actual_ms"] / 1000: each["source"] for each in (by_hook, by_adapter)}
        self.assertEqual([ended[end_s] for end_s in sorted(ended)], ["hook", "libvirt"])

    async def test_hook_blocks_migration_until_cluster_confirms(self) -> None:
        cluster = await deferToThread(self.start)
        await self.install("30s", cluster[2].api.url)
        source = await self.listen(self.source)
        await self.create(self.source)
        for other in (1, 3):
            cluster[other].freeze()
        moving = deferToThread(migrate, self.source, self.destination)
        await source.until_called("begin")  # libvirt has started, and is waiting for the hook
        await deferToThread(self.wait_until, "the hook is running", lambda: self.daemon_runs_hook())
        self.assertEqual(guest_processes(GUEST_UUID, "-incoming"), [])
        self.assertFalse(moving.called)
        for other in (1, 3):
            cluster[other].thaw()
        await moving
        self.assertEqual(await deferToThread(self.guests_at_destination), [GUEST])
        (change,) = cluster[2].api.get("/v1/inactive").field("changes", list)
        self.assertEqual((change["kind"], change["confirmed"]), ("migrate_in", True))
        await self.do(self.destination, lambda guest: guest.destroy())

    async def test_veto_leaves_guest_at_source(self) -> None:
        cluster = await deferToThread(self.start)
        await self.install("5s", cluster[2].api.url, "--veto")
        await self.create(self.source)
        away = cluster[3].api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60000})
        self.assertIs(away.field("confirmed", bool), True)
        await self.assertFailure(deferToThread(migrate, self.source, self.destination), libvirt.libvirtError)
        self.assertEqual(await deferToThread(self.guests_at_destination), [])
        await self.do(self.source, lambda guest: self.assertTrue(guest.isActive()))
        self.assertEqual(self.outcomes(), ["cancelled"])
        cluster[3].api.send("DELETE", f"/v1/inactive/{away.field('change_id', int)}")

    @thorough
    async def test_offline_migration_leaves_no_change_in_progress(self) -> None:
        cluster = await deferToThread(self.start)
        await self.install("30s", cluster[2].api.url, "--expect", "10m")
        flags = libvirt.VIR_MIGRATE_OFFLINE | libvirt.VIR_MIGRATE_PERSIST_DEST | libvirt.VIR_MIGRATE_PEER2PEER

        def move_description() -> None:
            with self.source.connection() as connection:
                connection.defineXML(guest_xml()).migrateToURI3(self.destination.uri, {}, flags)

        await deferToThread(move_description)
        self.assertEqual(self.outcomes(), [])
        await self.do(self.destination, lambda guest: guest.create())
        self.assertEqual(self.outcomes(), ["cancelled"])

    @thorough
    async def test_hung_node_delays_migration_only_up_to_bound(self) -> None:
        cluster = await deferToThread(self.start)
        await self.install("500ms", cluster[2].api.url)
        await self.create(self.source)
        cluster[2].freeze()
        await deferToThread(migrate, self.source, self.destination)
        self.assertEqual(await deferToThread(self.guests_at_destination), [GUEST])
        self.assertEqual(list((self.destination.directory / "state").iterdir()), [])
        cluster[2].thaw()

    def guests_at_destination(self) -> list[str]:
        """Return the names of the destination's guests."""
        with self.destination.connection() as connection:
            return [domain.name() for domain in connection.listAllDomains()]

    def daemon_runs_hook(self) -> bool:
        """Return whether the destination's daemon is currently running its hook."""
        pid = self.destination.pid
        children = Path(f"/proc/{pid}/task").glob("*/children")
        return any(b"hooks/qemu.d" in _command(child) for path in children for child in path.read_text().split())

    async def install(self, bound: str, url: str, *options: str) -> None:
        """Install the hook for the destination's daemon, and restart the daemon."""
        await deferToThread(self.destination.kill)
        state = self.destination.directory / "state"
        words = [VBCAST, "hook", "libvirt", "--install", "--path", str(self.destination.hook)]
        words += ["--node", url, "--bound", bound, "--state", str(state), *options]
        subprocess.run(words, check=True, capture_output=True, timeout=60)
        await deferToThread(self.destination.start)

    def outcomes(self) -> list[str | None]:
        """Return the outcomes of node 2's VM changes."""
        return [each["outcome"] for each in self.cluster[2].api.get("/v1/inactive").field("changes", list)]


def _command(pid: str) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except FileNotFoundError:
        return b""  # the process has exited
