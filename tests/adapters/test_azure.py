"""Tests of the ``azure`` adapter against a fake Scheduled Events service on loopback."""

import json
from typing import Any

from twisted.internet import reactor
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters import metadata_server as broken
from tests.adapters.metadata_server import AzurePages, CloudCase, azure_event
from tests.adapters.recording_sink import adapter_context, step_of
from tests.adapters.test_sink import RecordingNode
from tests.tiers import thorough
from txvbcast.adapters import BUILT_IN, azure, polling
from txvbcast.adapters.sink import ChangeSink
from txvbcast.config import CHANGE_KINDS
from txvbcast.interfaces import Clearance, IChangeAdapter

EVENTS = "/metadata/scheduledevents"
INSTANCE = "/metadata/instance"


class OptionsTests(unittest.TestCase):
    """Option parsing and adapter creation."""

    def assert_rejected(self, options: dict[str, object], words: str) -> None:
        """Assert that the options are rejected with a message that contains ``words``."""
        self.assertIn(words, str(self.assertRaises(ValueError, azure.make, options, adapter_context(reactor))))

    def test_kinds_cover_all_event_types(self) -> None:
        kinds = azure.make({}, adapter_context(reactor)).kinds
        self.assertEqual(set(kinds), {*azure.KINDS.values(), azure.UNKNOWN_KIND})
        self.assertLessEqual(set(kinds), set(CHANGE_KINDS))

    def test_built_in_factory_creates_adapter(self) -> None:
        adapter = BUILT_IN["azure"].make({}, adapter_context(reactor))
        self.assertTrue(verifyObject(IChangeAdapter, adapter))

    def test_invalid_options_are_rejected(self) -> None:
        self.assert_rejected({"colour": "red"}, "colour: unknown option; expected one of: endpoint, api_version, name")
        self.assert_rejected({"endpoint": "169.254.169.254"}, "endpoint: expected a URL")
        self.assert_rejected({"approve": "yes"}, "approve: expected true or false")
        self.assert_rejected({"third_party": 1}, "third_party: expected true or false")
        self.assert_rejected({"name": ""}, "name: expected a string")
        for name in ("interval", "timeout", "first_timeout", "lead", "start_within", "unknown_length"):
            self.assert_rejected({name: "5"}, f"{name}: '5' has no unit")


class AzureCase(CloudCase):
    """A base class for tests of an adapter on the VM "vm1", which runs the node "node1"."""

    adapter = azure
    pages_of = AzurePages
    options = {"interval": "2ms"}
    timeout = 60

    def begun(self) -> list[tuple[str, str, bool, dict[str, Any]]]:
        """Return the kind, source ID, holdable flag and extra arguments of each ``begin`` call."""
        return [(kind, name, holdable, extra) for kind, _, name, holdable, extra in self.sink.of("begin")]

    async def running(self, **options: object) -> None:
        """Start the adapter and wait for its first polls."""
        self.adapter = self.start(**options)
        await self.polled()

    async def confirmed(self, duration_s: int = 9) -> None:
        """Publish an event for this VM only, and confirm its absence as the cluster would."""
        self.pages.publish(azure_event(duration_s=duration_s))
        await self.sink.until_called("begin")
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=True))


