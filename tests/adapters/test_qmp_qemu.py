"""Tests of the ``qmp`` adapter against real QEMU, checking both QEMU's events and the adapter's reports.

The expected event orders are those of QEMU 7.2. They are asserted so that a change in a newer QEMU is noticed.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import maybeDeferred
from twisted.internet.endpoints import UNIXClientEndpoint
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater

from tests.adapters.qemu import Machine, QemuCase, reactor
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.tiers import thorough
from txvbcast.adapters.qmp import adapter as qmp

#: The event names to compare, each with the data field that distinguishes its events.
_MIGRATION = {"MIGRATION": "status", "STOP": "", "RESUME": ""}
_JOB = {"JOB_STATUS_CHANGE": "status", "STOP": "", "RESUME": ""}

_A_CPU = {"driver": "qemu64-x86_64-cpu", "id": "cpu1", "socket-id": 1, "core-id": 0, "thread-id": 0}
_SLOWLY = {"max-bandwidth": 100_000}
_MIB = 1 << 20


def qemu_events(machine: Machine, names: dict[str, str]) -> list[str]:
    """Return the machine's events with these names as strings, in order."""
    events = [event for event in machine.events if event.name in names]
    return [f"{event.name} {event.data.get(names[event.name], '')}".strip() for event in events]


def reports(sink: RecordingSink) -> list[str]:
    """Return the sink's calls as short strings, without updates or facts."""
    lines: list[str] = []
    for name, *rest in sink.calls:
        if name == "begin":
            lines.append(f"begin {rest[0]}" if rest[0] == rest[2] else f"begin {rest[0]} {rest[2]}")
        elif name == "end":
            lines.append(f"end {rest[0]}: {rest[1]}")
        elif name != "update":
            lines.append(name)
    return lines


class WatchedQemuCase(QemuCase):
    """A base class for tests that attach an adapter to each QEMU machine."""

    async def watch(self, address: str, **options: Any) -> RecordingSink:
        """Start an adapter for the QEMU at ``address``, and return its sink after the first poll."""
        adapter = qmp.make({"socket": address, **options}, adapter_context(reactor))
        assert isinstance(adapter, qmp.QmpAdapter)
        sink = RecordingSink()
        self.addCleanup(lambda: maybeDeferred(adapter.stop))
        adapter.start(sink)
        await self.until(lambda: adapter.has_polled)
        return sink

    async def until(self, condition: Callable[[], bool]) -> None:
        """Poll until ``condition`` is true."""
        while not condition():
            await deferLater(reactor, 0.005)

    async def assert_qemu_events(self, machine: Machine, steps: list[str]) -> None:
        """Assert QEMU's migration events, after waiting for them, since the adapter may receive them first."""
        await self.until(lambda: len(qemu_events(machine, _MIGRATION)) >= len(steps))
        self.assertEqual(qemu_events(machine, _MIGRATION), steps)

    async def pair(self, **source: Any) -> tuple[Machine, Machine, RecordingSink, RecordingSink]:
        """Start a source and a destination, and return them with their adapters' sinks."""
        first = await self.machine("source", **source)
        second = await self.machine("destination", incoming=True)
        return first, second, await self.watch(first.address), await self.watch(second.address)


