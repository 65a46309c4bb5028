"""Tests of numbering, retaining and delivering a node's events."""

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.events import Event
from txvbcast.node import event_log
from txvbcast.node.event_log import EventLog


class EventLogTests(unittest.TestCase):
    """A log that keeps three events."""

    def setUp(self) -> None:
        self.patch(event_log, "EVENTS_KEPT", 3)
        self.log = EventLog()

    def add(self, count: int = 1) -> None:
        """Add ``count`` events."""
        for _ in range(count):
            self.log.add({"kind": "node_normal", "node_id": 2, "reason": "it has caught up"}, 1e9)

    def ids(self, since: int) -> list[object]:
        """Return the IDs of the events after ``since``."""
        return [event["id"] for event in self.log.since(since)]

    def test_event_has_id_kind_node_reason_time_and_details(self) -> None:
        event = self.log.add(
            {"kind": "node_failed", "node_id": 3, "reason": "it is silent", "standing": "failed"}, 1.5e9
        )
        expected = {
            "id": 1,
            "kind": "node_failed",
            "node_id": 3,
            "reason": "it is silent",
            "time_s": 1.5e9,
            "standing": "failed",
        }
        self.assertEqual((event, self.log.since(0)), (expected, [expected]))

    def test_oldest_id_of_an_empty_log_is_the_next_id(self) -> None:
        self.assertEqual((self.log.oldest_id, self.log.newest_id, self.log.since(0)), (1, 0, []))

    def test_since_returns_the_kept_events_after_an_id(self) -> None:
        self.add(5)
        self.assertEqual((self.log.oldest_id, self.log.newest_id), (3, 5))
        self.assertEqual(
            [self.ids(since) for since in (-1, 0, 2, 3, 4, 5, 6, 99)],
            [[3, 4, 5]] * 3 + [[4, 5], [5], [], [], []],
        )

    @examples()
    @given(st.integers(0, 12), st.integers(-2, 14))
    def test_since_matches_a_simple_filter(self, count: int, since: int) -> None:
        self.setUp()
        self.add(count)
        self.assertEqual(self.ids(since), [k for k in range(1, count + 1) if k > max(since, count - 3)])

    def test_log_keeps_the_latest_10000_events(self) -> None:
        self.patch(event_log, "EVENTS_KEPT", 10_000)
        log = EventLog()
        for _ in range(10_001):
            log.add({"kind": "mastership", "node_id": 1, "reason": ""}, 0.0)
        self.assertEqual((log.oldest_id, log.newest_id), (2, 10_001))

    def test_subscriber_gets_new_events_until_it_unsubscribes(self) -> None:
        received: list[Event] = []
        self.add()
        unsubscribe = self.log.subscribe(received.append)
        self.assertEqual(received, [])
        self.add(2)
        self.assertEqual([event["id"] for event in received], [2, 3])
        unsubscribe()
        unsubscribe()
        self.add()
        self.assertEqual(len(received), 2)

    def test_subscribers_are_called_in_order_and_may_unsubscribe_meanwhile(self) -> None:
        received: list[str] = []

        def once(event: Event) -> None:
            received.append("first")
            leave()

        leave = self.log.subscribe(once)
        self.log.subscribe(lambda event: received.append("second"))
        self.add(2)
        self.assertEqual(received, ["first", "second", "second"])

    def test_subscriber_error_is_logged_and_does_not_stop_delivery(self) -> None:
        received: list[object] = []

        def broken(event: Event) -> None:
            received.append("broken")
            raise ZeroDivisionError

        self.log.subscribe(broken)
        self.log.subscribe(lambda event: received.append(event["id"]))
        self.add(2)
        self.assertEqual(received, ["broken", 1, "broken", 2])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)