class EventsTests(AzureCase):
    """Events that affect this VM."""

    async def test_vm_name_is_fetched_once_before_polling_events(self) -> None:
        await self.running()
        first, second = self.server.asked[:2]
        self.assertEqual((first.method, first.path, first.query), ("GET", INSTANCE, {"api-version": "2021-02-01"}))
        self.assertEqual((second.method, second.path, second.query), ("GET", EVENTS, {"api-version": "2020-07-01"}))
        self.assertEqual(self.server.count(INSTANCE), 1)
        where = f"the scheduled events of vm1 at {self.server.endpoint}"
        self.assertEqual(set(self.sink.of("connected")), {(where,)})
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_configured_name_and_api_version_are_used(self) -> None:
        await self.running(name="VM1", api_version="2019-08-01")
        self.assertEqual(self.server.count(INSTANCE), 0)
        self.assertEqual(self.server.asked[0].query, {"api-version": "2019-08-01"})
        self.pages.publish(azure_event(status="Started"))
        await self.sink.until_called("begin")

    async def test_confirmed_event_is_approved_then_starts_and_ends(self) -> None:
        await self.running()
        self.pages.publish(azure_event(in_s=900, duration_s=9))
        await self.sink.until_called("begin")
        ((kind, facts, name, holdable, extra),) = self.sink.of("begin")
        self.assertEqual((kind, name, holdable), ("freeze", "C7061BAC", True))
        self.assertTrue(880 < extra["hold_s"] <= 890, extra)
        self.assertEqual(facts["expected_s"], 609.0)
        self.assertEqual((facts["event_type"], facts["event_source"]), ("Freeze", "Platform"))
        self.assertEqual(facts["description"], "Host server is undergoing maintenance.")
        await self.polled()
        self.assertEqual(self.pages.approved, [])
        self.sink.begun[name].callback(Clearance(confirmed=True))
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.pages.approved, ["C7061BAC"])
        (post,) = (asked for asked in self.server.asked if asked.method == "POST")
        self.assertEqual((post.path, post.query["api-version"]), (EVENTS, "2020-07-01"))
        self.assertEqual(json.loads(post.body), {"StartRequests": [{"EventId": "C7061BAC"}]})
        kind, facts, name, holdable, extra = self.sink.of("begin")[1]
        self.assertEqual((kind, name, holdable, extra), ("freeze", "C7061BAC", False, {}))
        self.assertEqual(facts["expected_s"], 609.0)
        self.pages.publish()
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])
        await self.polled()
        self.assertEqual(self.pages.approved, ["C7061BAC"])

    async def test_unconfirmed_event_is_not_approved(self) -> None:
        await self.running()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=False, unsafe="no quorum"))
        await self.polled(5)
        self.assertEqual((self.pages.approved, self.server.count(method="POST")), ([], 0))
        self.pages.start()
        await self.sink.until_called("begin", 2)

    async def test_event_is_approved_if_the_cluster_can_never_spare_the_node(self) -> None:
        await self.running()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=False, unsafe="a pair", is_indispensable=True))
        await self.polled(5)
        self.assertEqual(self.pages.approved, ["C7061BAC"])

    async def test_event_confirmed_after_it_started_is_not_approved(self) -> None:
        await self.running()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        go = self.sink.begun["C7061BAC"]
        self.pages.start()
        await self.sink.until_called("begin", 2)
        go.callback(Clearance(confirmed=True))
        await self.polled()
        self.assertEqual(self.server.count(method="POST"), 0)

    async def test_event_is_not_approved_after_its_absence_timed_out(self) -> None:
        await self.running()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        self.sink.end("C7061BAC", "overdue")
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=True))
        await self.polled()
        self.assertEqual(self.server.count(method="POST"), 0)

    async def test_huge_duration_is_accepted(self) -> None:
        await self.running()
        self.pages.publish(azure_event(status="Started", duration_s=2**62))
        await self.sink.until_called("begin")
        await self.polled()
        self.assertEqual(self.sink.of("lost"), [])

    async def test_event_is_announced_within_lead_when_approval_is_disabled(self) -> None:
        await self.running(approve=False, lead="60s")
        self.pages.publish(azure_event(in_s=900))
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.pages.publish(azure_event(in_s=50))
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("freeze", "C7061BAC", False, {})])
        self.assertEqual(self.sink.of("begin")[0][1]["expected_s"], 60.0 + 600.0 + 9.0)

    @thorough
    async def test_event_begins_at_lead_time_without_another_poll(self) -> None:
        await self.running(approve=False, lead="3596s")
        self.pages.publish(azure_event(in_s=3601))
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.server.inject_fault(broken.hang)  # the announcement needs no further response
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("freeze", "C7061BAC", False, {})])

    async def test_event_for_several_vms_is_not_approved(self) -> None:
        """An approval would start the event on all of them."""
        await self.running(lead="60s")
        self.pages.publish(azure_event(resources=["vm1", "vm7"], in_s=900))
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.pages.publish(azure_event(resources=["vm1", "vm7"], in_s=50))
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("freeze", "C7061BAC", False, {})])
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=True))
        await self.polled()
        self.assertEqual(self.pages.approved, [])

    async def test_types_map_to_kinds_and_only_approvable_ones_are_held(self) -> None:
        """Approving Preempt or Terminate would only remove the VM sooner."""
        await self.running(lead="60s")
        kinds = {**azure.KINDS, "Melt": "custom"}
        self.pages.publish(*(azure_event(name, name, in_s=900) for name in kinds))
        await self.sink.until_called("begin", 3)
        await self.polled()
        self.assertEqual({name for _, name, holdable, _ in self.begun() if holdable}, {"Freeze", "Reboot", "Redeploy"})
        self.assertEqual(len(self.begun()), 3)
        self.pages.publish(*(azure_event(name, name, in_s=5) for name in kinds))
        await self.sink.until_called("begin", 6)
        self.assertEqual({name: kind for kind, name, _, _ in self.begun()}, kinds)

    async def test_event_first_seen_as_started_begins_immediately(self) -> None:
        """A hardware failure skips the Scheduled status."""
        await self.running()
        self.pages.publish(azure_event(event_type="Reboot", status="Started", duration_s=-1))
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("reboot", "C7061BAC", False, {})])
        self.assertEqual(self.sink.of("begin")[0][1]["expected_s"], 600.0 + 300.0)
        self.pages.publish()
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])

    async def test_removed_event_is_cancelled_and_not_approved(self) -> None:
        await self.running()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        self.pages.publish()
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "cancelled")])
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=True))
        await self.polled()
        self.assertEqual(self.server.count(method="POST"), 0)

    async def test_event_removed_before_announcement_reports_nothing(self) -> None:
        await self.running(approve=False)
        self.pages.publish(azure_event())
        await self.polled()
        self.pages.publish()
        await self.polled()
        self.assertEqual(set(self.sink.names()), {"connected"})

    @thorough
    async def test_removed_event_is_not_announced_at_its_lead_time(self) -> None:
        await self.running(approve=False, lead="3595s")
        # Times are rounded down to whole seconds: A is due in four to five seconds, and B a second later.
        a, b = azure_event("A", in_s=3600), azure_event("B", in_s=3601)
        self.pages.publish(a, b)
        await self.polled()
        self.pages.publish(b)
        await self.sink.until_called("begin")
        self.assertEqual([name for _, name, _, _ in self.begun()], ["B"])

    async def test_estimate_is_renewed_until_approved_event_starts(self) -> None:
        self.pages.starts = False
        await self.running(start_within="20ms")
        await self.confirmed(duration_s=1)
        self.assertEqual([step_of(self.adapter, "C7061BAC", each) for each in (True, False)], [1.02, 1.02])
        self.pages.start()
        await self.sink.until_called("begin", 2)
        self.assertIsNone(step_of(self.adapter, "C7061BAC"))

    @thorough
    async def test_estimate_renewal_stops_when_event_is_due(self) -> None:
        """If Azure does not start the event at NotBefore, the absence times out."""
        self.pages.starts = False
        await self.running(start_within="20ms", lead="3596s")
        self.pages.publish(azure_event(in_s=3600.5))
        await self.sink.until_called("begin")
        self.assertTrue(step_of(self.adapter, "C7061BAC"))
        while step_of(self.adapter, "C7061BAC"):
            await self.polled(50)
        self.assertEqual(self.sink.in_progress(), ("C7061BAC",))

    async def test_postponed_event_is_held_until_new_time(self) -> None:
        await self.running()
        self.pages.publish(azure_event(in_s=900))
        await self.sink.until_called("begin")
        self.pages.publish(azure_event(in_s=1900))
        await self.sink.until_called("begin", 2)
        before, now = (extra["hold_s"] for *_, extra in self.begun())
        self.assertTrue(998 < now - before <= 1001, (before, now))
        self.sink.begun["C7061BAC"].callback(Clearance(confirmed=True))
        await self.server.until(lambda: self.pages.approved == ["C7061BAC"])

    async def test_approved_event_that_disappears_ends_as_done(self) -> None:
        """The VM may have been frozen for the whole time that the event was Started."""
        self.pages.starts = False
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: bool(self.pages.approved))
        self.pages.publish()
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])

    async def test_started_event_ends_after_its_duration_although_still_listed(self) -> None:
        await self.running(start_within="20ms")
        self.pages.publish(azure_event(status="Started", duration_s=1))
        await self.sink.until_called("begin")
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])
        self.pages.publish(azure_event(status="Started", duration_s=2))
        await self.polled()
        self.pages.publish()
        await self.polled()
        self.assertEqual(self.sink.names("connected"), ["begin", "end"])

    async def test_event_with_zero_duration_is_ignored(self) -> None:
        await self.running(lead="3600s")
        self.pages.publish(azure_event(duration_s=0), azure_event("B", status="Started", duration_s=0))
        await self.polled()
        self.assertEqual(self.begun(), [])

    async def test_event_for_unrelated_vm_is_ignored(self) -> None:
        await self.running(lead="3600s")
        self.pages.publish(azure_event(resources=["vm7"]), azure_event("B", status="Started", resources=[]))
        await self.polled()
        self.assertEqual(self.begun(), [])

    @thorough
    async def test_rescheduled_event_is_announced_at_new_time(self) -> None:
        await self.running(approve=False, lead="3596s")
        self.pages.publish(azure_event(in_s=3601))
        await self.polled()
        self.pages.publish(azure_event(in_s=7200))
        await self.polled()
        self.pages.publish(azure_event(in_s=3602), azure_event("B", in_s=3600.5))
        await self.sink.until_called("begin", 2)
        self.assertEqual([name for _, name, _, _ in self.begun()], ["B", "C7061BAC"])

    async def test_event_without_future_start_time_begins_immediately(self) -> None:
        await self.running()
        for number, not_before in enumerate(("", None, "soon", "Mon, 19 Sep 2016 18:29:47 GMT")):
            self.pages.publish(azure_event(f"E{number}", NotBefore=not_before))
            await self.sink.until_called("begin", number + 1)
            self.assertEqual(self.begun()[number:], [("freeze", f"E{number}", False, {})])
            self.pages.publish()
            await self.sink.until_called("end", number + 1)

    async def test_timed_out_change_begins_again_when_event_is_due(self) -> None:
        self.pages.starts = False
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: bool(self.pages.approved))
        self.sink.end("C7061BAC", "overdue")
        self.pages.publish(azure_event(in_s=9))
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.begun()[1], ("freeze", "C7061BAC", False, {}))
        self.assertEqual(self.pages.approved, ["C7061BAC"])

    async def test_unknown_status_ends_event(self) -> None:
        """Azure has no status for finished events, so a new one is assumed to mean that."""
        await self.running()
        self.pages.publish(azure_event(status="Started"))
        await self.sink.until_called("begin")
        self.pages.publish(azure_event(status="Completed"))
        await self.sink.until_called("end")

    async def test_missing_fields_and_iso_times_are_accepted(self) -> None:
        """Older API versions omit fields, and Microsoft's mock server uses ISO times."""
        await self.running(lead="60s")
        old = {"EventId": "A", "EventType": "Reboot", "EventStatus": "Scheduled", "Resources": ["VM1"]}
        self.pages.publish({**old, "NotBefore": "2026-01-01T00:00:00Z", "DurationInSeconds": "9", "New": [{}]})
        await self.sink.until_called("begin")
        self.assertEqual(self.sink.of("begin")[0][1]["expected_s"], 60.0 + 600.0 + 9.0)
        nothing = {"NotBefore": None, "DurationInSeconds": None, "Description": None, "EventSource": None}
        self.pages.publish({**old, "EventId": "B", "EventStatus": "Started", **nothing})
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.sink.of("begin")[1][1]["expected_s"], 600.0 + 300.0)