@thorough
class MigrationTests(WatchedQemuCase):
    """Live migrations over loopback."""

    async def test_completed_migration_is_reported_on_both_sides(self) -> None:
        source, destination, out, into = await self.pair(guest=self.guest(), fill_mib=16)
        await source.begin_migration_to(destination)
        await into.until_called("end")
        await out.until_called("end")
        expected = ["MIGRATION setup", "MIGRATION active", "STOP", "MIGRATION completed"]
        await self.assert_qemu_events(source, expected)
        await self.assert_qemu_events(destination, ["MIGRATION active", "RESUME", "MIGRATION completed"])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: done"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: done"])
        self.assertEqual(await destination.shell("echo it runs"), "it runs")

    async def test_migration_is_reported_before_guest_stops(self) -> None:
        source, destination, out, _ = await self.pair()
        await source.execute("migrate-set-parameters", _SLOWLY)
        await source.begin_migration_to(destination)
        await out.until_called("begin")
        self.assertEqual(source.of("STOP"), [])
        begun = ("begin", "migrate_out", {"memory_bytes": 256 * _MIB}, "migrate_out", False, {})
        self.assertEqual(out.calls[1], begun)
        await source.execute("migrate-set-parameters", {"max-bandwidth": 1 << 30})
        await out.until_called("end")
        self.assertEqual(out.of("end"), [("migrate_out", "done")])

    @thorough
    async def test_facts_are_updated_and_include_dirty_rate_from_second_pass(self) -> None:
        source, destination, out, _ = await self.pair(guest=self.guest(), fill_mib=16)
        # The migration never converges, because the guest dirties more than can be sent in a millisecond.
        await source.execute("migrate-set-parameters", {"max-bandwidth": 20 * _MIB, "downtime-limit": 1})
        source.send_shell(
            "while :; do dd if=/dev/urandom of=/tmp/filled bs=64k count=64 conv=notrunc; done 2>/dev/null"
        )
        await source.begin_migration_to(destination)
        await out.until(lambda: any("dirty_bytes_per_s" in facts for _, facts in out.of("update")))
        updates = [facts for _, facts in out.of("update")]
        self.assertLessEqual({"memory_bytes", "remaining_bytes"}, updates[0].keys())
        self.assertNotIn("dirty_bytes_per_s", updates[0])
        self.assertNotIn("downtime_s", updates[0])
        self.assertIn("bandwidth_bytes_per_s", updates[-1])
        self.assertIn("downtime_s", updates[-1])
        self.assertTrue(all(0 <= facts["remaining_bytes"] <= facts["memory_bytes"] for facts in updates))
        second_pass = [facts["remaining_bytes"] for facts in updates if "dirty_bytes_per_s" in facts]
        self.assertLess(second_pass[0], updates[0]["remaining_bytes"])
        await source.execute("migrate_cancel")
        await out.until_called("end")

    @thorough
    async def test_cancelled_migration_is_reported_on_both_sides(self) -> None:
        source, destination, out, into = await self.pair()
        await source.execute("migrate-set-parameters", _SLOWLY)
        await source.begin_migration_to(destination)
        await source.until_event("MIGRATION", status="active")
        await into.until_called("begin")
        await source.execute("migrate_cancel")
        await out.until_called("end")
        await into.until_called("lost")
        expected = ["MIGRATION setup", "MIGRATION active", "MIGRATION cancelling", "MIGRATION cancelled"]
        await self.assert_qemu_events(source, expected)
        await self.assert_qemu_events(destination, ["MIGRATION active", "MIGRATION failed"])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: cancelled"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: failed", "lost"])
        self.assertEqual(into.of("lost"), [(f"{destination.address}: QEMU closed the connection",)])

    @thorough
    async def test_killed_destination_fails_migration(self) -> None:
        source, destination, out, _ = await self.pair()
        await source.execute("migrate-set-parameters", _SLOWLY)
        await source.begin_migration_to(destination)
        await source.until_event("MIGRATION", status="active")
        destination.signal("KILL")
        await out.until_called("end")
        await self.assert_qemu_events(source, ["MIGRATION setup", "MIGRATION active", "MIGRATION failed"])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: failed"])

    async def held_before_switchover(self) -> tuple[Machine, Machine, RecordingSink, RecordingSink]:
        """Start a migration, and return once the guest is paused just before switchover."""
        source, destination, out, into = await self.pair()
        for machine in (source, destination):
            await machine.enable("pause-before-switchover")
        await source.begin_migration_to(destination)
        await source.until_event("MIGRATION", status="pre-switchover")
        return source, destination, out, into

    @thorough
    async def test_migration_held_before_switchover_completes(self) -> None:
        source, destination, out, into = await self.held_before_switchover()
        await source.execute("migrate-continue", {"state": "pre-switchover"})
        await out.until_called("end")
        await into.until_called("end")
        before = ["MIGRATION setup", "MIGRATION active", "STOP", "MIGRATION pre-switchover"]
        await self.assert_qemu_events(source, [*before, "MIGRATION device", "MIGRATION completed"])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: done"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: done"])

    @thorough
    async def test_migration_cancelled_before_switchover_is_cancelled(self) -> None:
        source, _, out, _ = await self.held_before_switchover()
        await source.execute("migrate_cancel")
        await out.until_called("end")
        await source.until_event("MIGRATION", status="cancelled")
        after = ["MIGRATION cancelling", "RESUME", "MIGRATION cancelled"]
        self.assertEqual(qemu_events(source, _MIGRATION)[-3:], after)
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: cancelled"])

    @thorough
    async def test_failure_after_switchover_reports_no_separate_freeze(self) -> None:
        """The guest stays paused slightly longer than the migration lasts."""
        source, destination, out, _ = await self.held_before_switchover()
        destination.signal("KILL")
        await destination.until(lambda: destination.ended, "ends")
        await source.execute("migrate-continue", {"state": "pre-switchover"})
        await out.until_called("end")
        await source.until_event("RESUME")
        self.assertEqual(qemu_events(source, _MIGRATION)[-3:], ["MIGRATION device", "MIGRATION failed", "RESUME"])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: failed"])

    @thorough
    async def test_paused_guest_is_frozen_on_both_sides_of_migration(self) -> None:
        source, destination, out, into = await self.pair()
        await source.execute("stop")
        await source.begin_migration_to(destination)
        await out.until_called("end", 2)
        await into.until_called("begin", 2)
        await self.assert_qemu_events(destination, ["MIGRATION active", "MIGRATION completed"])
        begun = ["connected", "begin freeze", "begin migrate_out"]
        self.assertEqual(reports(out), [*begun, "end migrate_out: done", "end freeze: done"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: done", "begin freeze"])
        await destination.execute("cont")
        await into.until_called("end", 2)
        self.assertEqual(reports(into)[-1], "end freeze: done")

    @thorough
    async def test_post_copy_ends_at_destination_before_source(self) -> None:
        source, destination, out, into = await self.pair(guest=self.guest(), fill_mib=16)
        await self.begin_post_copy(source, destination)
        await into.until_called("end")
        self.assertEqual(out.of("end"), [])
        await out.until_called("end")
        before = ["MIGRATION setup", "MIGRATION active", "MIGRATION postcopy-active"]
        await self.assert_qemu_events(source, [*before, "STOP", "MIGRATION completed"])
        expected = ["MIGRATION active", "MIGRATION postcopy-active", "RESUME", "MIGRATION completed"]
        await self.assert_qemu_events(destination, expected)
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: done"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: done"])

    @thorough
    async def test_interrupted_post_copy_begins_again_at_destination_and_fails_at_source(self) -> None:
        source, destination, out, into = await self.pair(guest=self.guest(), fill_mib=16)
        await self.begin_post_copy(source, destination)
        await into.until_called("end")
        await source.execute("migrate-pause")
        await into.until_called("begin", 2)
        await out.until_called("end")
        begun = ["connected", "begin migrate_in", "end migrate_in: done", "begin migrate_in"]
        self.assertEqual(reports(into), begun)
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: failed"])

    async def begin_post_copy(self, source: Machine, destination: Machine) -> None:
        """Start a post-copy migration that is throttled to take several seconds."""
        for machine in (source, destination):
            await machine.enable("postcopy-ram")
        bandwidth = {"max-bandwidth": 10 * _MIB, "max-postcopy-bandwidth": 10 * _MIB}
        await source.execute("migrate-set-parameters", bandwidth)
        await source.begin_migration_to(destination)
        await source.until_event("MIGRATION", status="active")
        await source.execute("migrate-start-postcopy")

    @thorough
    async def test_waiting_destination_reports_nothing_until_source_connects(self) -> None:
        source = await self.machine("source")
        destination = await self.machine("destination", "-incoming", "defer")
        into = await self.watch(destination.address)
        await destination.execute("migrate-incoming", {"uri": "tcp:127.0.0.1:0"})
        await destination.until_event("MIGRATION", status="setup")
        self.assertEqual(reports(into), ["connected"])
        await source.begin_migration_to(destination)
        await into.until_called("end")
        await destination.until_event("MIGRATION", status="active")
        self.assertEqual(qemu_events(destination, _MIGRATION)[:2], ["MIGRATION setup", "MIGRATION active"])
        self.assertEqual(reports(into), ["connected", "begin migrate_in", "end migrate_in: done"])

    @thorough
    async def test_resumed_source_can_migrate_again(self) -> None:
        source, first, out, _ = await self.pair()
        second = await self.machine("second", incoming=True)
        await source.begin_migration_to(first)
        await out.until_called("end")
        await source.until_event("MIGRATION", status="completed")
        await self.until_run_state(source, "postmigrate")
        await source.execute("cont")
        await source.begin_migration_to(second)
        await out.until_called("end", 2)
        expected_reports = ["begin migrate_out", "end migrate_out: done"]
        self.assertEqual(reports(out), ["connected", *expected_reports, *expected_reports])

    @thorough
    async def test_migration_from_before_start_is_tracked_by_polls(self) -> None:
        """QEMU does not allow migration events to be enabled during a migration."""
        source, destination = await self.machine("source"), await self.machine("destination", incoming=True)
        await source.execute("migrate-set-parameters", _SLOWLY)
        await source.begin_migration_to(destination)
        out = await self.watch(source.address)
        await out.until_called("begin")
        await source.execute("migrate_cancel")
        await out.until_called("end")
        self.assertEqual(source.of("MIGRATION"), [])
        self.assertEqual(reports(out), ["connected", "begin migrate_out", "end migrate_out: cancelled"])

    async def until_run_state(self, machine: Machine, status: str) -> None:
        """Poll until the machine reaches a run state for which QEMU sends no event."""
        while (await machine.execute("query-status"))["status"] != status:
            await deferLater(reactor, 0.005)


