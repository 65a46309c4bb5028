"""Give external resource managers time to return to their home node after its absence or restart."""

from collections.abc import Sequence
from typing import Final

from txvbcast.builtin.external.votes import ExternalVotes
from txvbcast.core.base.states import OwnState
from txvbcast.events import Event
from txvbcast.node.event_log import EventLog
from txvbcast.runtime.clock import Clock, Timer

#: How long a node that has become normal waits for its clients before it refuses transactions without them.
GRACE_S: Final = 2.0


class ReturnGrace:
    """Postpones refusals for lack of a client, from the start of a node's absence until shortly after its end.

    The node sends its clients away before the other members stop waiting for its vote, and the clients return only
    after it is normal again. A refusal in either interval would abort a transaction because of the absence alone.

    :param state: the node's current state.
    """

    def __init__(self, votes: Sequence[ExternalVotes], events: EventLog, clock: Clock, state: OwnState) -> None:
        self._votes = votes
        self._clock = clock
        self._timer: Timer | None = None
        self._unsubscribe = events.subscribe(self._on_event)
        self._on_state(state)

    def stop(self) -> None:
        """Postpone refusals indefinitely, because the node is shutting down."""
        self._unsubscribe()
        self._begin()

    def _on_event(self, event: Event) -> None:
        if event["kind"] == "own_standing" and "state" in event:
            self._on_state(OwnState(event["state"]))

    def _on_state(self, state: OwnState) -> None:
        self._begin()
        if state is OwnState.NORMAL and self._votes:
            self._timer = self._clock.callLater(GRACE_S, self._end)

    def _begin(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        for votes in self._votes:
            votes.expect_clients()

    def _end(self) -> None:
        for votes in self._votes:
            votes.stop_expecting_clients()
