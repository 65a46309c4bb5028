"""Tests of the ``libvirt`` adapter that need no daemon: options, event handling, failures, libvirt's test driver."""

import itertools
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

import yaml
from twisted.internet import reactor
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock, deferLater
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest

from tests import ROOT
from tests.adapters.libvirt_daemons import libvirt, require
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.docs.pages import DOCS, blocks
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.adapters.polling import BACK_OFF_S_MAX

UUID = "6695eb01-f6a4-8304-79aa-97f2502e193f"
OTHER = "11111111-1111-4111-8111-111111111111"
MISSING = "" if libvirt else "the Python module libvirt is not installed"
LIFECYCLE = "LIFECYCLE"
#: The details of a SUSPENDED event for an I/O error, a watchdog, and a failure to resume the guest.
FAULT_EVENTS = (2, 3, 6)

if libvirt:
    from txvbcast.adapters.libvirt import adapter
    from txvbcast.adapters.libvirt.connection import DomainEvent, GuestState, LibvirtConnection
    from txvbcast.adapters.libvirt.settings import Subject, read_settings, watcher_settings
    from txvbcast.adapters.libvirt.threads import EVENTS_MAX, EventQueue, EventThread, Lane, event_thread
    from txvbcast.adapters.libvirt.tracker import GUESTS_PER_POLL_MAX, ChangeTracker
    from txvbcast.adapters.libvirt.translation import device_kind, job_facts, job_kind

    HOST = Subject(is_host=True)
    MEMBER = Subject(is_host=False, member=2)
    WITHIN = Subject(is_host=False)


@extended
class LibvirtCase(unittest.TestCase):
    """A base class for tests that need libvirt's Python module."""

    timeout = 60

    def setUp(self) -> None:
        require(MISSING)


class OptionsTests(LibvirtCase):
    """Option parsing."""

    def rejection(self, **options: object) -> str:
        return str(self.assertRaises(ValueError, read_settings, options, adapter_context(None)))

    def test_defaults_watch_all_guests_as_host(self) -> None:
        settings = read_settings({}, adapter_context(None))
        self.assertEqual(settings.uri, "qemu:///system")
        self.assertEqual(settings.subject(UUID, "any"), HOST)
        self.assertEqual((settings.interval_s, settings.timeout_s, settings.settle_s), (0.5, 20.0, 1.0))

    def test_domains_select_guests_by_name_or_uuid(self) -> None:
        settings = read_settings({"domains": ["web1", UUID]}, adapter_context(None))
        self.assertEqual(settings.subject(OTHER, "web1"), HOST)
        self.assertEqual(settings.subject(UUID, "web2"), HOST)
        self.assertEqual(settings.subject(OTHER, "web2"), None)

    def test_members_map_guests_to_nodes(self) -> None:
        settings = read_settings({"members": ["web2=node2", f"{UUID}=node3"]}, adapter_context(None))
        self.assertEqual(settings.subject(OTHER, "web2"), MEMBER)
        self.assertEqual(settings.subject(UUID, "web3"), Subject(is_host=False, member=3))
        self.assertEqual(settings.subject(OTHER, "web4"), HOST)

    def test_node_inside_guest_ignores_other_guests_by_default(self) -> None:
        settings = read_settings({"members": ["web1=node1"]}, adapter_context(None))
        self.assertEqual(settings.subject(OTHER, "web1"), WITHIN)
        self.assertEqual(settings.subject(OTHER, "web2"), None)

    def test_invalid_options_are_rejected(self) -> None:
        self.assertIn("url: unknown option; expected one of: members, uri", self.rejection(url="x"))
        self.assertIn("members: expected GUEST=MEMBER, got 'web1'", self.rejection(members=["web1"]))
        self.assertIn("members: expected GUEST=MEMBER, got '=node1'", self.rejection(members=["=node1"]))
        self.assertIn("unknown member 'node9'; expected one of: node1, node2", self.rejection(members=["a=node9"]))
        self.assertIn("interval: expected at least 0.05s", self.rejection(interval="1ms"))
        self.assertIn("domains: expected a list of strings", self.rejection(domains="*"))
        self.assertIn("keepalive: ", self.rejection(keepalive="5"))
        self.assertIn("domains: no guests to watch; set domains or members", self.rejection(domains=[]))


class MissingTests(unittest.TestCase):
    """A machine without libvirt's Python module."""

    def test_missing_module_is_reported_with_link_to_docs(self) -> None:
        program = (
            "import sys; sys.modules['libvirt'] = None; from tests.adapters.recording_sink import adapter_context\n"
            "from txvbcast.adapters import BUILT_IN; BUILT_IN['libvirt'].make({}, adapter_context(None))"
        )
        ran = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, timeout=WAIT_S)
        (reports,) = ran.stderr.splitlines()[-1:]
        self.assertRegex(
            reports, "^ValueError: this adapter needs a library that is not installed: .*libvirt.*; see docs/adapters"
        )
        self.assertIn('pip install "libvirt-python==', (DOCS / "adapters" / "libvirt.md").read_text())


def rows(page: str, first: str) -> list[list[str]]:
    """Return the body cells of the Markdown table whose first column header is ``first``."""
    _, _, rest = page.partition(f"| {first} |")
    lines = itertools.takewhile(lambda line: line.startswith("|"), rest.splitlines()[2:])
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