@thorough
class PauseTests(WatchedQemuCase):
    """Pauses, suspends and VM snapshots."""

    async def test_stop_and_cont_are_a_freeze(self) -> None:
        machine = await self.machine("machine")
        sink = await self.watch(machine.address, member="node3")
        await machine.execute("stop")
        await machine.execute("cont")
        await sink.until_called("end")
        self.assertEqual(reports(sink), ["connected", "begin freeze", "end freeze: done"])
        self.assertEqual(sink.of("begin"), [("freeze", {"memory_bytes": 256 * _MIB}, "freeze", False, {"member": 3})])

    @thorough
    async def test_stop_from_before_start_is_reported(self) -> None:
        machine = await self.machine("machine")
        await machine.execute("stop")
        sink = await self.watch(machine.address)
        self.assertEqual(reports(sink), ["connected", "begin freeze"])

    @thorough
    async def test_guest_sleep_is_a_suspend(self) -> None:
        machine = await self.machine("machine", guest=self.guest())
        sink = await self.watch(machine.address)
        machine.send_shell("echo mem > /sys/power/state")
        await sink.until_called("begin")
        await machine.execute("system_wakeup")
        await sink.until_called("end")
        self.assertEqual(reports(sink), ["connected", "begin suspend", "end suspend: done"])
        await machine.until_event("WAKEUP")
        self.assertEqual([event.name for event in machine.events], ["SUSPEND", "WAKEUP"])

    async def disk(self, machine: Machine) -> str:
        """Add a disk that supports snapshots, and return its node name."""
        path = str(self.folder / "disk.qcow2")
        await self.job(machine, "blockdev-create", options={"driver": "file", "filename": path, "size": 0})
        await machine.execute("blockdev-add", {"driver": "file", "node-name": "file", "filename": path})
        options = {"driver": "qcow2", "file": "file", "size": 64 * _MIB}
        await self.job(machine, "blockdev-create", options=options)
        await machine.execute("blockdev-add", {"driver": "qcow2", "node-name": "qcow2", "file": "file"})
        return "qcow2"

    async def job(self, machine: Machine, command: str, **arguments: object) -> list[str]:
        """Run a job to completion, and return the events that it caused."""
        machine.events.clear()
        await machine.execute(command, {"job-id": "job0", **arguments})
        await machine.until_event("JOB_STATUS_CHANGE", status="concluded")
        await machine.execute("job-dismiss", {"id": "job0"})
        await machine.until_event("JOB_STATUS_CHANGE", status="null")
        return qemu_events(machine, _JOB)

    async def test_snapshot_save_and_load_are_reported_but_delete_is_not(self) -> None:
        machine = await self.machine("machine")
        sink = await self.watch(machine.address)
        disk = await self.disk(machine)
        self.assertEqual(reports(sink), ["connected"])  # creating the disk is not a VM change
        snapshot = {"tag": "one", "vmstate": disk, "devices": [disk]}
        begun = [f"JOB_STATUS_CHANGE {status}" for status in ("created", "running")]
        ended = [f"JOB_STATUS_CHANGE {status}" for status in ("waiting", "pending", "concluded", "null")]
        events = await self.job(machine, "snapshot-save", **snapshot)
        self.assertEqual(events, [*begun, "STOP", "RESUME", *ended])
        events = await self.job(machine, "snapshot-load", **snapshot)
        self.assertEqual(events, [*begun, "STOP", "RESUME", *ended])
        await self.job(machine, "snapshot-delete", tag="one", devices=[disk])
        expected_reports = ["begin snapshot job:job0", "end job:job0: done"]
        self.assertEqual(reports(sink), ["connected", *expected_reports, *expected_reports])

    @thorough
    async def test_savevm_is_reported_as_freeze_and_migration(self) -> None:
        """QEMU implements it without a job, as a migration of a stopped guest."""
        machine = await self.machine("machine", guest=self.guest())
        sink = await self.watch(machine.address)
        disk = await self.disk(machine)
        await machine.execute("device_add", {"driver": "virtio-blk-pci", "drive": disk, "id": "disk1"})
        machine.events.clear()
        await machine.execute("device_del", {"id": "disk0"})
        await machine.until_event("DEVICE_DELETED", device="disk0")
        await machine.execute("blockdev-del", {"node-name": "disk"})
        output = await machine.execute("human-monitor-command", {"command-line": "savevm one"})
        self.assertEqual(output, "")
        await sink.until_called("end", 2)
        events = ["STOP", "MIGRATION setup", "MIGRATION completed", "RESUME"]
        await self.assert_qemu_events(machine, events)
        begun = ["connected", "begin freeze", "begin migrate_out"]
        self.assertEqual(reports(sink), [*begun, "end migrate_out: done", "end freeze: done"])

    @thorough
    async def test_failed_snapshot_load_is_followed_by_freeze(self) -> None:
        """QEMU leaves the guest stopped."""
        machine = await self.machine("machine")
        sink = await self.watch(machine.address)
        disk = await self.disk(machine)
        events = await self.job(machine, "snapshot-load", tag="none", vmstate=disk, devices=[disk])
        self.assertEqual(events[2:4], ["STOP", "JOB_STATUS_CHANGE aborting"])
        await machine.execute("cont")
        await sink.until_called("end", 2)
        begun = ["connected", "begin snapshot job:job0", "begin freeze"]
        self.assertEqual(reports(sink), [*begun, "end job:job0: failed", "end freeze: done"])

    @thorough
    async def test_stop_during_unrelated_job_is_a_freeze(self) -> None:
        machine = await self.machine("machine")
        disk = await self.disk(machine)
        spare = {"driver": "null-co", "node-name": "spare", "size": 64 * _MIB}
        await machine.execute("blockdev-add", spare)
        mirror = {"device": disk, "target": "spare", "sync": "none", "job-id": "mirror"}
        await machine.execute("blockdev-mirror", mirror)
        sink = await self.watch(machine.address)
        await machine.execute("stop")
        await sink.until_called("begin")
        self.assertEqual(reports(sink), ["connected", "begin freeze"])