class NewIdTests(AzureCase):
    """Events that get a new ID when their status changes, as on some services."""

    async def test_new_id_on_start_continues_same_change(self) -> None:
        self.pages.starts = False
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: bool(self.pages.approved))
        self.pages.publish(azure_event("NEW", status="Started"))
        await self.sink.until_called("begin", 2)
        self.pages.publish()
        await self.sink.until_called("end")
        self.assertEqual([name for _, name, _, _ in self.begun()], ["C7061BAC"] * 2)
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])

    async def test_new_id_while_scheduled_is_approved_again(self) -> None:
        self.pages.starts = False
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: bool(self.pages.approved))
        self.pages.publish(azure_event("NEW"))
        await self.server.until(lambda: self.pages.approved == ["C7061BAC", "NEW"])
        self.assertEqual(self.sink.of("end"), [])

    async def test_new_id_after_start_or_with_other_type_or_vms_is_another_event(self) -> None:
        await self.running()
        self.pages.publish(azure_event("A", status="Started"))
        await self.sink.until_called("begin")
        self.pages.publish(azure_event("B"))
        await self.sink.until_called("end")
        self.pages.publish(azure_event("C", event_type="Reboot"))
        await self.sink.until_called("end", 2)
        self.pages.publish(azure_event("D", event_type="Reboot", resources=["vm1", "vm7"]))
        await self.sink.until_called("end", 3)
        self.assertEqual([outcome for _, outcome in self.sink.of("end")], ["done", "cancelled", "cancelled"])