class DocsTests(LibvirtCase):
    """``docs/adapters/libvirt.md`` agrees with the code."""

    def setUp(self) -> None:
        super().setUp()
        self.page = (DOCS / "adapters" / "libvirt.md").read_text()

    def test_documented_examples_are_valid(self) -> None:
        examples = blocks(self.page, "yaml")
        self.assertEqual(len(examples), 2)
        for example in examples:
            for wanted in yaml.safe_load(example)["adapters"]:
                read_settings(wanted["options"], adapter_context(None))
                instance = adapter.make(wanted["options"], adapter_context(Clock()))
                self.assertLessEqual(set(wanted.get("kinds", ())), set(instance.kinds))

    def test_documented_options_and_defaults_match(self) -> None:
        table = rows(self.page, "option")
        refused = self.assertRaises(ValueError, read_settings, {"x": 1}, adapter_context(None))
        known = str(refused).rpartition(": ")[2].split(", ")
        self.assertEqual(sorted(row[0] for row in table), sorted(known))
        documented = {row[0]: yaml.safe_load(row[1].split(";")[0].strip("`")) for row in table}
        self.assertEqual(read_settings(documented, adapter_context(None)), read_settings({}, adapter_context(None)))

    def test_documented_kinds_match(self) -> None:
        documented = [kind for row in rows(self.page, "kind") for kind in re.findall(r"`(\w+)`", row[0])]
        instance = adapter.make({"hotplug": True}, adapter_context(Clock()))
        self.assertEqual(sorted(documented), sorted(instance.kinds))


class TranslationTests(LibvirtCase):
    """Translation of libvirt's job statistics and device names."""

    def test_job_operations_map_to_kinds(self) -> None:
        """A backup (9) does not pause the guest, and libvirt has no statistics for a revert (7)."""
        kinds = {number: job_kind({"operation": number}, HOST) for number in range(11)}
        snapshots = dict.fromkeys((2, 6, 8), "snapshot")
        self.assertEqual(kinds, {**dict.fromkeys(range(11)), **snapshots, 5: "migrate_out"})
        self.assertEqual(job_kind({"operation": 2}, MEMBER), "suspend")
        self.assertEqual(job_kind({}, HOST), None)

    def test_job_statistics_convert_to_facts(self) -> None:
        """The statistics are from a real daemon, during a migration's second pass."""
        job = {
            "type": 2, "operation": 5, "memory_total": 403185664, "memory_remaining": 272044032,
            "memory_bps": 1048770, "memory_dirty_rate": 100, "memory_page_size": 4096, "memory_iteration": 2,
            "downtime": 20,
        }  # fmt: skip
        self.assertEqual(
            job_facts(job),
            {
                "memory_bytes": 403185664,
                "remaining_bytes": 272044032,
                "bandwidth_bytes_per_s": 1048770,
                "dirty_bytes_per_s": 409600,
                "downtime_s": 0.02,
            },
        )

    def test_zero_and_invalid_statistics_are_omitted(self) -> None:
        """Before the first pass everything is 0, and the downtime is only the configured limit."""
        job = {"type": 2, "operation": 5, "memory_total": 0, "memory_remaining": 0, "downtime": 300}
        self.assertEqual(job_facts(job), {})
        self.assertEqual(job_facts({"memory_total": "much", "memory_bps": -1, "downtime": None}), {})

    def test_only_bounded_job_has_expected_duration(self) -> None:
        self.assertEqual(job_facts({"type": 1, "time_remaining": 2500}), {"expected_s": 2.5})
        self.assertEqual(job_facts({"type": 2, "time_remaining": 2500}), {})

    def test_device_aliases_map_to_kinds(self) -> None:
        for alias, kind in (
            ("dimm0", "memory"), ("memdimm0", "memory"), ("net0", "network"), ("virtio-disk1", "storage"),
            ("scsi0-0-0-0", "storage"), ("hostdev0", "device"), ("ua-mine", "device"), ("", "device"),
        ):  # fmt: skip
            self.assertEqual(device_kind(alias), kind, alias)


class AdapterCase(LibvirtCase):
    """A base class for tests that feed events and guest states directly to a change tracker."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.sink = RecordingSink()

    def make(self, **options: object) -> ChangeTracker:
        settings = read_settings({"hotplug": True, **options}, adapter_context(self.clock))
        return ChangeTracker(settings, self.clock, self.sink)

    def reports(self) -> list[tuple[Any, ...]]:
        """Return the sink's calls in a short form, and clear them."""
        reports = []
        for name, *words in self.sink.calls:
            kind, _, uuid = words[2 if name == "begin" else 0].partition(" ")
            self.assertEqual(uuid, UUID)
            reports.append((name, kind, *(words[1:] if name != "begin" else (words[1], *words[4:]))))
        self.sink.calls.clear()
        return reports

    def send_event(self, tracker: ChangeTracker, event: str, *facts: object) -> None:
        tracker.on_event(DomainEvent(event, UUID, "web1", facts))

    def guest(self, **facts: Any) -> GuestState:
        return GuestState(**{"uuid": UUID, "name": "web1", "vcpus": 1, "job": {}, **facts})

    def poll(self, tracker: ChangeTracker, *guests: GuestState) -> list[tuple[Any, ...]]:
        """Simulate a poll that finds exactly these running guests, and return the resulting sink calls."""
        tracker.on_guest_list(guests, ())
        for guest in guests:
            tracker.on_guest_state(guest, ())
        return self.reports()