@thorough
class HotplugTests(WatchedQemuCase):
    """Hardware changes while the guest runs."""

    async def plugged(self, **options: Any) -> tuple[Machine, RecordingSink]:
        """Start a machine with a guest, and an adapter with ``hotplug`` enabled."""
        machine = await self.machine("machine", guest=self.guest())
        return machine, await self.watch(machine.address, **{"hotplug": True, "settle": "3s", **options})

    async def test_balloon_resize_is_one_memory_change(self) -> None:
        machine, sink = await self.plugged()
        await machine.execute("balloon", {"value": 200 * _MIB})
        await sink.until_called("end")
        self.assertEqual(machine.of("BALLOON_CHANGE")[-1].data, {"actual": 200 * _MIB})
        self.assertEqual(reports(sink), ["connected", "begin memory balloon", "end balloon: done"])
        final = {"memory_bytes": 200 * _MIB, "memory_delta_bytes": -56 * _MIB}
        self.assertEqual(sink.of("update")[-1:], [("balloon", final)])

    async def test_cpu_plug_and_unplug_are_reported(self) -> None:
        machine, sink = await self.plugged(settle="100ms")
        await machine.execute("device_add", _A_CPU)
        await sink.until_called("end")
        await machine.shell("echo 1 > /sys/devices/system/cpu/cpu1/online")
        await machine.execute("device_del", {"id": "cpu1"})
        await sink.until_called("end", 2)
        await machine.until_event("ACPI_DEVICE_OST", times=3)
        slots = [event.data["info"] for event in machine.of("ACPI_DEVICE_OST")]
        self.assertEqual([(slot["source"], slot["status"]) for slot in slots], [(1, 0), (3, 132), (3, 0)])
        expected_reports = ["begin vcpu slot:CPU:1", "end slot:CPU:1: done"]
        self.assertEqual(reports(sink), ["connected", *expected_reports, *expected_reports])
        self.assertEqual([facts for _, facts, *_ in sink.of("begin")], [{"vcpu_delta": 1}, {"vcpu_delta": -1}])

    @thorough
    async def test_memory_plug_and_unplug_are_reported(self) -> None:
        """Whether the unplug succeeds depends on what the guest has stored in that memory."""
        machine, sink = await self.plugged()
        backend = {"qom-type": "memory-backend-ram", "id": "more", "size": 128 * _MIB}
        await machine.execute("object-add", backend)
        await machine.execute("device_add", {"driver": "pc-dimm", "id": "dimm1", "memdev": "more"})
        await sink.until_called("end")
        plugged = {"memory_bytes": 384 * _MIB, "memory_delta_bytes": 128 * _MIB}
        self.assertEqual(sink.of("update"), [("slot:DIMM:0", plugged)])
        await machine.execute("device_del", {"id": "dimm1"})
        await sink.until_called("end", 2)
        await machine.until_event("ACPI_DEVICE_OST", times=3)
        slots = [event.data["info"] for event in machine.of("ACPI_DEVICE_OST")]
        self.assertEqual([(slot["source"], slot["status"]) for slot in slots[:2]], [(1, 0), (3, 132)])
        begun, outcome = "begin memory slot:DIMM:0", "failed" if slots[2]["status"] else "done"
        self.assertEqual(
            reports(sink), ["connected", begun, "end slot:DIMM:0: done", begun, f"end slot:DIMM:0: {outcome}"]
        )

    @thorough
    async def test_network_card_removal_is_reported(self) -> None:
        machine, sink = await self.plugged(settle="100ms")
        await machine.execute("device_del", {"id": "net0"})
        await sink.until_called("end")
        self.assertEqual(reports(sink), ["connected", "begin device device:net0", "end device:net0: done"])
        self.assertEqual([event.data.get("device") for event in machine.events], [None, "net0"])

    @thorough
    async def test_hotplug_is_ignored_unless_enabled(self) -> None:
        machine, sink = await self.plugged(hotplug=False)
        await machine.execute("device_add", _A_CPU)
        await machine.until_event("ACPI_DEVICE_OST")
        await machine.execute("stop")
        await sink.until_called("begin")
        self.assertEqual(reports(sink), ["connected", "begin freeze"])


