"""Tests of the ``aws`` adapter against a fake IMDSv2 service on loopback."""

import time
from email.utils import formatdate

from twisted.internet import reactor
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters import metadata_server as broken
from tests.adapters.metadata_server import AwsPages, CloudCase
from tests.adapters.recording_sink import adapter_context
from tests.tiers import extended
from txvbcast.adapters import BUILT_IN, aws
from txvbcast.config import CHANGE_KINDS
from txvbcast.interfaces import IChangeAdapter


def aws_time(in_s: float) -> str:
    """Format the time ``in_s`` seconds from now as EC2 does, without the weekday."""
    return formatdate(time.time() + in_s, usegmt=True).split(", ")[1]


def event(
    event_id: str = "instance-event-0d59937288b749b32",
    code: str = "system-reboot",
    in_s: float = 10.0,
    until_s: float | None = 1000.0,
    state: str = "active",
    **other: object,
) -> dict[str, object]:
    """Return a scheduled event, with times relative to now."""
    times = {"NotBefore": aws_time(in_s)} | ({} if until_s is None else {"NotAfter": aws_time(until_s)})
    return {"EventId": event_id, "Code": code, "State": state, "Description": "scheduled reboot", **times, **other}


class OptionsTests(unittest.TestCase):
    """Option parsing and adapter creation."""

    def assert_rejected(self, options: dict[str, object], words: str) -> None:
        """Assert that the options are rejected with a message that contains ``words``."""
        self.assertIn(words, str(self.assertRaises(ValueError, aws.make, options, adapter_context(reactor))))

    def test_kinds_cover_all_event_codes(self) -> None:
        kinds = aws.make({}, adapter_context(reactor)).kinds
        known = {*aws.KINDS.values(), *aws.SPOT_KINDS.values(), aws.UNKNOWN_KIND, aws.SPOT_KIND}
        self.assertEqual(set(kinds), known)
        self.assertLessEqual(known, set(CHANGE_KINDS))

    def test_built_in_factory_creates_adapter(self) -> None:
        adapter = BUILT_IN["aws"].make({}, adapter_context(reactor))
        self.assertTrue(verifyObject(IChangeAdapter, adapter))

    def test_invalid_options_are_rejected(self) -> None:
        self.assert_rejected({"approve": True}, "approve: unknown option; expected one of: endpoint, interval, timeout")
        self.assert_rejected({"endpoint": "http://169.254.169.254/latest"}, "endpoint: expected a URL")
        self.assert_rejected({"rebalance": "no"}, "rebalance: expected true or false")
        for name in ("interval", "timeout", "lead"):
            self.assert_rejected({name: "5 parsecs"}, f"{name}: '5 parsecs' has the unknown unit")


class AwsCase(CloudCase):
    """A base class for tests of a running ``aws`` adapter."""

    adapter = aws
    pages_of = AwsPages
    options = {"interval": "2ms"}
    timeout = 60

    async def running(self, **options: object) -> None:
        """Start the adapter and wait for its first polls."""
        self.start(**options)
        await self.polled()

    def begun(self) -> list[tuple[str, str, bool, dict[str, object]]]:
        """Return the kind, source ID, holdable flag and extra arguments of each ``begin`` call."""
        return [(kind, name, holdable, extra) for kind, _, name, holdable, extra in self.sink.of("begin")]


class TokenTests(AwsCase):
    """Fetching and renewing the IMDSv2 token."""

    async def test_token_is_fetched_once_and_sent_with_requests(self) -> None:
        await self.running()
        first, second = self.server.asked[:2]
        self.assertEqual((first.method, first.path), ("PUT", "/latest/api/token"))
        self.assertEqual(first.header("X-aws-ec2-metadata-token-ttl-seconds"), "21600")
        self.assertEqual((second.method, second.path), ("GET", "/latest/meta-data/spot/instance-action"))
        self.assertEqual(second.header("X-aws-ec2-metadata-token"), "AQAEA1==")
        self.assertEqual(self.server.count("token"), 1)
        self.assertEqual(set(self.sink.calls), {("connected", f"EC2's instance metadata at {self.server.endpoint}")})

    async def test_expired_token_is_renewed(self) -> None:
        await self.running()
        self.pages.expire()
        await self.polled()
        self.assertEqual(self.server.count("token"), 2)
        self.assertEqual(self.sink.of("lost"), [])

    async def test_rejected_token_is_renewed_only_once_per_poll(self) -> None:
        self.server.inject_fault(broken.status(401), "meta-data")
        self.start()
        await self.sink.until_called("lost", 2)
        self.assertIn("returned status 401", self.sink.of("lost")[0][0])
        self.assertLessEqual(self.server.count("token"), 3)

    async def test_invalid_token_is_reported(self) -> None:
        await self.running()
        for text in ("", "two words", "x" * 1025, "line\nbreak", "ä"):
            self.pages.expire()
            await self.lost(broken.responds_with(text), "the body is not a valid session token", "/latest/api/token")

    async def test_disabled_service_is_reported(self) -> None:
        self.server.inject_fault(broken.status(403))
        self.start()
        await self.sink.until_called("lost")
        self.assertIn("PUT", self.sink.of("lost")[0][0])
        self.assertIn("returned status 403", self.sink.of("lost")[0][0])