class EventTests(AdapterCase):
    """Handling of libvirt's guest events."""

    def test_incoming_migration_ends_when_guest_resumes(self) -> None:
        tracker = self.make()
        self.send_event(tracker, LIFECYCLE, 2, 1)
        self.assertEqual(self.reports(), [("begin", "migrate_in", {}, {})])
        self.send_event(tracker, LIFECYCLE, 4, 1)
        self.assertEqual(self.reports(), [("end", "migrate_in", "done")])

    def test_incoming_migration_fails_when_guest_stops(self) -> None:
        tracker = self.make()
        self.send_event(tracker, LIFECYCLE, 2, 1)
        self.send_event(tracker, LIFECYCLE, 5, 5)
        self.assertEqual(self.reports()[1:], [("end", "migrate_in", "failed")])

    def test_incoming_post_copy_lasts_until_memory_has_arrived(self) -> None:
        tracker = self.make()
        self.send_event(tracker, LIFECYCLE, 2, 1)
        self.send_event(tracker, LIFECYCLE, 4, 3)
        self.assertEqual(len(self.reports()), 1)
        self.send_event(tracker, LIFECYCLE, 4, 1)
        self.assertEqual(self.reports(), [("end", "migrate_in", "done")])

    def test_incoming_post_copy_fails_and_can_resume(self) -> None:
        """libvirt also reports the failure as a "resumed" event."""
        tracker = self.make()
        self.send_event(tracker, LIFECYCLE, 2, 1)
        self.send_event(tracker, LIFECYCLE, 4, 3)
        self.send_event(tracker, LIFECYCLE, 4, 4)
        self.assertEqual(self.reports()[1:], [("end", "migrate_in", "failed")])
        self.send_event(tracker, LIFECYCLE, 4, 3)  # virsh migrate --postcopy-resume
        self.send_event(tracker, LIFECYCLE, 4, 1)
        self.assertEqual(self.reports(), [("begin", "migrate_in", {}, {}), ("end", "migrate_in", "done")])

    def test_failed_outgoing_post_copy_is_not_a_suspend(self) -> None:
        """The source's guest stays paused, but it now runs at the destination or nowhere."""
        job = {"type": 2, "operation": 5}  # libvirt keeps the job, since the migration may be recovered
        for options in ({}, {"members": ["web1=node2"]}):
            tracker = self.make(**options)
            self.poll(tracker, self.guest(job=job))
            self.send_event(tracker, LIFECYCLE, 3, 7)
            self.send_event(tracker, LIFECYCLE, 3, 8)
            self.assertEqual(self.reports(), [("end", "migrate_out", "failed")])
            left = self.guest(job=job, paused=True, left_behind=True)
            self.assertEqual(self.poll(tracker, left), [])
            self.send_event(tracker, LIFECYCLE, 3, 7)  # virsh migrate --postcopy-resume
            self.assertEqual([name for name, *_ in self.poll(tracker, self.guest(job=job, paused=True))], ["begin"])
            self.assertEqual(self.poll(tracker, left), [("end", "migrate_out", "failed")])

    def test_outgoing_migration_ends_once_despite_two_end_events(self) -> None:
        tracker = self.make()
        for event, *facts in (
            ("MIGRATION_ITERATION", 1), (LIFECYCLE, 3, 1), ("MIGRATION_ITERATION", 2), (LIFECYCLE, 5, 3),
            ("JOB_COMPLETED", {"operation": 5}),
        ):  # fmt: skip
            self.send_event(tracker, event, *facts)
        self.assertEqual(self.reports(), [("begin", "migrate_out", {}, {}), ("end", "migrate_out", "done")])

    def test_failed_job_fails_migration(self) -> None:
        tracker = self.make()
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.send_event(tracker, "JOB_COMPLETED", {"operation": 5, "success": False, "errmsg": "no"})
        self.assertEqual(self.reports()[1:], [("end", "migrate_out", "failed")])

    def test_guest_crash_fails_migration(self) -> None:
        tracker = self.make()
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.send_event(tracker, LIFECYCLE, 5, 2)
        self.assertEqual(self.reports()[1:], [("end", "migrate_out", "failed")])

    def test_migration_is_cancelled_when_job_turns_out_to_be_snapshot(self) -> None:
        """A VM snapshot also copies memory, and only its completion event identifies it."""
        tracker = self.make()
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.send_event(tracker, "JOB_COMPLETED", {"operation": 6})
        self.assertEqual(self.reports()[1:], [("end", "migrate_out", "cancelled")])

    def test_memory_copy_of_paused_guest_is_not_a_migration(self) -> None:
        """A save is more likely, so the next poll decides."""
        tracker = self.make()
        self.poll(tracker, self.guest())
        self.send_event(tracker, LIFECYCLE, 3, 0)
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.assertEqual(self.reports(), [])

    def test_suspend_is_reported_for_member_but_not_for_host(self) -> None:
        host, member = self.make(), self.make(members=["web1=node2"])
        for detail in (0, 4, 5):
            self.send_event(host, LIFECYCLE, 3, detail)
            self.send_event(host, LIFECYCLE, 4, 0)
            self.assertEqual(self.reports(), [])
            self.send_event(member, LIFECYCLE, 3, detail)
            self.send_event(member, LIFECYCLE, 4, 0)
            self.assertEqual(self.reports(), [("begin", "suspend", {}, {"member": 2}), ("end", "suspend", "done")])

    def test_guest_sleep_is_a_suspend(self) -> None:
        tracker = self.make(members=["web1=node2"])
        self.send_event(tracker, LIFECYCLE, 7, 0)
        self.send_event(tracker, LIFECYCLE, 2, 4)
        self.assertEqual(self.reports(), [("begin", "suspend", {}, {"member": 2}), ("end", "suspend", "done")])

    def test_snapshot_revert_is_a_suspend_for_member_only(self) -> None:
        host, member = self.make(), self.make(members=["web1=node2"])
        for event in ((5, 6), (2, 3), (4, 2)):
            self.send_event(host, LIFECYCLE, *event)
        self.assertEqual(self.reports(), [])
        for event in ((5, 6), (2, 3), (4, 2)):
            self.send_event(member, LIFECYCLE, *event)
        self.assertEqual(self.reports(), [("begin", "suspend", {}, {"member": 2}), ("end", "suspend", "done")])

    def test_suspend_fails_when_guest_is_destroyed(self) -> None:
        tracker = self.make(members=["web1=node2"])
        self.send_event(tracker, LIFECYCLE, 3, 0)
        self.send_event(tracker, LIFECYCLE, 5, 1)
        self.assertEqual(self.reports()[1:], [("end", "suspend", "failed")])

    def test_crashed_guest_is_not_an_absence_of_its_member(self) -> None:
        """QEMU pauses a guest whose kernel panics, and libvirt may then keep it or dump it."""
        tracker, dump = self.make(members=["web1=node2"]), {"type": 2, "operation": 8}
        self.send_event(tracker, LIFECYCLE, 3, 0)
        self.send_event(tracker, LIFECYCLE, 8, 0)
        self.assertEqual(self.reports()[1:], [("end", "suspend", "failed")])
        for job in ({}, dump):
            self.assertEqual(self.poll(tracker, self.guest(job=job, paused=True, crashed=True)), [])
        self.poll(tracker, self.guest(job=dump, paused=True))  # libvirt begins the job before it notes the crash
        ends = self.poll(tracker, self.guest(job=dump, paused=True, crashed=True))
        self.assertEqual(ends, [("end", "snapshot", "failed"), ("end", "suspend", "failed")])

    def test_pause_for_a_fault_is_not_reported_even_if_guest_is_then_saved(self) -> None:
        tracker = self.make(members=["web1=node2"])
        for detail in FAULT_EVENTS:
            for event in ((LIFECYCLE, 3, detail), ("MIGRATION_ITERATION", 1), (LIFECYCLE, 5, 4), (LIFECYCLE, 2, 2)):
                self.send_event(tracker, *event)
            self.assertEqual(self.reports(), [])

    def test_fault_ends_a_members_job_until_guest_resumes(self) -> None:
        tracker = self.make(members=["web1=node2"])
        for detail, (operation, kind) in itertools.product(FAULT_EVENTS, ((5, "migrate_out"), (6, "snapshot"))):
            running = self.guest(job={"type": 2, "operation": operation})
            self.assertEqual(self.poll(tracker, running), [("begin", kind, {}, {"member": 2})])
            query = tracker.begin_query(UUID, "web1")
            self.send_event(tracker, LIFECYCLE, 3, detail)
            tracker.on_guest_state(running, query.superseded)
            self.assertEqual(self.reports(), [("end", kind, "failed")])
            self.assertEqual(self.poll(tracker, self.guest(job=running.job, paused=True, crashed=True)), [])
            self.send_event(tracker, LIFECYCLE, 4, 0)
        self.send_event(tracker, LIFECYCLE, 3, 0)
        self.assertEqual(self.reports(), [("begin", "suspend", {}, {"member": 2})])

    def test_fault_does_not_end_a_job_that_keeps_host_busy(self) -> None:
        tracker = self.make()
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.send_event(tracker, LIFECYCLE, 3, 2)
        self.assertEqual(self.reports(), [("begin", "migrate_out", {}, {})])

    def test_dump_of_crashed_guest_still_keeps_host_busy(self) -> None:
        crashed = self.guest(job={"type": 2, "operation": 8}, paused=True, crashed=True)
        self.assertEqual(self.poll(self.make(), crashed), [("begin", "snapshot", {}, {})])

    def test_hotplug_is_ignored_unless_enabled(self) -> None:
        tracker = self.make(hotplug=False)
        self.send_event(tracker, "BALLOON_CHANGE", 1024)
        self.send_event(tracker, "DEVICE_ADDED", "net0")
        self.assertEqual(
            (self.reports(), "memory" in adapter.make({"hotplug": False}, adapter_context(self.clock)).kinds),
            ([], False),
        )

    def test_balloon_steps_form_one_change_that_ends_after_quiet_period(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(memory_bytes=500 * 1024))
        for size_kib in (400, 300, 200):
            self.send_event(tracker, "BALLOON_CHANGE", size_kib)
            self.clock.advance(1.2)
        step = {"memory_delta_bytes": -102400}
        self.assertEqual(
            self.reports(),
            [
                ("begin", "memory", {"memory_bytes": 409600, **step}, {}),
                ("update", "memory", {"memory_bytes": 307200, **step}),
                ("update", "memory", {"memory_bytes": 204800, **step}),
            ],
        )
        self.clock.advance(0.9)
        self.assertEqual(self.reports(), [("end", "memory", "done")])

    def test_hotplug_events_map_to_kinds(self) -> None:
        tracker = self.make()
        for event, facts, kind in (
            ("DEVICE_ADDED", "net0", "network"), ("DEVICE_REMOVED", "virtio-disk0", "storage"),
            ("MEMORY_DEVICE_SIZE_CHANGE", "virtiomem0", "memory"), ("VCPU_REMOVED", 1, "vcpu"),
            ("TUNABLE", {"cputune.vcpupin0": "0"}, "vcpu"), ("TUNABLE", {"blkdeviotune.disk": "vda"}, "storage"),
            ("DEVICE_ADDED", "rng0", "device"),
        ):  # fmt: skip
            self.send_event(tracker, event, facts)
            self.clock.advance(2)
            self.assertEqual(self.reports(), [("begin", kind, {}, {}), ("end", kind, "done")])

    def test_unconfigured_guests_and_unknown_events_are_ignored(self) -> None:
        tracker = self.make(domains=["web2"])
        self.send_event(tracker, LIFECYCLE, 2, 1)
        other = self.make()
        self.send_event(other, "NIC_MAC_CHANGE", "net0")
        self.send_event(other, LIFECYCLE, 99, 99)
        self.send_event(other, LIFECYCLE, 2, 0)
        self.send_event(other, "TUNABLE", {"iothread.x": 1})
        self.assertEqual(self.reports(), [])