class FirstDocumentTests(AzureCase):
    """Events that had already started when the adapter first saw them."""

    async def test_started_reboot_is_ignored(self) -> None:
        """The event that restarted this VM stays listed after the VM is back."""
        self.pages.publish(azure_event(event_type="Reboot", status="Started", duration_s=-1))
        await self.running()
        self.assertEqual(self.begun(), [])
        self.pages.publish()
        await self.polled()
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_started_freeze_begins(self) -> None:
        """The freeze may not have happened yet."""
        self.pages.publish(azure_event(status="Started"))
        await self.running()
        self.assertEqual(self.begun(), [("freeze", "C7061BAC", False, {})])

    async def test_started_event_of_other_member_is_ignored(self) -> None:
        """That member may have returned long ago."""
        self.pages.publish(azure_event(resources=["node2"], status="Started"))
        await self.running()
        self.assertEqual(self.begun(), [])

    async def test_other_members_event_started_during_outage_is_ignored(self) -> None:
        await self.running(start_within="20ms", timeout="50ms")
        self.server.inject_fault(broken.hang)
        await self.sink.until_called("lost", len(self.sink.of("lost")) + 1)  # an earlier poll may have timed out
        self.pages.publish(azure_event(resources=["node2"], status="Started"))
        self.server.clear_fault()
        await self.polled()
        self.assertEqual(self.begun(), [])


