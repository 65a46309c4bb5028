"""Tests of the ``gce`` adapter against a fake long-polling metadata service on loopback."""

import time
from datetime import UTC, datetime

from twisted.internet import reactor
from twisted.internet.task import Clock
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters import metadata_server as broken
from tests.adapters.metadata_server import CloudCase, GcePages
from tests.adapters.recording_sink import adapter_context
from txvbcast.adapters import BUILT_IN, gce, polling
from txvbcast.adapters.cloud_metadata import NamedTimers
from txvbcast.config import CHANGE_KINDS
from txvbcast.interfaces import IChangeAdapter

MIGRATE = "MIGRATE_ON_HOST_MAINTENANCE"
TERMINATE = "TERMINATE_ON_HOST_MAINTENANCE"
EVENT = "/maintenance-event"


class OptionsTests(unittest.TestCase):
    """Option parsing and adapter creation."""

    def assert_rejected(self, options: dict[str, object], words: str) -> None:
        """Assert that the options are rejected with a message that contains ``words``."""
        self.assertIn(words, str(self.assertRaises(ValueError, gce.make, options, adapter_context(reactor))))

    def test_kinds_cover_all_maintenance_values(self) -> None:
        kinds = gce.make({}, adapter_context(reactor)).kinds
        self.assertEqual(set(kinds), set(gce.KINDS.values()))
        self.assertLessEqual(set(kinds), set(CHANGE_KINDS))

    def test_built_in_factory_creates_adapter(self) -> None:
        adapter = BUILT_IN["gce"].make({}, adapter_context(reactor))
        self.assertTrue(verifyObject(IChangeAdapter, adapter))

    def test_invalid_options_are_rejected(self) -> None:
        self.assert_rejected(
            {"approve": True}, "approve: unknown option; expected one of: endpoint, wait, timeout, lead"
        )
        self.assert_rejected({"endpoint": "metadata.google.internal"}, "endpoint: expected a URL")
        self.assert_rejected({"wait": "500ms"}, "wait: expected at least 1s")
        for name in (
            "wait",
            "timeout",
            "lead",
            "migration_notice",
            "migration_length",
            "termination_notice",
            "termination_length",
        ):
            self.assert_rejected({name: 5}, f"{name}: expected a duration")


class GceCase(CloudCase):
    """A base class for tests of a running ``gce`` adapter."""

    adapter = gce
    pages_of = GcePages
    options = {"wait": "1s"}
    timeout = 60

    def setUp(self) -> None:
        super().setUp()
        self.patch(gce, "PAUSE_S", 0.002)
        self.patch(gce, "UNAVAILABLE_S", 0.1)

    async def running_on_clock(self, **options: object) -> Clock:
        """Like :meth:`running`, with a fake clock for the notice and the lead time. Return that clock."""
        adapter, clock = await self.running(wait="60s", **options), Clock()
        adapter._reactor, adapter._timers = clock, NamedTimers(clock)
        return clock

    async def running(self, **options: object) -> gce.GceAdapter:
        """Start the adapter, and return it once it is blocked in its first long polls."""
        asked = [self.server.until_requested(2, path) for path in (EVENT, "/preempted")]
        adapter = self.start(**options)
        for each in asked:
            await each
        return adapter

    async def lost(self, fault: broken.Fault, words: str, at: str = gce.PATH) -> str:
        """Complete the current long poll normally, so that the next one hits the fault."""
        reactor.callLater(0.0, self.pages.wake, at)
        return await super().lost(fault, words, at)

    def asked(self) -> list[broken.RecordedRequest]:
        """Return the requests for ``maintenance-event``."""
        return [asked for asked in self.server.asked if asked.path.endswith(EVENT)]

    async def polled(self, times: int = 1) -> None:
        """Wait for just one successful poll, since a second would take as long as a long poll."""
        await super().polled(1)

    async def set(self, value: str) -> None:
        """Set ``maintenance-event`` and wait until the adapter has processed it."""
        asked = self.server.until_requested(1, EVENT)
        self.pages.set(value)
        await asked

    def begun(self) -> list[tuple[str, bool, float]]:
        """Return the kind, holdable flag and expected duration of each ``begin`` call."""
        return [(kind, holdable, facts["expected_s"]) for kind, facts, _, holdable, _ in self.sink.of("begin")]