class PollTests(AdapterCase):
    """Handling of polled guest states, and their interaction with events."""

    def test_migration_is_tracked_by_polls_alone(self) -> None:
        tracker, job = self.make(), {"type": 2, "operation": 5}
        self.assertEqual(self.poll(tracker, self.guest(job=job)), [("begin", "migrate_out", {}, {})])
        self.assertEqual(self.poll(tracker, self.guest(job=job)), [])
        more = {**job, "memory_bps": 5}
        facts = {"bandwidth_bytes_per_s": 5}
        self.assertEqual(self.poll(tracker, self.guest(job=more)), [("update", "migrate_out", facts)])
        self.assertEqual(self.poll(tracker, self.guest(job=more)), [])
        self.assertEqual(self.poll(tracker, self.guest()), [("end", "migrate_out", "cancelled")])
        self.assertEqual(self.poll(tracker, self.guest()), [])

    def test_vanished_guest_ends_its_migration(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(job={"operation": 5}))
        self.assertEqual(self.poll(tracker), [("end", "migrate_out", "done")])
        self.poll(tracker, self.guest(job=None, incoming=True, paused=True))
        self.assertEqual(self.poll(tracker), [("end", "migrate_in", "failed")])

    def test_incoming_migration_is_detected(self) -> None:
        tracker = self.make()
        coming = self.guest(job=None, incoming=True, paused=True, memory_bytes=7)
        self.assertEqual(self.poll(tracker, coming), [("begin", "migrate_in", {"memory_bytes": 7}, {})])
        self.assertEqual(self.poll(tracker, self.guest(memory_bytes=9)), [("end", "migrate_in", "done")])

    def test_unavailable_state_leaves_changes_untouched(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(job={"operation": 5}))
        self.assertEqual(self.poll(tracker, self.guest(job=None)), [])

    def test_save_is_a_snapshot_for_host_and_a_suspend_for_member(self) -> None:
        host, job = self.make(), {"operation": 2}
        self.assertEqual(self.poll(host, self.guest(paused=True, job=job)), [("begin", "snapshot", {}, {})])
        self.send_event(host, "JOB_COMPLETED", {"operation": 2})
        self.assertEqual(self.reports(), [("end", "snapshot", "done")])
        member = self.make(members=["web1=node2"])
        begun = [("begin", "suspend", {}, {"member": 2})]
        self.assertEqual(self.poll(member, self.guest(paused=True, job=job)), begun)
        self.send_event(member, "JOB_COMPLETED", {"operation": 2})
        self.send_event(member, LIFECYCLE, 5, 4)
        self.assertEqual(self.poll(member), [])
        self.send_event(member, LIFECYCLE, 2, 2)
        self.assertEqual(self.reports(), [("end", "suspend", "done")])

    def test_finished_job_that_is_still_listed_ends_change_once(self) -> None:
        """The outcome is the same as if no poll had seen the finished job."""
        tracker, job = self.make(), {"type": 2, "operation": 2}
        for type_, outcome in ((3, "done"), (4, "cancelled"), (5, "cancelled")):
            self.poll(tracker, self.guest(paused=True, job=job))
            ended = self.guest(paused=True, job={**job, "type": type_})
            self.assertEqual(self.poll(tracker, ended), [("end", "snapshot", outcome)])
            self.assertEqual(self.poll(tracker, ended), [])

    def test_vanished_job_is_cancelled(self) -> None:
        """libvirt sends an event only for jobs that complete."""
        for operation, kind in ((2, "snapshot"), (5, "migrate_out"), (6, "snapshot"), (8, "snapshot")):
            tracker = self.make()
            self.poll(tracker, self.guest(job={"type": 2, "operation": operation}))
            self.assertEqual(self.poll(tracker, self.guest()), [("end", kind, "cancelled")])

    def test_poll_corrects_snapshot_mistaken_for_migration(self) -> None:
        tracker = self.make()
        self.send_event(tracker, "MIGRATION_ITERATION", 1)
        self.reports()
        seen = self.poll(tracker, self.guest(job={"operation": 6}))
        self.assertEqual(seen, [("end", "migrate_out", "cancelled"), ("begin", "snapshot", {}, {})])
        self.send_event(tracker, "MIGRATION_ITERATION", 2)
        self.assertEqual(self.reports(), [])

    def test_event_overrides_response_to_earlier_query(self) -> None:
        tracker = self.make()
        query = tracker.begin_query("", "all guests")
        self.send_event(tracker, LIFECYCLE, 2, 1)
        tracker.on_guest_list([], query.superseded)
        self.assertEqual(self.reports(), [("begin", "migrate_in", {}, {})])
        query = tracker.begin_query(UUID, "web1")
        self.send_event(tracker, LIFECYCLE, 4, 1)
        tracker.on_guest_state(self.guest(job=None, incoming=True, paused=True), query.superseded)
        self.assertEqual(self.reports(), [("end", "migrate_in", "done")])

    def test_changed_vcpu_count_and_memory_size_are_reported(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(vcpus=2, memory_bytes=100))
        found = self.poll(tracker, self.guest(vcpus=1, memory_bytes=300))
        size = {"memory_bytes": 300, "memory_delta_bytes": 200}
        self.assertEqual(found, [("begin", "vcpu", {"vcpu_delta": -1}, {}), ("begin", "memory", size, {})])
        self.clock.advance(2)
        self.assertEqual(self.reports(), [("end", "vcpu", "done"), ("end", "memory", "done")])

    def test_balloon_event_overrides_size_in_response_to_earlier_query(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(memory_bytes=1024))
        query = tracker.begin_query(UUID, "web1")
        self.send_event(tracker, "BALLOON_CHANGE", 3)
        tracker.on_guest_state(self.guest(memory_bytes=1024), query.superseded)
        self.assertEqual(self.reports(), [("begin", "memory", {"memory_bytes": 3072, "memory_delta_bytes": 2048}, {})])
        self.clock.advance(2)
        self.assertEqual(self.poll(tracker, self.guest(memory_bytes=3072)), [("end", "memory", "done")])

    def test_balloon_event_for_size_that_was_already_polled_is_ignored(self) -> None:
        tracker = self.make()
        self.poll(tracker, self.guest(memory_bytes=1024))
        self.poll(tracker, self.guest(memory_bytes=3072))
        self.send_event(tracker, "BALLOON_CHANGE", 3)
        self.assertEqual(self.reports(), [])

    def test_migration_of_own_guest_ends_on_suspend_event(self) -> None:
        """A node that receives this event is running, so its guest has resumed at the destination."""
        tracker = self.make(members=["web1=node1"])
        for event, *facts in (("MIGRATION_ITERATION", 1), (LIFECYCLE, 3, 1), ("MIGRATION_ITERATION", 2)):
            self.send_event(tracker, event, *facts)
        self.assertEqual(self.reports(), [("begin", "migrate_out", {}, {}), ("end", "migrate_out", "done")])
        job = {"operation": 5}
        self.assertEqual(self.poll(tracker, self.guest(job=job)), [("begin", "migrate_out", {}, {})])
        self.send_event(tracker, LIFECYCLE, 3, 1)
        self.assertEqual(self.reports(), [("end", "migrate_out", "done")])
        self.assertEqual(self.poll(tracker, self.guest(job=job, paused=True)), [])

    def test_poll_rotates_through_idle_guests_and_always_includes_changing_ones(self) -> None:
        tracker = self.make()
        guests = [GuestState(f"{number}", f"g{number}") for number in range(40)]
        self.sink.begin("migrate_out", {}, "migrate_out 39", holdable=False)
        asked = [{guest.uuid for guest in tracker.choose(guests)} for _ in range(3)]
        self.assertTrue(all(len(each) <= GUESTS_PER_POLL_MAX + 1 and "39" in each for each in asked))
        self.assertEqual(set.union(*asked), {guest.uuid for guest in guests})


