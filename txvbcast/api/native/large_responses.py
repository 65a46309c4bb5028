"""Hold back a native connection's large responses until they fit in the node's memory budget."""

from collections import deque
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred

from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share
from txvbcast.wire import client_messages as m

#: Once this many queries are queued on a connection, further reads are queued without finding out their size.
QUEUED_MAX: Final = 16


def _size_of(response: m.ToClient) -> int:
    """Return the size of the data in the response to a read, or 0 for other responses."""
    if isinstance(response, m.Values):
        return sum([len(each.value) for each in response.values])
    if isinstance(response, m.Items):
        return sum([len(each.key) + len(each.value) for each in response.items])
    if isinstance(response, m.Spans):
        return sum([len(each.key) + len(each.value) for span in response.spans for each in span.keys])
    return len(response.result) if isinstance(response, m.Outcome | m.Settled | m.ManagerResult) else 0


class LargeResponses:
    """The queries of one connection whose responses need memory from the budget.

    One response at a time waits for the budget. It is not encoded yet, so it shares its values with the store. Further
    large responses are discarded, and their queries are answered again in turn.

    :param wait: sends a query's response when a Deferred fires, or cancels the Deferred if the query ends before.
    :param retry: answers a query again.
    :ivar budget: the node's budget. Without one, as in a simulation, no response waits.
    :ivar queued: the queries behind the waiting response.
    """

    def __init__(self, wait: Callable[[Any, Deferred[m.ToClient]], None], retry: Callable[[Any], None]) -> None:
        self.budget: ResponseBudget | None = None
        self.queued: deque[Any] = deque()
        self._wait = wait
        self._retry = retry
        self._is_waiting = False

    @property
    def is_congested(self) -> bool:
        """Whether a new read must join :attr:`queued`, so that the node does not build many responses in vain."""
        return self._is_waiting and len(self.queued) >= QUEUED_MAX

    def take(self, query: Any, response: m.ToClient) -> bool:
        """Take over the sending of a large response. Return False for a small one, which the caller sends."""
        budget = self.budget
        if budget is None or _size_of(response) <= SMALL_BYTES:
            return False
        if self._is_waiting:
            self.queued.append(query)
            return True
        share = Share(lambda: None)  # only a place in the queue: the connection is charged for what it has not sent
        admitted = budget.admit(share).addCallback(lambda _: response)
        waits = self._is_waiting = not admitted.called
        self._wait(query, admitted)
        admitted.addBoth(_release, budget, share)
        if waits:
            admitted.addCallback(self._retry_queued)
        return True

    def _retry_queued(self, _: object) -> None:
        self._is_waiting = False
        while self.queued and not self._is_waiting:
            self._retry(self.queued.popleft())


def _release(result: object, budget: ResponseBudget, share: Share) -> object:
    budget.release(share)
    return result