class ScheduledTests(AwsCase):
    """Scheduled maintenance events, which EC2 publishes days ahead."""

    async def test_event_begins_within_lead_and_is_cancelled_when_removed(self) -> None:
        await self.running()
        self.pages.events = [event(in_s=86400.0, until_s=87400.0)]
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.pages.events = [event(in_s=10.0, until_s=1000.0)]
        await self.sink.until_called("begin")
        ((kind, facts, name, holdable, extra),) = self.sink.of("begin")
        self.assertEqual((kind, name), ("reboot", "instance-event-0d59937288b749b32"))
        self.assertEqual((holdable, extra), (False, {}))
        self.assertTrue(980 < facts.pop("expected_s") <= 1000)
        self.assertEqual(facts, {"code": "system-reboot", "description": "scheduled reboot"})
        await self.polled()
        self.pages.events = []
        await self.sink.until_called("end")
        self.assertEqual(self.sink.names("connected"), ["begin", "end"])
        self.assertEqual(self.sink.of("end"), [(name, "cancelled")])

    @extended
    async def test_event_begins_at_lead_time_without_another_poll(self) -> None:
        await self.running(lead="3595s")
        self.pages.events = [event(in_s=3600.0)]
        await self.polled()
        self.assertEqual(self.begun(), [])
        self.server.inject_fault(broken.hang)
        await self.sink.until_called("begin")
        self.assertEqual(len(self.begun()), 1)

    async def test_event_codes_map_to_kinds(self) -> None:
        await self.running()
        kinds = {**aws.KINDS, "instance-melt": "custom"}
        self.pages.events = [event(code, code) for code in kinds]
        await self.sink.until_called("begin", len(kinds))
        self.assertEqual({name: kind for kind, name, _, _ in self.begun()}, kinds)

    async def test_rescheduled_event_begins_although_its_id_is_in_history(self) -> None:
        """The data follows the examples in Amazon's documentation."""
        name = "instance-event-0d59937288b749b32"
        plan = {"Code": "system-reboot", "EventId": name}
        self.pages.history = [
            {
                **plan,
                "NotBefore": "21 Jan 2019 09:00:43 GMT",
                "Description": "[Canceled] scheduled reboot",
                "NotAfter": "21 Jan 2019 09:17:23 GMT",
                "State": "canceled",
            },
            {
                **plan,
                "NotBefore": "29 Jan 2019 09:00:43 GMT",
                "Description": "[Completed] scheduled reboot",
                "NotAfter": "29 Jan 2019 09:17:23 GMT",
                "State": "completed",
            },
        ]
        self.pages.events = [
            {
                **plan,
                "NotBefore": aws_time(10.0),
                "Description": "scheduled reboot",
                "NotAfter": aws_time(1000.0),
                "State": "active",
            }
        ]
        self.start()
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("reboot", name, False, {})])

    async def test_event_in_history_ends_with_its_outcome_although_still_listed(self) -> None:
        await self.running()
        for state, outcome in (("completed", "done"), ("canceled", "cancelled")):
            listed = event(state, "system-maintenance", in_s=-5.0)
            self.pages.events = [listed]
            await self.sink.until(lambda state=state: state in self.sink.in_progress())
            self.pages.history = [{**listed, "State": state}]
            await self.sink.until_called("end")
            self.assertIn((state, outcome), self.sink.of("end"))
            self.sink.calls.clear()
            await self.polled(3)
            self.assertEqual(self.begun(), [])

    async def test_invalid_items_are_logged_once_and_do_not_hide_others(self) -> None:
        warnings = self.warnings()
        self.pages.events = [
            3,
            {"Code": "x"},
            event(NotBefore=3),
            event(event_id="x" * 201),
            event("no end", NotAfter=None),
            {"NotBefore": aws_time(10.0), "Code": "instance-stop"},
            event("nothing said", Description=None, State=None),
        ]
        self.pages.spot = {"action": "terminate"}
        self.start()
        await self.sink.until_called("begin", 4)
        await self.polled(3)
        self.assertEqual(self.sink.of("lost"), [])
        kinds = {name.partition(" ")[0]: kind for kind, name, _, _ in self.begun()}
        self.assertEqual(kinds, {"no": "reboot", "instance-stop": "redeploy", "nothing": "reboot", "spot": "redeploy"})
        self.assertEqual(len(warnings), 4, warnings)
        expected = "ignoring invalid EC2 event .*: Object missing required field `NotBefore`"
        self.assertRegex("\n".join(warnings), expected)

    async def test_final_state_in_scheduled_list_ends_event(self) -> None:
        await self.running()
        for state, outcome in (("completed", "done"), ("canceled", "cancelled")):
            self.sink.calls.clear()
            listed = event(state, "system-maintenance", in_s=-5.0)
            self.pages.events = [listed]
            await self.sink.until_called("begin")
            self.pages.events = [{**listed, "State": state}]
            await self.sink.until_called("end")
            self.assertIn((state, outcome), self.sink.of("end"))

    async def test_postponed_event_is_cancelled_and_begins_again(self) -> None:
        await self.running()
        self.pages.events = [event()]
        await self.sink.until_called("begin")
        self.pages.events = [event(in_s=86400.0, until_s=90000.0)]
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end")[0][1], "cancelled")
        self.pages.events = [event()]
        await self.sink.until_called("begin", 2)

    async def test_later_end_time_updates_estimate(self) -> None:
        await self.running()
        self.pages.events = [event(until_s=1000.0)]
        await self.sink.until_called("begin")
        self.pages.events = [event(until_s=2000.0)]
        await self.sink.until_called("begin", 2)
        self.assertTrue(1980 < self.sink.of("begin")[1][1]["expected_s"] <= 2000)
        self.assertEqual(self.sink.of("end"), [])

    async def test_event_removed_before_lead_time_is_not_announced(self) -> None:
        """The test leaves five seconds for the removal, since a busy machine may need more than one."""
        await self.running(lead="3595s")
        self.pages.events = [event("A", in_s=3600.0, until_s=None), event("B", in_s=3601.0, until_s=None)]
        await self.polled()
        self.pages.events = self.pages.events[1:]
        await self.sink.until_called("begin")
        self.assertEqual([name for _, name, _, _ in self.begun()], ["B"])

    async def test_event_without_end_time_has_no_estimate(self) -> None:
        await self.running()
        self.pages.events = [event(until_s=None, code="instance-stop")]
        await self.sink.until_called("begin")
        self.assertNotIn("expected_s", self.sink.of("begin")[0][1])

    async def test_listed_event_past_its_end_is_ignored(self) -> None:
        await self.running()
        self.pages.events = [event(in_s=-100.0, until_s=-5.0)]
        await self.polled()
        self.assertEqual(self.begun(), [])

    async def test_event_from_before_boot_is_ignored(self) -> None:
        """This includes system maintenance, which may have cut the power."""
        uptime_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        self.pages.events = [event(code, code, in_s=-uptime_s - 60.0) for code in aws.KINDS]
        self.start()
        await self.polled()
        self.assertEqual(self.begun(), [])

    async def test_event_started_since_boot_begins(self) -> None:
        self.pages.events = [event(in_s=-1.0)]
        self.start()
        await self.polled()
        self.assertEqual(len(self.begun()), 1)

    async def test_event_with_invalid_start_time_is_logged_once_and_ignored(self) -> None:
        warnings = self.warnings()
        await self.running()
        self.pages.events = [event(NotBefore="soon"), event("B")]
        await self.sink.until_called("begin")
        await self.polled(3)
        self.assertEqual([name for _, name, _, _ in self.begun()], ["B"])
        (warning,) = warnings
        self.assertIn("instance-event-0d59937288b749b32", warning)
        self.assertRegex(warning, "^ignoring invalid EC2 event .*: NotBefore 'soon' is not a valid time")

    async def test_missing_event_list_is_not_an_error(self) -> None:
        """Some instances have no list at all."""
        self.pages.events = None
        await self.running()
        self.assertEqual(self.sink.of("lost"), [])

    async def test_timed_out_change_is_not_ended_again(self) -> None:
        await self.running()
        self.pages.events = [event()]
        await self.sink.until_called("begin")
        self.sink.end("instance-event-0d59937288b749b32", "overdue")
        self.pages.events = []
        await self.polled()
        self.assertEqual(len(self.sink.of("end")), 1)