class FakeDomain:
    """A fake QEMU guest in post-copy, a state that the tests cannot produce with a real guest."""

    def __init__(self, reason: int, state: int = 3) -> None:
        self._reason, self._state = reason, state

    def info(self) -> list[int]:
        return [self._state, 1024, 1024, 2, 0]

    def state(self) -> list[int]:
        return [self._state, self._reason]

    def jobStats(self, flags: int) -> dict[str, int]:
        return {"type": 2, "operation": 5}


class SavedDomain(FakeDomain):
    """A fake guest whose save completes, leaving it paused, just after the first query about it."""

    asked = 0

    def info(self) -> list[int]:
        self.asked += 1
        return [1 if self.asked == 1 else 3, 1024, 1024, 2, 0]

    def jobStats(self, flags: int) -> dict[str, int]:
        self.asked += 1
        return {"type": 0}


class DomainTests(LibvirtCase):
    """Reading one guest's state from libvirt."""

    def test_failed_post_copy_is_recognized_by_pause_reason(self) -> None:
        """libvirt keeps the job, so nothing else distinguishes it."""
        connection, job = LibvirtConnection("", 1.0, EventQueue(None, print)), {"type": 2, "operation": 5}
        for reason, left_behind in ((12, False), (13, True)):
            connection._domains = {UUID: FakeDomain(reason)}
            seen = connection.inspect(GuestState(UUID, "web1"))
            self.assertEqual((seen.paused, seen.left_behind, seen.job), (True, left_behind, job))

    def test_crash_is_recognized_by_state(self) -> None:
        connection = LibvirtConnection("", 1.0, EventQueue(None, print))
        for state, crashed in ((3, False), (6, True)):
            connection._domains = {UUID: FakeDomain(1, state)}
            self.assertIs(connection.inspect(GuestState(UUID, "web1")).crashed, crashed)

    def test_fault_is_recognized_by_pause_reason(self) -> None:
        connection = LibvirtConnection("", 1.0, EventQueue(None, print))
        for reason in range(15):
            connection._domains = {UUID: FakeDomain(reason)}
            self.assertIs(connection.inspect(GuestState(UUID, "web1")).crashed, reason in (5, 6, 10, 14), reason)

    def test_save_that_completes_during_inspection_shows_paused_guest(self) -> None:
        connection = LibvirtConnection("", 1.0, EventQueue(None, print))
        connection._domains = {UUID: SavedDomain(0)}
        seen = connection.inspect(GuestState(UUID, "web1"))
        self.assertEqual((seen.paused, seen.job), (True, {}))