class OtherMembersTests(AzureCase):
    """Events of other members, which Azure shows to every VM in the same set."""

    async def test_started_event_of_other_members_is_announced_by_proxy(self) -> None:
        await self.running()
        self.pages.publish(azure_event(resources=["node2"]))
        await self.polled()
        self.pages.publish(azure_event(resources=["Node2", "vm7", "node3"]))
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.pages.start()
        await self.sink.until_called("begin", 2)
        expected = [("freeze", f"C7061BAC node{node_id}", False, {"member": node_id}) for node_id in (2, 3)]
        self.assertEqual(self.begun(), expected)
        self.pages.publish()
        await self.sink.until_called("end", 2)
        self.assertEqual(self.sink.of("end"), [("C7061BAC node2", "done"), ("C7061BAC node3", "done")])
        self.assertEqual(self.server.count(method="POST"), 0)

    async def test_vm_names_are_case_insensitive(self) -> None:
        adapter = azure.make(
            {"endpoint": self.server.endpoint, "interval": "2ms", "name": "VM1"},
            adapter_context(reactor, members={"node1": 1, "NODE2": 2}),
        )
        adapter.start(self.sink)
        self.addCleanup(adapter.stop)
        await self.polled()
        self.pages.publish(azure_event(resources=["Vm1", "Node2"], status="Started"))
        await self.sink.until_called("begin", 2)

    async def test_event_for_this_vm_and_another_member_begins_both(self) -> None:
        await self.running()
        self.pages.publish(azure_event(resources=["vm1", "node2"], status="Started"))
        await self.sink.until_called("begin", 2)
        self.assertEqual([extra for *_, extra in self.begun()], [{}, {"member": 2}])

    async def test_other_members_are_ignored_when_third_party_is_disabled(self) -> None:
        await self.running(third_party=False)
        self.pages.publish(azure_event(resources=["node2"], status="Started"))
        await self.polled()
        self.assertEqual(self.begun(), [])

    async def test_own_node_name_and_vm_name_never_match_another_member(self) -> None:
        await self.running(name="node2")
        self.pages.publish(azure_event(resources=["node1", "node2"], status="Started"))
        await self.sink.until_called("begin")
        await self.polled()
        self.assertEqual(self.begun(), [("freeze", "C7061BAC", False, {})])