@thorough
class ReconnectTests(WatchedQemuCase):
    """QEMU processes that are replaced or hang."""

    @thorough
    async def test_adapter_follows_guest_across_migrations(self) -> None:
        wanderer = await self.wanderer()
        sink = await self.watch(wanderer.address)
        await wanderer.move(partial(sink.until_called, "end"))
        await sink.until_called("connected", 2)
        await wanderer.move(partial(sink.until_called, "end"))
        await sink.until_called("connected", 3)
        once = ["begin migrate_out", "end migrate_out: done", "lost", "connected"]
        self.assertEqual(reports(sink), ["connected", *once, *once])

    @thorough
    async def test_reconnect_ends_old_qemus_change_and_begins_new_ones(self) -> None:
        first = await self.machine("first")
        sink = await self.watch(first.address)
        destination = await self.machine("destination", incoming=True)
        await first.execute("migrate-set-parameters", _SLOWLY)
        await first.begin_migration_to(destination)
        await sink.until_called("begin")
        await first.stop()
        second = await self.machine("second", "-S")
        first.socket.unlink(missing_ok=True)
        first.socket.symlink_to(second.socket)
        await second.execute("cont")
        await second.execute("stop")
        await sink.until_called("end")
        expected = ["connected", "begin migrate_out", "lost"]
        self.assertEqual(
            [line for line in reports(sink) if line != "lost"],
            ["connected", "begin migrate_out", "connected", "begin freeze", "end migrate_out: failed"],
        )
        self.assertEqual(reports(sink)[:3], expected)

    async def test_hung_qemu_times_out_and_adapter_reconnects(self) -> None:
        machine = await self.machine("machine")
        sink = await self.watch(machine.address, timeout="2s", poll_idle="100ms")
        machine.signal("STOP")
        await sink.until_called("lost", 2)
        machine.signal("CONT")
        await sink.until_called("connected", 2)
        problems = [problem.partition(": ")[2] for (problem,) in sink.of("lost")]
        self.assertIn("no response to query-", problems[0])
        self.assertIn("no greeting within 2s", problems[1])

    @thorough
    async def test_occupied_socket_is_reported_until_free(self) -> None:
        """QEMU serves only one client at a time on a socket."""
        machine = await self.machine("machine")
        other = await UNIXClientEndpoint(reactor, str(machine.socket)).connect(Factory.forProtocol(Protocol))
        adapter = qmp.make({"socket": machine.address, "timeout": "200ms"}, adapter_context(reactor))
        sink = RecordingSink()
        self.addCleanup(lambda: maybeDeferred(adapter.stop))
        adapter.start(sink)
        await sink.until_called("lost")
        other.transport.loseConnection()
        await sink.until_called("connected")
        self.assertIn("no greeting within 200ms", sink.of("lost")[0][0])