class HybridReactor(Clock):
    """A fake clock that passes ``callFromThread`` to the real reactor."""

    def callFromThread(self, function: Callable[..., Any], *arguments: Any) -> None:
        reactor.callFromThread(function, *arguments)


class ConnectionTests(LibvirtCase):
    """Daemons that are missing, silent or send invalid data."""

    def setUp(self) -> None:
        super().setUp()
        self.reactor = HybridReactor()
        self.sink = RecordingSink()

    def listen(self, uri: str, **options: object) -> adapter.LibvirtAdapter:
        """Start an adapter, which is stopped when the test ends."""
        instance = adapter.make({"uri": uri, **options}, adapter_context(self.reactor))
        assert isinstance(instance, adapter.LibvirtAdapter)
        instance.start(self.sink)
        self.addCleanup(self.stop, instance)
        return instance

    def stop(self, instance: adapter.LibvirtAdapter) -> Deferred[None]:
        stopped = instance.stop()
        self.reactor.advance(adapter.CLOSE_TIMEOUT_S)
        return stopped

    def socket_path(self) -> str:
        """Return an unused path that is short enough for a UNIX socket."""
        return f"/tmp/lv{threading.get_native_id()}-{id(self)}"

    def serve(self, protocol: type[Protocol]) -> str:
        """Serve ``protocol`` on a private socket, and return its libvirt URI."""
        path = self.socket_path()
        port = reactor.listenUNIX(path, Factory.forProtocol(protocol))
        self.addCleanup(port.stopListening)
        return f"qemu+unix:///session?socket={path}"

    async def problems(self, count: int) -> list[str]:
        """Return the first ``count`` reported problems, skipping the backoff after each."""
        for number in range(1, count + 1):
            await self.back_off(number)
        return [problem for (problem,) in self.sink.of("lost")][:count]

    async def back_off(self, number: int) -> None:
        """Wait for the given problem report, then advance the clock to the retry."""
        await self.sink.until_called("lost", number)
        await deferLater(reactor, 0)  # the poller schedules its retry after the report returns
        self.reactor.advance(BACK_OFF_S_MAX)

    async def test_missing_daemon_is_reported(self) -> None:
        uri = f"qemu+unix:///session?socket={self.socket_path()}"
        self.listen(uri)
        problems = await self.problems(3)
        self.assertEqual(len(set(problems)), 1)
        self.assertIn(f"{uri}: Failed to connect socket", problems[0])
        self.assertIn("is libvirt running, and can this user access it?", problems[0])

    async def test_unknown_driver_is_reported(self) -> None:
        self.listen("nonsense:///x")
        (problem,) = await self.problems(1)
        self.assertIn("nonsense:///x: ", problem)

    async def test_invalid_data_is_reported(self) -> None:
        connections: set[Protocol] = set()

        class Garbage(Protocol):
            def connectionMade(self) -> None:
                connections.add(self)

            def connectionLost(self, reason: object) -> None:
                connections.remove(self)

            def dataReceived(self, data: bytes) -> None:
                self.transport.write(b"HTTP/1.1 400 Bad Request\r\n\r\n" * 10)

        async def disconnect() -> None:
            while connections:
                for connection in list(connections):
                    connection.transport.abortConnection()
                await deferLater(reactor, 0)

        self.addCleanup(disconnect)  # runs last, when the adapter has stopped and the port is closed
        self.listen(self.serve(Garbage))
        problems = await self.problems(2)
        self.assertIn("packet", problems[0])

    async def test_closed_connection_is_reported_and_retried(self) -> None:
        class Closes(Protocol):
            def dataReceived(self, data: bytes) -> None:
                self.transport.loseConnection()

        self.listen(self.serve(Closes))
        self.assertEqual(len(await self.problems(2)), 2)

    async def test_hung_calls_time_out_and_are_limited(self) -> None:
        """Stopping the adapter does not wait for them either."""
        connections: list[Protocol] = []

        class Silent(Protocol):
            def connectionMade(self) -> None:
                connections.append(self)

        self.listen(self.serve(Silent), timeout="5s")
        for number in range(1, adapter.HUNG_MAX + 1):
            while len(connections) < number:
                await deferLater(reactor, 0.005)
            self.reactor.advance(5)
            await self.back_off(number)
        await self.sink.until_called("lost", adapter.HUNG_MAX + 1)
        problems = [problem for (problem,) in self.sink.of("lost")]
        self.assertEqual(problems[:-1], ["no response within 5s"] * adapter.HUNG_MAX)
        self.assertIn("4 calls are hung; not reconnecting", problems[-1])
        self.assertEqual(len(connections), adapter.HUNG_MAX)
        for connection in connections:
            connection.transport.loseConnection()

    async def test_disconnect_is_reported_immediately_and_adapter_reconnects(self) -> None:
        instance = self.listen("test:///default")
        await self.sink.until_called("connected")
        self.assertIn("test:///default on ", self.sink.of("connected")[0][0])
        instance._on_event("the daemon closed the connection")
        self.assertIn("the daemon closed the connection", self.sink.of("lost")[0][0])
        await deferLater(reactor, 0)
        self.reactor.advance(1)
        await self.sink.until_called("connected", 2)


