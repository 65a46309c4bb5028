"""The position of an event subscriber when it moves to another node."""

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.client.effects import Event
from txvbcast.client.event_cursor import EventCursor
from txvbcast.wire.client_messages import Following, Place


class EventCursorTests(SynchronousTestCase):
    """A subscriber that has seen the log up to seq 49."""

    def is_delivered(self, resumed_at: int) -> bool:
        """Return whether an event of seq 7 is delivered after the next node has resumed at ``resumed_at``."""
        progress = EventCursor(Place("old", 5, 50))
        progress.move()
        progress.on_following(Following(1, Place("new", 0, resumed_at)))
        document = {"id": 1, "kind": "node_failed", "time_s": 1.0, "seq": 7}
        return progress.on_event(Event(2, 1, 1.0, "node_failed", document, 0))

    def test_event_that_a_lagging_node_repeats_is_dropped(self) -> None:
        self.assertFalse(self.is_delivered(resumed_at=50))

    def test_event_with_a_recurring_seq_is_delivered_after_the_node_resets_the_position(self) -> None:
        self.assertTrue(self.is_delivered(resumed_at=1))