class SpotTests(AwsCase):
    """Spot interruptions and rebalance recommendations."""

    async def test_interruption_begins_immediately_and_is_cancelled_when_removed(self) -> None:
        await self.running()
        at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 120.0))
        self.pages.spot = {"action": "terminate", "time": at}
        await self.sink.until_called("begin")
        expected = ("redeploy", {"spot_action": "terminate", "spot_time": at}, "spot terminate", False, {})
        self.assertEqual(self.sink.of("begin"), [expected])
        await self.polled()
        self.pages.spot = None
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("spot terminate", "cancelled")])
        self.assertEqual(len(self.begun()), 1)

    async def test_hibernation_is_a_suspend_that_ends_on_wakeup(self) -> None:
        await self.running()
        self.pages.spot = {"action": "hibernate", "time": "2017-09-18T08:22:00Z"}
        await self.sink.until_called("begin")
        self.assertEqual(self.begun(), [("suspend", "spot hibernate", False, {})])
        self.pages.spot = None
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("spot hibernate", "done")])

    async def test_interruption_without_valid_time_still_begins(self) -> None:
        await self.running()
        for number, at in enumerate(({}, {"time": None}, {"time": 1505726520}, {"time": "soon"})):
            self.pages.spot = {"action": "stop", **at}
            await self.sink.until_called("begin", number + 1)
            self.pages.spot = None
            await self.sink.until_called("end", number + 1)
        self.assertEqual(self.sink.of("end"), [("spot stop", "done")] * 4)
        self.assertEqual(self.sink.of("lost"), [])

    async def test_rebalance_recommendation_is_logged_once_and_not_announced(self) -> None:
        warnings = self.warnings()
        await self.running()
        for since in ("2020-10-26T21:03:00Z", "2020-10-27T21:03:00Z"):
            self.pages.rebalance = {"noticeTime": since}
            await self.polled(3)
            self.assertIn(f"EC2 reported at {since} that this spot instance is likely", warnings[-1])
        self.assertEqual((len(warnings), self.begun()), (2, []))

    async def test_rebalance_is_not_polled_when_disabled(self) -> None:
        await self.running(rebalance=False)
        self.assertEqual(self.server.count("rebalance"), 0)