class TestDriverTests(LibvirtCase):
    """The adapter with libvirt's built-in test driver, which has a guest called ``test``."""

    def setUp(self) -> None:
        super().setUp()
        connection = libvirt.open("test:///default")  # the driver keeps its state only while a connection is open
        self.addCleanup(connection.close)

    async def listen(self, **options: object) -> RecordingSink:
        instance = adapter.make({"uri": "test:///default", "interval": "50ms", **options}, adapter_context(reactor))
        sink = RecordingSink()
        instance.start(sink)
        self.addCleanup(instance.stop)
        await sink.until_called("connected")
        return sink

    async def do(self, act: Callable[[Any], object]) -> None:
        def run() -> None:
            connection = libvirt.open("test:///default")
            act(connection.lookupByName("test"))
            connection.close()

        await deferToThread(run)

    async def test_suspends_and_resumes_are_reported_in_order(self) -> None:
        sink = await self.listen(members=["test=node2"])
        for _ in range(3):
            await self.do(lambda guest: guest.suspend())
            await self.do(lambda guest: guest.resume())
        await sink.until_called("end", 3)
        self.assertEqual(sink.names("connected"), ["begin", "end"] * 3)
        self.assertEqual({call[0] for call in sink.of("begin")}, {"suspend"})

    async def test_suspend_from_before_start_is_found_by_poll(self) -> None:
        await self.do(lambda guest: guest.suspend())
        sink = await self.listen(members=["test=node2"], settle="50ms", hotplug=True)
        await sink.until_called("begin")
        await self.do(lambda guest: guest.resume())
        await sink.until_called("end")
        self.assertEqual([call[0] for call in sink.of("begin")], ["suspend"])

    async def test_connection_is_read_only(self) -> None:
        connection = LibvirtConnection("test:///default", 1.0, EventQueue(reactor, print))
        event_thread.acquire()
        self.addCleanup(event_thread.release)
        self.addCleanup(connection.close)
        connection.open()
        (guest,) = connection._connection.listAllDomains()
        refused = self.assertRaises(libvirt.libvirtError, guest.suspend)
        self.assertEqual(refused.get_error_code(), libvirt.VIR_ERR_OPERATION_DENIED)

    def remove_read_only_socket(self) -> None:
        missing = libvirt.openReadOnly
        self.patch(libvirt, "openReadOnly", lambda uri: missing("qemu+unix:///session?socket=/nonexistent/sock-ro"))

    async def test_node_without_read_only_socket_connects_for_writing_and_warns(self) -> None:
        self.remove_read_only_socket()
        with capturedLogs() as logged:
            await self.listen()
        self.assertRegex("".join(map(formatEvent, logged)), "with write access, because .*/nonexistent/sock-ro")

    async def test_watcher_without_read_only_socket_does_not_connect(self) -> None:
        self.remove_read_only_socket()
        sink, instance = RecordingSink(), adapter.LibvirtAdapter(watcher_settings("test:///default", "a"), reactor)
        instance.start(sink)
        self.addCleanup(instance.stop)
        await sink.until_called("lost")
        self.assertEqual(sink.of("connected"), [])

    async def test_stop_leaves_no_threads_or_timers(self) -> None:
        sink = RecordingSink()
        instance = adapter.make({"uri": "test:///default"}, adapter_context(reactor))
        instance.start(sink)
        await sink.until_called("connected")
        names = {thread.name for thread in threading.enumerate()}
        self.assertLessEqual({"libvirt-events", "libvirt-calls"}, names)
        await instance.stop()
        while {"libvirt-events", "libvirt-calls"} & {thread.name for thread in threading.enumerate()}:
            await deferLater(reactor, 0.005)