class EventsTests(GceCase):
    """Handling of each ``maintenance-event`` value."""

    async def test_second_request_waits_on_etag_of_first(self) -> None:
        await self.running()
        first, second = self.asked()
        common = {"wait_for_change": "true", "timeout_sec": "1"}
        self.assertEqual((first.method, first.path), ("GET", "/computeMetadata/v1/instance/maintenance-event"))
        self.assertEqual(first.query, {**common, "last_etag": "0"})
        self.assertEqual(second.query, {**common, "last_etag": self.pages.etag})
        self.assertEqual(set(self.sink.calls), {("connected", f"maintenance-event at {self.server.endpoint}")})

    async def test_unchanged_value_reports_no_change(self) -> None:
        await self.running()
        self.pages.wake()
        await self.sink.until_called("connected", 2)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_migration_begins_and_ends_with_value(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        ((kind, facts, source_id, holdable, extra),) = self.sink.of("begin")
        self.assertEqual((kind, holdable, extra), ("migrate_out", False, {}))
        self.assertEqual(facts, {"expected_s": 120.0, "maintenance_event": MIGRATE})
        self.pages.set("NONE")
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [(source_id, "done")])
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin", 2)
        self.assertNotEqual(self.sink.of("begin")[1][2], source_id)

    async def test_termination_is_a_redeploy(self) -> None:
        await self.running()
        for value in (TERMINATE, "SHUTDOWN_ON_HOST_MAINTENANCE"):
            self.sink.calls.clear()
            self.pages.set(value)
            await self.sink.until_called("begin")
            self.assertEqual(self.begun()[0], ("redeploy", False, 3900.0))
            self.pages.set("NONE")
            await self.sink.until_called("end")

    async def test_each_response_renews_change_while_value_is_set(self) -> None:
        await self.running(migration_notice="1ms", migration_length="60s")
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin", 3)
        self.assertEqual(len({source_id for _, _, source_id, _, _ in self.sink.of("begin")}), 1)
        self.assertEqual(self.begun()[2], ("migrate_out", False, 60.0))
        self.assertEqual(self.sink.of("end"), [])

    async def test_503_renews_change(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        self.server.inject_fault(broken.status(503), EVENT)
        self.pages.wake()
        await self.sink.until_called("begin", 4)

    async def test_timed_out_change_begins_again_while_value_is_set(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        self.sink.end(self.sink.of("begin")[0][2], "overdue")
        self.pages.wake()
        await self.sink.until_called("begin", 2)
        self.assertEqual(len(self.sink.in_progress()), 1)

    async def test_termination_is_not_announced_before_maintenance_window(self) -> None:
        opens = datetime.fromtimestamp(time.time() + 86400.0, UTC).isoformat(timespec="seconds")
        self.pages.upcoming = {
            "can_reschedule": "true",
            "latest_window_start_time": opens,
            "maintenance_status": "PENDING",
            "type": "SCHEDULED",
            "window_end_time": "2024-06-12T20:00:00+00:00",
            "window_start_time": opens,
        }
        await self.running()
        await self.set(TERMINATE)
        self.assertEqual(self.begun(), [])
        self.pages.upcoming = {**self.pages.upcoming, "window_start_time": "2024-06-12T16:00:00+00:00"}
        self.pages.wake()
        await self.sink.until_called("begin")
        self.assertGreater(self.begun()[0][2], 3800.0)

    async def test_ongoing_termination_is_announced_at_once_although_its_window_is_days_ahead(self) -> None:
        opens = datetime.fromtimestamp(time.time() + 5 * 86400.0, UTC).isoformat(timespec="seconds")
        self.pages.upcoming = {"maintenance_status": "PENDING", "window_start_time": opens}
        await self.running()
        await self.set(TERMINATE)
        self.assertEqual(self.begun(), [])
        self.pages.upcoming = {**self.pages.upcoming, "maintenance_status": "ONGOING"}
        self.pages.wake()
        await self.sink.until_called("begin")
        self.assertLess(self.begun()[0][2], 86400.0)

    async def test_invalid_upcoming_maintenance_is_ignored(self) -> None:
        await self.running()
        for upcoming in ("NONE", {"error": "no notifications have been received yet, try again later"}, [3]):
            self.pages.upcoming = upcoming
            before = len(self.begun())
            self.pages.set(TERMINATE)
            await self.sink.until_called("begin", before + 1)
            await self.set("NONE")
        self.assertEqual(self.sink.of("lost"), [])

    async def test_migration_that_becomes_termination_fails(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        self.pages.set(TERMINATE)
        await self.sink.until_called("begin", 2)
        self.assertEqual(self.sink.names("connected"), ["begin", "end", "begin"])
        self.assertEqual(self.sink.of("end")[0][1], "failed")

    async def test_migration_in_progress_at_start_begins(self) -> None:
        self.pages.set(MIGRATE)
        await self.running()
        self.assertEqual(self.begun()[0], ("migrate_out", False, 120.0))

    async def test_change_begins_at_lead_time_without_another_poll(self) -> None:
        clock = await self.running_on_clock(migration_notice="3s", migration_length="5s", lead="1s")
        await self.set(MIGRATE)
        self.assertEqual(self.begun(), [])
        clock.advance(2)
        self.assertEqual(self.begun(), [("migrate_out", False, 6.0)])

    async def test_lead_longer_than_notice_begins_immediately(self) -> None:
        await self.running(migration_notice="30s", lead="1h")
        await self.set(MIGRATE)
        self.assertEqual(self.begun(), [("migrate_out", False, 90.0)])

    async def test_configured_long_notice_delays_announcement(self) -> None:
        await self.running(termination_notice="60m", termination_length="10m")
        await self.set(TERMINATE)
        self.assertEqual(self.begun(), [])
        await self.set("NONE")
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_value_cleared_before_lead_time_reports_nothing(self) -> None:
        clock = await self.running_on_clock(migration_notice="1500ms", lead="1s")
        await self.set(MIGRATE)
        await self.set("NONE")
        clock.advance(2)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_timed_out_change_is_not_ended_again(self) -> None:
        await self.running(wait="60s")
        await self.set(MIGRATE)
        self.sink.end(self.sink.of("begin")[0][2], "overdue")
        await self.set("NONE")
        self.assertEqual([outcome for _, outcome in self.sink.of("end")], ["overdue"])


class PreemptionTests(GceCase):
    """Preemption of a Spot VM."""

    async def test_preemption_begins_immediately(self) -> None:
        await self.running(wait="60s")
        self.pages.preempt()
        await self.sink.until_called("begin")
        facts = {"expected_s": 330.0, "preempted": True}
        self.assertEqual(self.sink.of("begin"), [("redeploy", facts, "preempted", False, {})])
        self.pages.preempt("FALSE")
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end"), [("preempted", "done")])

    async def test_missing_preempted_value_is_tolerated(self) -> None:
        """Clouds that imitate Google's metadata API may not have it."""
        self.server.inject_fault(broken.status(404), "/preempted")
        self.start()
        await self.server.until_requested(3, EVENT)
        self.assertLessEqual(self.server.count("/preempted"), 3)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_recovers_from_faults_on_preempted_path(self) -> None:
        await self.running()
        await self.survives(gce.PREEMPTED_PATH, json=False)
        await self.lost(
            broken.responds_with("PERHAPS", Metadata_Flavor="Google"),
            "the 'preempted' key has an unknown value",
            gce.PREEMPTED_PATH,
        )
        self.assertEqual(set(self.sink.names()), {"connected", "lost"})

    def test_default_timeouts_and_backoff_fit_within_preemption_notice(self) -> None:
        settings = gce.make({}, adapter_context(reactor))._settings
        silent_s = settings.wait_s + settings.timeout_s + polling.BACK_OFF_S_MAX
        self.assertLess(silent_s, gce.PREEMPTION_NOTICE_S)
        self.assertLessEqual(polling.RETRY_AFTER_S_MAX, polling.BACK_OFF_S_MAX)


class FaultTests(GceCase):
    """Failures of the metadata service."""

    async def test_recovers_from_faults_on_maintenance_path(self) -> None:
        await self.running()
        await self.survives(gce.PATH, json=False)
        await self.lost(broken.status(404), "returned status 404")
        self.assertEqual(set(self.sink.names()), {"connected", "lost"})

    async def test_503_does_not_end_change_and_is_retried_without_backoff(self) -> None:
        self.patch(polling, "back_off_s", lambda failures: 3600.0)
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        self.server.inject_fault(broken.status(503), EVENT)
        self.pages.wake()
        await self.sink.until_called("lost", 3)
        self.assertEqual(self.sink.of("end"), [])
        self.assertIn("returned status 503", self.sink.of("lost")[0][0])
        self.server.clear_fault()
        self.pages.set("NONE")
        await self.sink.until_called("end")
        self.assertEqual(self.sink.of("end")[0][1], "done")

    async def test_current_value_is_fetched_after_failure(self) -> None:
        await self.running()
        self.server.inject_fault(broken.cut, EVENT)
        self.pages.set(MIGRATE)  # the waiting long poll succeeds, and the next one is cut off
        await self.sink.until_called("lost")
        self.pages.set("NONE")
        asked = len(self.asked())
        self.server.clear_fault()
        await self.sink.until_called("end")
        self.assertIn("0", [later.query["last_etag"] for later in self.asked()[asked - 1 :]])

    async def test_unknown_value_is_reported_and_does_not_end_change(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_called("begin")
        self.pages.set("BAKE_A_CAKE")
        await self.sink.until_called("lost", 2)
        self.assertIn("the 'maintenance-event' key has an unknown value): b'BAKE_A_CAKE'", self.sink.of("lost")[0][0])
        self.assertEqual(self.sink.of("end"), [])
        self.pages.set("NONE")
        await self.sink.until_called("end")

    async def test_response_without_google_header_is_rejected(self) -> None:
        await self.running()
        await self.lost(broken.responds_with("NONE", ETag="1"), "the 'Metadata-Flavor: Google' header is missing")

    async def test_missing_etag_falls_back_to_plain_polling(self) -> None:
        self.server.inject_fault(broken.responds_with(MIGRATE, Metadata_Flavor="Google"), EVENT)
        self.start()
        await self.server.until_requested(3, EVENT)
        self.assertEqual({asked.query["last_etag"] for asked in self.asked()}, {"0"})
        self.assertEqual(len(self.sink.in_progress()), 1)

    async def test_unusual_etag_is_encoded_and_truncated(self) -> None:
        self.server.inject_fault(
            broken.responds_with("NONE", Metadata_Flavor="Google", ETag="a&b=\xff " + "c" * 1000), EVENT
        )
        self.start()
        await self.server.until_requested(3, EVENT)
        etag = self.asked()[-1].query["last_etag"]
        self.assertEqual((etag[:4], len(etag)), ("a&b=", 200))
        self.assertEqual(self.sink.of("lost"), [])

    async def test_first_request_has_short_timeout_and_long_poll_a_longer_one(self) -> None:
        self.server.inject_fault(broken.hang, EVENT)
        self.start(timeout="50ms")
        await self.sink.until_called("lost")
        self.assertIn("no response within 50ms", self.sink.of("lost")[0][0])
        self.server.clear_fault()
        await self.sink.until_called("connected", 2)  # the second poll has waited its full second
        self.server.inject_fault(broken.hang, EVENT)
        await self.sink.until(lambda: "no response within 1050ms" in self.sink.of("lost")[-1][0])

    async def test_stop_during_long_poll_reports_nothing(self) -> None:
        adapter = self.start()
        await self.server.until_requested(2, EVENT)
        calls_before = list(self.sink.calls)
        adapter.stop()
        self.assertEqual(self.sink.calls, calls_before)

    async def test_stop_cancels_pending_announcement(self) -> None:
        adapter = self.start(lead="1s")
        await self.server.until_requested(2, EVENT)
        self.pages.set(MIGRATE)
        await self.sink.until_called("connected", 2)
        adapter.stop()
        self.assertEqual(self.begun(), [])