class IncarnationTests(AzureCase):
    """Handling of ``DocumentIncarnation``."""

    async def test_incarnation_reset_is_logged_once_and_keeps_changes(self) -> None:
        warnings = self.warnings()
        self.pages.incarnation = 56
        await self.running()
        self.pages.publish(azure_event(status="Started"))
        await self.sink.until_called("begin")
        self.pages.publish(azure_event(status="Started"), azure_event("B", status="Started"), incarnation=2)
        await self.sink.until_called("begin", 2)
        self.pages.publish(azure_event("B", status="Started"), incarnation=1)
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])
        self.assertEqual(warnings, ["Azure's DocumentIncarnation went back from 57 to 2; rereading all events"])

    async def test_sequence_increases_across_incarnation_resets(self) -> None:
        sequences: list[int | None] = []
        self.patch(self.sink, "end", lambda source_id, outcome, sequence: sequences.append(sequence))
        await self.running()
        for incarnation in (57, 58, 2, 3, 1):
            self.sink.calls.clear()
            self.pages.publish(azure_event(str(incarnation), status="Started"), incarnation=incarnation)
            await self.sink.until_called("begin")
        self.assertEqual(sequences, sorted(set(sequences)))
        self.assertEqual(len(sequences), 4)


class NodeTests(AzureCase):
    """The adapter with a real ``ChangeSink``, which drops duplicate reports."""

    def setUp(self) -> None:
        super().setUp()
        self.node = RecordingNode()
        adapter = self.make()
        adapter.start(ChangeSink(self.node, "azure", azure.AzureAdapter.kinds, reactor.seconds))
        self.addCleanup(adapter.stop)

    async def test_change_continues_after_incarnation_reset(self) -> None:
        await self.server.until_requested(3)
        self.pages.publish(azure_event(), incarnation=57)
        await self.server.until(lambda: bool(self.node.held))
        (held,) = self.node.held
        held.waiting[0].callback(Clearance(confirmed=True))
        await self.server.until(lambda: bool(held.facts))
        self.assertEqual((self.pages.approved, self.pages.incarnation), (["C7061BAC"], 58))
        self.assertEqual([facts["expected_s"] for facts in held.facts], [609.0])
        self.pages.publish(azure_event(status="Started", duration_s=20), incarnation=2)
        await self.server.until(lambda: len(held.facts) == 2)
        self.pages.publish(incarnation=1)
        await self.server.until(lambda: bool(held.outcomes))
        self.assertEqual((held.outcomes, len(self.node.held)), (["done"], 1))

    async def test_timed_out_change_is_announced_again_when_event_starts(self) -> None:
        await self.server.until_requested(3)
        self.pages.publish(azure_event())
        await self.server.until(lambda: bool(self.node.held))
        self.node.held[0].over = True
        self.pages.start()
        await self.server.until(lambda: len(self.node.held) == 2)
        self.assertEqual([call[1].holdable for call in self.node.calls if call[0] == "hold"], [True, False])


