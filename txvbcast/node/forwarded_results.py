"""Give the clients of transactions that were passed to the master's rival queue the results of their own node.

The master's database may differ, and a master that has restarted lacks earlier results. Its result therefore counts
only if this node was absent at the entry, or has none.
"""

from collections.abc import Callable
from typing import Protocol

from msgspec.structs import replace

from txvbcast.core.base.effects import ReplyForwarded
from txvbcast.core.base.inputs import Input, OwnResult, OwnResults
from txvbcast.core.transactions.keyed_queue import traits_of
from txvbcast.core.view import ReplicaView
from txvbcast.errors import Committed
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.messages import INT64_MAX, Standing


class ResultsHost(Protocol):
    """The parts of the driver that :class:`ForwardedResults` uses."""

    view: ReplicaView
    resource_managers: ResourceManagers

    @property
    def applied(self) -> int:
        """The seq of the last entry that the resource managers have applied."""


class ForwardedResults:
    """Passes this node's results to the core, and holds back the master's until this node has applied their entries.

    :param step: passes an input to the replica.
    :param reply: reports a result as an absent node does, which waits only briefly for the rows.
    :param expire: reports a timeout.
    :ivar waiting: the master's results. Each stays at most until its transaction's deadline.
    """

    def __init__(
        self,
        host: ResultsHost,
        clock: Clock,
        step: Callable[[Input], None],
        reply: Callable[[ReplyForwarded], None],
        expire: Callable[[ReplyForwarded], None],
    ) -> None:
        self.waiting: list[ReplyForwarded] = []
        self._host, self._clock, self._step, self._reply, self._expire = host, clock, step, reply, expire
        self._timer: Timer | None = None

    def on_applied(self, seq: int, applied: ApplyResult) -> None:
        """Use the results of an entry that this node has just applied."""
        if offsets := self._host.view.awaited_results(seq):
            found = {offset: own for offset in offsets if (own := self._own_result(seq, offset, applied)) is not None}
            self._step(OwnResults(seq, found))
        results, self.waiting = self.waiting, []
        for result in results:
            is_usable = result.seq == seq and result.index < len(applied.results) and not self._was_absent(seq)
            if is_usable and (own := self._own_result(seq, result.index, applied)) is not None:
                self._reply(replace(result, results=(own.result,)))
            else:
                self.add(result)

    def _own_result(self, seq: int, offset: int, applied: ApplyResult) -> OwnResult | None:
        if offset in applied.repeats:
            return _kept_result(applied.repeats[offset])
        is_lost = not applied.results[offset] and self._host.resource_managers.may_be_ahead_of(seq)
        return None if is_lost else OwnResult(seq, offset, applied.results[offset])

    def add(self, result: ReplyForwarded) -> None:
        """Report a result now or later. It need not wait if this node was already absent at its entry."""
        if result.request is None or self._was_absent(result.seq):
            self._reply(result)
        elif result.seq <= self._host.applied:
            own = _kept_result(self._host.resource_managers.earlier_response(*result.request, INT64_MAX))
            self._reply(replace(result, results=(own.result,)) if own and own.seq == result.seq else result)
        elif self._clock.seconds() >= traits_of(result.tx_slice).deadline_s:
            self._expire(result)
        else:
            self.waiting.append(result)
            if self._timer is None:
                self._timer = self._clock.callLater(self._host.view.tick_s, self._on_timer)

    def _was_absent(self, seq: int) -> bool:
        me = self._host.view.dispatched_table[self._host.view.node_id]
        return me.standing is not Standing.NORMAL and me.since < seq

    def _on_timer(self) -> None:
        results, self.waiting, self._timer = self.waiting, [], None
        for result in results:
            self.add(result)

    def halt(self) -> None:
        """Discard the results."""
        timer, self._timer, self.waiting = self._timer, None, []
        if timer is not None and timer.active():
            timer.cancel()


def _kept_result(response: object) -> OwnResult | None:
    """Return the result in a response from the deduplication table. An empty one may have been lost in a restart."""
    if isinstance(response, Committed) and response.result:
        return OwnResult(response.seq, response.index, response.result)
    return None
