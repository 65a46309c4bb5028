"""Google's maintenance-event, replayed by a loopback service with long polls."""

from __future__ import annotations

import time
from datetime import UTC, datetime

from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests.adapters import metadata_server as broken
from tests.adapters.metadata_server import CloudTestCase, GcePages
from tests.adapters.recording_sink import surroundings
from txvbcast.adapters import BUILT_IN, gce, polling
from txvbcast.config import CHANGE_KINDS
from txvbcast.interfaces import IChangeAdapter

MIGRATE = "MIGRATE_ON_HOST_MAINTENANCE"
TERMINATE = "TERMINATE_ON_HOST_MAINTENANCE"
EVENT = "/maintenance-event"


class OptionsTests(unittest.TestCase):
    """What may be configured."""

    def refused(self, options: dict[str, object], words: str) -> None:
        """It is refused with these words."""
        self.assertIn(words, str(self.assertRaises(ValueError, gce.make, options, surroundings(reactor))))

    def test_kinds(self) -> None:
        kinds = gce.make({}, surroundings(reactor)).kinds
        self.assertEqual(set(kinds), set(gce.KINDS.values()))
        self.assertLessEqual(set(kinds), set(CHANGE_KINDS))

    def test_built_in(self) -> None:
        adapter = BUILT_IN["gce"].make({}, surroundings(reactor))
        self.assertTrue(verifyObject(IChangeAdapter, adapter))

    def test_refused(self) -> None:
        self.refused(
            {"approve": True}, "approve: there is no such option; expected one of: endpoint, wait, timeout, lead"
        )
        self.refused({"endpoint": "metadata.google.internal"}, "endpoint: expected a URL")
        self.refused({"wait": "500ms"}, "wait: expected at least 1s")
        for name in (
            "wait",
            "timeout",
            "lead",
            "migration_notice",
            "migration_length",
            "termination_notice",
            "termination_length",
        ):
            self.refused({name: 5}, f"{name}: expected a duration")


class GceCase(CloudTestCase):
    """The adapter."""

    adapter = gce
    pages_of = GcePages
    options = {"wait": "1s"}
    timeout = 60

    def setUp(self) -> None:
        super().setUp()
        self.patch(gce, "PAUSE_S", 0.002)
        self.patch(gce, "UNAVAILABLE_S", 0.1)

    async def running(self, **options: object) -> None:
        """The adapter waits in its first long polls."""
        asked = [self.server.until_asked(2, path) for path in (EVENT, "/preempted")]
        self.start(**options)
        for each in asked:
            await each

    async def lost(self, fault: broken.Fault, words: str, at: str = gce.PATH) -> str:
        """The long poll under way ends as usual, and the next one meets the fault."""
        reactor.callLater(0.0, self.pages.wake, at)
        return await super().lost(fault, words, at)

    def asked(self) -> list[broken.Asked]:
        """The questions for maintenance."""
        return [asked for asked in self.server.asked if asked.path.endswith(EVENT)]

    async def polled(self, times: int = 1) -> None:
        """One answer is enough: the next one takes as long as the long poll."""
        await super().polled(1)

    async def set(self, value: str) -> None:
        """A new value, which the adapter has heard and acted on."""
        asked = self.server.until_asked(1, EVENT)
        self.pages.set(value)
        await asked

    def begun(self) -> list[tuple[str, bool, float]]:
        """What has begun: kind, whether it waits, how long it is expected to take."""
        return [(kind, holdable, facts["expected_s"]) for kind, facts, _, holdable, _ in self.sink.of("begin")]