class FaultTests(AzureCase):
    """Failures of the metadata service."""

    async def test_recovers_from_faults_on_events_path(self) -> None:
        await self.running()
        await self.survives(EVENTS)

    async def test_events_are_not_polled_until_vm_name_is_known(self) -> None:
        self.server.inject_fault(broken.responds_with({"compute": {"name": ""}}), INSTANCE)
        self.start()
        await self.sink.until_called("lost", 2)
        self.assertIn("compute.name is empty; set the 'name' option", self.sink.of("lost")[0][0])
        self.server.inject_fault(broken.responds_with({"network": {}}), INSTANCE)
        await self.sink.until(lambda: "`compute`" in self.sink.of("lost")[-1][0])
        self.assertEqual(self.server.count(EVENTS), 0)
        self.server.clear_fault()
        await self.polled()

    async def test_invalid_response_structure_is_reported(self) -> None:
        await self.running()
        for document in (
            [],
            {"DocumentIncarnation": 1},
            {"DocumentIncarnation": "x", "Events": []},
            {"DocumentIncarnation": 1, "Events": {}},
        ):
            await self.lost(broken.responds_with(document), "invalid response", EVENTS)

    async def test_invalid_events_are_logged_once_and_do_not_hide_others(self) -> None:
        warnings = self.warnings()
        await self.running()
        odd = (
            3,
            {},
            azure_event(event_id="x" * 201),
            azure_event(Resources="vm1"),
            azure_event(DurationInSeconds="9s"),
        )
        self.pages.publish(*odd, azure_event("B", "Preempt", "Started", duration_s=-1))
        await self.sink.until_called("begin")
        await self.polled(3)
        self.assertEqual(self.begun(), [("redeploy", "B", False, {})])
        self.assertEqual((len(warnings), self.sink.of("lost")), (5, []))
        self.assertRegex("\n".join(warnings), "ignoring invalid Azure event .*: Object missing required field")

    async def test_changes_missed_during_outage_are_reported_afterwards(self) -> None:
        await self.running()
        self.pages.publish(azure_event(status="Started"))
        await self.sink.until_called("begin")
        self.server.inject_fault(broken.status(410))
        await self.sink.until_called("lost", 2)
        self.pages.publish(azure_event("B", event_type="Reboot", status="Started", duration_s=-1))
        self.server.clear_fault()
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.sink.of("end"), [("C7061BAC", "done")])
        self.assertEqual(self.sink.in_progress(), ("B",))

    async def test_hung_request_times_out(self) -> None:
        await self.running(timeout="50ms")
        problem = await self.lost(broken.hang, "no response within 50ms", EVENTS)
        self.assertIn("is this machine running on Azure", problem)

    def late_responses(self) -> list[str]:
        """Return the reported timeouts of responses. Connecting always has the short timeout, which load can exceed."""
        return [problem for (problem,) in self.sink.of("lost") if "User timeout caused connection" not in problem]

    async def test_only_first_request_gets_long_timeout(self) -> None:
        """The first request enables the service, which is slow."""
        self.server.inject_fault(
            broken.after(0.3, lambda request: self.pages.answer(self.server.asked[-1], request)), EVENTS
        )
        self.start(name="vm1", timeout="100ms", first_timeout="10s")
        await self.sink.until_called("connected")
        self.assertEqual(self.late_responses(), [])
        await self.sink.until(lambda: bool(self.late_responses()))
        self.assertIn("no response within 100ms", self.late_responses()[0])

    async def test_first_request_after_a_day_gets_long_timeout(self) -> None:
        await self.running(timeout="100ms", first_timeout="10s")
        self.sink.calls.clear()  # on a slow machine, a request with the short timeout may already have failed
        self.patch(azure, "SLEEPS_AFTER_S", 0.0)
        self.server.inject_fault(
            broken.after(0.3, lambda request: self.pages.answer(self.server.asked[-1], request)), EVENTS
        )
        await self.polled()
        self.assertEqual(self.late_responses(), [])

    async def test_stop_during_hung_request_reports_nothing(self) -> None:
        self.server.inject_fault(broken.hang)
        adapter = self.start()
        await self.server.until_requested()
        adapter.stop()
        self.assertEqual(self.sink.calls, [])

    async def test_stop_cancels_pending_announcement(self) -> None:
        adapter = self.start()
        await self.polled()
        self.pages.publish(azure_event())
        await self.sink.until_called("begin")
        adapter.stop()  # trial fails the test if the timer remains