class ThreadTests(LibvirtCase):
    """The helpers that pass calls and events between threads."""

    def test_event_queue_drops_excess_and_delivers_nothing_after_close(self) -> None:
        calls: list[Callable[[], None]] = []
        delivered: list[int] = []

        class FakeReactor:
            def callFromThread(self, function: Callable[[], None]) -> None:
                calls.append(function)

        queue = EventQueue(FakeReactor(), delivered.append)
        for number in range(EVENTS_MAX + 10):
            queue.put(number)
        self.assertEqual(len(calls), 1)
        calls[0]()
        self.assertEqual(delivered, list(range(EVENTS_MAX)))
        queue.put(-1)
        queue.close()
        calls[1]()
        self.assertEqual(len(delivered), EVENTS_MAX)

    async def test_lane_runs_calls_in_order_despite_cancellation_and_errors(self) -> None:
        lane, release = Lane(reactor), threading.Event()
        hanging = lane.call(release.wait)
        hanging.cancel()
        await self.assert_cancelled(hanging)
        waiting = lane.call(lambda: 1 // 0)
        self.assertFalse(waiting.called)
        release.set()
        await self.assertFailure(waiting, ZeroDivisionError)
        await lane.finish(lambda: None)

    async def assert_cancelled(self, deferred: Deferred[Any]) -> None:
        await self.assertFailure(deferred, CancelledError)

    async def test_event_thread_runs_while_acquired_and_can_restart(self) -> None:
        events = EventThread()
        for _ in range(2):
            events.acquire()
            events.acquire()
            thread = events.thread
            assert thread is not None
            events.release()
            self.assertTrue(thread.is_alive())
            events.release()
            while thread.is_alive():
                await deferLater(reactor, 0.005)