class EventsTests(GceCase):
    """What becomes of each value."""

    async def test_questions(self) -> None:
        await self.running()
        first, second = self.asked()
        common = {"wait_for_change": "true", "timeout_sec": "1"}
        self.assertEqual((first.method, first.path), ("GET", "/computeMetadata/v1/instance/maintenance-event"))
        self.assertEqual(first.query, {**common, "last_etag": "0"})
        self.assertEqual(second.query, {**common, "last_etag": self.pages.etag})
        self.assertEqual(set(self.sink.calls), {("connected", f"maintenance-event at {self.server.endpoint}")})

    async def test_nothing_new(self) -> None:
        """A long poll that ends without news says the same value again."""
        await self.running()
        self.pages.wake()
        await self.sink.until_said("connected", 2)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_migration(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        ((kind, facts, source_id, holdable, extra),) = self.sink.of("begin")
        self.assertEqual((kind, holdable, extra), ("migrate_out", False, {}))
        self.assertEqual(facts, {"expected_s": 120.0, "maintenance_event": MIGRATE})
        self.pages.set("NONE")
        await self.sink.until_said("end")
        self.assertEqual(self.sink.of("end"), [(source_id, "done")])
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin", 2)
        self.assertNotEqual(self.sink.of("begin")[1][2], source_id)

    async def test_termination(self) -> None:
        await self.running()
        for value in (TERMINATE, "SHUTDOWN_ON_HOST_MAINTENANCE"):
            self.sink.calls.clear()
            self.pages.set(value)
            await self.sink.until_said("begin")
            self.assertEqual(self.begun()[0], ("redeploy", False, 3900.0))
            self.pages.set("NONE")
            await self.sink.until_said("end")

    async def test_as_long_as_it_stands(self) -> None:
        """Each word says that it is still to come: a migration takes as long as it takes."""
        await self.running(migration_notice="1ms", migration_length="60s")
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin", 3)
        self.assertEqual(len({source_id for _, _, source_id, _, _ in self.sink.of("begin")}), 1)
        self.assertEqual(self.begun()[2], ("migrate_out", False, 60.0))
        self.assertEqual(self.sink.of("end"), [])

    async def test_as_long_as_it_stands_while_the_service_is_maintained(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        self.server.break_down(broken.status(503), EVENT)
        self.pages.wake()
        await self.sink.until_said("begin", 4)

    async def test_announced_anew(self) -> None:
        """Its time was over, and the platform says that it is still to come."""
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        self.sink.end(self.sink.of("begin")[0][2], "overdue")
        self.pages.wake()
        await self.sink.until_said("begin", 2)
        self.assertEqual(len(self.sink.in_progress()), 1)

    async def test_window(self) -> None:
        """Some machines are told days ahead when it may begin at the earliest."""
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
        await self.sink.until_said("begin")
        self.assertGreater(self.begun()[0][2], 3800.0)

    async def test_no_window(self) -> None:
        """Whatever the page says when it has nothing to say."""
        await self.running()
        for upcoming in ("NONE", {"error": "no notifications have been received yet, try again later"}, [3]):
            self.pages.upcoming = upcoming
            before = len(self.begun())
            self.pages.set(TERMINATE)
            await self.sink.until_said("begin", before + 1)
            await self.set("NONE")
        self.assertEqual(self.sink.of("lost"), [])

    async def test_migration_becomes_termination(self) -> None:
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        self.pages.set(TERMINATE)
        await self.sink.until_said("begin", 2)
        self.assertEqual(self.sink.names("connected"), ["begin", "end", "begin"])
        self.assertEqual(self.sink.of("end")[0][1], "failed")

    async def test_under_way_at_the_start(self) -> None:
        self.pages.set(MIGRATE)
        await self.running()
        self.assertEqual(self.begun()[0], ("migrate_out", False, 120.0))

    async def test_lead(self) -> None:
        """Not at the platform's word, but so long before the maintenance; and it needs no further word."""
        await self.running(migration_notice="1800ms", migration_length="5s", lead="1s")
        self.pages.set(MIGRATE)
        await self.sink.until_said("connected", 2)
        self.assertEqual(self.begun(), [])
        self.server.break_down(broken.hang, EVENT)
        await self.sink.until_said("begin")
        self.assertEqual(self.begun(), [("migrate_out", False, 6.0)])

    async def test_lead_longer_than_the_notice(self) -> None:
        await self.running(migration_notice="30s", lead="1h")
        await self.set(MIGRATE)
        self.assertEqual(self.begun(), [("migrate_out", False, 90.0)])

    async def test_long_notice(self) -> None:
        """Whoever knows that the notice is an hour's, as with a GPU, is absent for the last minute of it only."""
        await self.running(termination_notice="60m", termination_length="10m")
        await self.set(TERMINATE)
        self.assertEqual(self.begun(), [])
        await self.set("NONE")
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_called_off_before_it_was_announced(self) -> None:
        await self.running(migration_notice="1500ms", lead="1s")
        await self.set(MIGRATE)
        await self.set("NONE")
        await deferLater(reactor, 0.6)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_its_time_was_over(self) -> None:
        await self.running(wait="60s")
        await self.set(MIGRATE)
        self.sink.end(self.sink.of("begin")[0][2], "overdue")
        await self.set("NONE")
        self.assertEqual([outcome for _, outcome in self.sink.of("end")], ["overdue"])


class PreemptionTests(GceCase):
    """A Spot VM is taken away."""

    async def test_preempted(self) -> None:
        """It is heard at once, whatever the maintenance says."""
        await self.running(wait="60s")
        self.pages.preempt()
        await self.sink.until_said("begin")
        facts = {"expected_s": 330.0, "preempted": True}
        self.assertEqual(self.sink.of("begin"), [("redeploy", facts, "preempted", False, {})])
        self.pages.preempt("FALSE")
        await self.sink.until_said("end")
        self.assertEqual(self.sink.of("end"), [("preempted", "done")])

    async def test_service_that_does_not_know_it(self) -> None:
        """Clouds that speak like Google's."""
        self.server.break_down(broken.status(404), "/preempted")
        self.start()
        await self.server.until_asked(3, EVENT)
        self.assertLessEqual(self.server.count("/preempted"), 3)
        self.assertEqual(set(self.sink.names()), {"connected"})

    async def test_page(self) -> None:
        await self.running()
        await self.survives(gce.PREEMPTED_PATH, json=False)
        await self.lost(broken.says("PERHAPS", Metadata_Flavor="Google"), "no value of preempted", gce.PREEMPTED_PATH)
        self.assertEqual(set(self.sink.names()), {"connected", "lost"})

    def test_never_missed(self) -> None:
        """A connection that is dead, the longest pause after it, and another question take less than its notice."""
        settings = gce.make({}, surroundings(reactor))._settings
        silent_s = settings.wait_s + settings.timeout_s + polling.BACK_OFF_S_MAX
        self.assertLess(silent_s, gce.PREEMPTION_NOTICE_S)
        self.assertLessEqual(polling.RETRY_AFTER_S_MAX, polling.BACK_OFF_S_MAX)


class FaultsTests(GceCase):
    """The service breaks down."""

    async def test_page(self) -> None:
        await self.running()
        await self.survives(gce.PATH, json=False)
        await self.lost(broken.status(404), "answered 404")
        self.assertEqual(set(self.sink.names()), {"connected", "lost"})

    async def test_unavailable_during_maintenance(self) -> None:
        """503 is not an end; the service is asked again soon, and not later and later."""
        self.patch(polling, "back_off_s", lambda failures: 3600.0)
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        self.server.break_down(broken.status(503), EVENT)
        self.pages.wake()
        await self.sink.until_said("lost", 3)
        self.assertEqual(self.sink.of("end"), [])
        self.assertIn("answered 503", self.sink.of("lost")[0][0])
        self.server.mend()
        self.pages.set("NONE")
        await self.sink.until_said("end")
        self.assertEqual(self.sink.of("end")[0][1], "done")

    async def test_missed_while_lost(self) -> None:
        """After silence the present value is asked for."""
        await self.running()
        self.server.break_down(broken.cut, EVENT)
        self.pages.set(MIGRATE)  # the long poll that waits is answered, the next one is cut
        await self.sink.until_said("lost")
        self.pages.set("NONE")
        asked = len(self.asked())
        self.server.mend()
        await self.sink.until_said("end")
        self.assertIn("0", [later.query["last_etag"] for later in self.asked()[asked - 1 :]])

    async def test_unknown_value(self) -> None:
        """It is said, and is not an end."""
        await self.running()
        self.pages.set(MIGRATE)
        await self.sink.until_said("begin")
        self.pages.set("BAKE_A_CAKE")
        await self.sink.until_said("lost", 2)
        self.assertIn("no value of maintenance-event): b'BAKE_A_CAKE'", self.sink.of("lost")[0][0])
        self.assertEqual(self.sink.of("end"), [])
        self.pages.set("NONE")
        await self.sink.until_said("end")

    async def test_somebody_else(self) -> None:
        await self.running()
        await self.lost(broken.says("NONE", ETag="1"), "it is not Google's metadata server")

    async def test_no_etag(self) -> None:
        """Then every question is answered at once; it is asked no more often than with pauses."""
        self.server.break_down(broken.says(MIGRATE, Metadata_Flavor="Google"), EVENT)
        self.start()
        await self.server.until_asked(3, EVENT)
        self.assertEqual({asked.query["last_etag"] for asked in self.asked()}, {"0"})
        self.assertEqual(len(self.sink.in_progress()), 1)

    async def test_strange_etag(self) -> None:
        self.server.break_down(broken.says("NONE", Metadata_Flavor="Google", ETag="a&b=\xff " + "c" * 1000), EVENT)
        self.start()
        await self.server.until_asked(3, EVENT)
        etag = self.asked()[-1].query["last_etag"]
        self.assertEqual((etag[:4], len(etag)), ("a&b=", 200))
        self.assertEqual(self.sink.of("lost"), [])

    async def test_hung(self) -> None:
        """The question for the present value has a short limit, the long poll one above its wait."""
        self.server.break_down(broken.hang, EVENT)
        self.start(timeout="50ms")
        await self.sink.until_said("lost")
        self.assertIn("no answer within 50ms", self.sink.of("lost")[0][0])
        self.server.mend()
        await self.sink.until_said("connected", 2)  # the second one had waited for its second
        self.server.break_down(broken.hang, EVENT)
        await self.sink.until(lambda: "no answer within 1050ms" in self.sink.of("lost")[-1][0])

    async def test_stopped_in_a_long_poll(self) -> None:
        adapter = self.start()
        await self.server.until_asked(2, EVENT)
        said = list(self.sink.calls)
        adapter.stop()
        self.assertEqual(self.sink.calls, said)

    async def test_stopped_before_its_time(self) -> None:
        adapter = self.start(lead="1s")
        await self.server.until_asked(2, EVENT)
        self.pages.set(MIGRATE)
        await self.sink.until_said("connected", 2)
        adapter.stop()
        self.assertEqual(self.begun(), [])