class ApprovalFaultTests(AzureCase):
    """Failures of approval requests."""

    def break_approvals(self, fault: broken.Fault) -> None:
        """Inject ``fault`` into approval requests only."""

        def some(request: Any) -> None:
            if request.method == b"POST":
                fault(request)
            else:
                asked = self.server.asked[-1]
                self.pages.answer(asked, request)

        self.server.inject_fault(some, EVENTS)

    async def test_failed_approval_is_logged_once_and_retried_while_polling_continues(self) -> None:
        """Azure documents that the service may return 410 for up to 70 seconds."""
        warnings = self.warnings()
        self.break_approvals(broken.status(410))
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: self.server.count(method="POST") == 8)
        (warning,) = warnings
        self.assertIn("failed to approve Azure event C7061BAC; retrying: POST http://127.0.0.1", warning)
        self.assertIn("returned status 410", warning)
        self.assertEqual(self.sink.of("lost"), [])
        self.server.clear_fault()
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.pages.approved, ["C7061BAC"])

    async def test_approval_retries_back_off(self) -> None:
        self.patch(polling, "back_off_s", lambda failures: 3600.0)
        self.break_approvals(broken.status(410))
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: self.server.count(method="POST") == 1)
        await self.polled(5)
        self.assertEqual(self.server.count(method="POST"), 1)

    async def test_approval_succeeds_on_retry(self) -> None:
        warnings = self.warnings()
        self.break_approvals(broken.cut)
        await self.running()
        await self.confirmed()
        await self.server.until(lambda: self.server.count(method="POST") == 1)
        self.server.clear_fault()
        await self.sink.until_called("begin", 2)
        self.assertEqual((self.pages.approved, len(warnings)), (["C7061BAC"], 1))

    async def test_two_confirmed_events_are_both_approved(self) -> None:
        await self.running()
        self.pages.starts = False
        self.pages.publish(azure_event("A"), azure_event("B"))
        await self.sink.until_called("begin", 2)
        for source_id in "AB":
            self.sink.begun[source_id].callback(Clearance(confirmed=True))
        await self.server.until(lambda: len(self.pages.approved) == 2)
        self.assertEqual(self.pages.approved, ["A", "B"])