class FaultTests(AwsCase):
    """Failures of the metadata service."""

    async def test_recovers_from_faults_on_scheduled_path(self) -> None:
        await self.running()
        await self.survives(aws.SCHEDULED_PATH)
        self.assertEqual(set(self.sink.names()), {"connected", "lost"})

    async def test_invalid_spot_action_is_reported(self) -> None:
        await self.running()
        for body in ([], {"time": "x"}, {"action": 3}, {"action": "x" * 201}):
            await self.lost(broken.responds_with(body), "invalid response", aws.SPOT_PATH)

    async def test_invalid_response_on_one_path_does_not_hide_others(self) -> None:
        await self.running()
        for path in (aws.SCHEDULED_PATH, aws.HISTORY_PATH):
            await self.lost(broken.responds_with({}), "invalid response", path)
        self.server.inject_fault(broken.responds_with({}), aws.SCHEDULED_PATH)
        self.pages.spot = {"action": "terminate"}
        await self.sink.until_called("begin")
        self.server.inject_fault(broken.responds_with([]), aws.SPOT_PATH)
        self.pages.events = [event()]
        await self.sink.until_called("begin", 2)

    async def test_unresponsive_path_does_not_hide_others(self) -> None:
        await self.running(timeout="200ms")
        for path in (aws.SPOT_PATH, aws.HISTORY_PATH, aws.REBALANCE_PATH):
            for fault in (broken.hang, broken.cut):
                self.server.inject_fault(fault, path)
                name = f"{path} {fault.__name__}"
                self.pages.events = [event(name)]
                await self.sink.until(lambda name=name: name in self.sink.in_progress())

    async def test_invalid_rebalance_notice_is_reported(self) -> None:
        await self.running()
        await self.lost(broken.responds_with({"noticeTime": 3}), "invalid response", aws.REBALANCE_PATH)

    async def test_changes_missed_during_outage_are_reported_afterwards(self) -> None:
        await self.running()
        self.pages.events = [event("A", in_s=-1.0)]
        await self.sink.until_called("begin")
        self.server.inject_fault(broken.status(500))
        await self.sink.until_called("lost", 2)
        self.pages.events = [event("B")]
        self.server.clear_fault()
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.sink.of("end"), [("A", "done")])
        self.assertEqual(self.sink.in_progress(), ("B",))

    @extended
    async def test_hung_request_times_out(self) -> None:
        await self.running(timeout="2s")
        await self.lost(broken.hang, "no response within 2s", aws.SPOT_PATH)

    async def test_stop_during_hung_request_reports_nothing(self) -> None:
        self.server.inject_fault(broken.hang)
        adapter = self.start()
        await self.server.until_requested()
        adapter.stop()
        self.assertEqual(self.sink.calls, [])

    async def test_stop_cancels_pending_announcement(self) -> None:
        adapter = self.start()
        self.pages.events = [event(in_s=86400.0, until_s=None)]
        await self.polled()
        adapter.stop()  # trial fails the test if the timer remains
