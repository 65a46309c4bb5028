"""Invariant 45: a linearizable read neither fails nor hangs while its node serves other requests."""

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

import attrs

from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Effect, ReadFailed, ReadReady
from txvbcast.core.base.inputs import Input, PeerUp, ReadRequested
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import QuorumCheckReply

#: A read is lost once its node has served this many later requests, each sent half a heartbeat timeout after the
#: previous one's response. Counting requests instead of seconds allows for machines of any speed.
OVERTAKEN_MAX: Final = 4


@attrs.define
class WaitingRead:
    """An outstanding read.

    :ivar fails_from_s: the node's local time from which the read may time out.
    :ivar counts_from_s: the time after which the next request must be sent to count in ``overtaken``.
    :ivar epoch: the epoch in which those requests were counted. Unlike a write, a read starts over in each term, and
        on each new link to the master.
    """

    began_s: float
    fails_from_s: float
    counts_from_s: float
    overtaken: int = 0
    epoch: int = 0


class ReadsProgress(SimObserver):
    """A check of all read barriers, including those of the key-value service and the lessor."""

    def __init__(self) -> None:
        self._waiting: dict[SimNode, dict[int, WaitingRead]] = defaultdict(dict)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        waiting = self._waiting[node]
        if type(event) is ReadRequested and len(waiting) < node.driver.config.limits.pending:
            now_s = self.world.clock.seconds()
            waiting[event.ticket] = WaitingRead(now_s, node.driver.replica.context.now_s + event.timeout_s / 2, now_s)
        elif type(event) is PeerUp and event.peer == epochs.master_of(node.driver.view.promised):
            for read in waiting.values():
                read.overtaken = 0
        for effect in effects if waiting else ():
            if type(effect) is ReadReady and effect.ticket in waiting:
                self._on_served(node, waiting.pop(effect.ticket).began_s)
            elif type(effect) is ReadFailed and effect.ticket in waiting:
                read = waiting.pop(effect.ticket)
                if node.clock.seconds() < read.fails_from_s:
                    raise Violation(f"invariant 45: a read on node {node.node_id} failed early: {effect.reason}")

    def on_answer(self, outcome: Outcome) -> None:
        node = self.world.nodes.get(outcome.node_id)
        is_new = isinstance(outcome.answer, Committed) and outcome.request_id is None
        if not (is_new and node is not None and node.driver.replica.own.is_normal and self._waiting[node]):
            return
        # Heartbeat replies acknowledge a write too, but only a link carries the confirmation that a read needs.
        master = epochs.master_of(node.driver.view.promised)
        is_throttled = self.world.network.is_throttling(master, QuorumCheckReply, outcome.began_s)
        self.world.count_check("overtaken read", is_throttled)
        if not is_throttled:
            self._on_served(node, outcome.began_s)

    def on_death(self, node: SimNode) -> None:
        self._waiting.pop(node, None)

    def _on_served(self, node: SimNode, began_s: float) -> None:
        for read in self._waiting[node].values():
            if began_s > read.counts_from_s:
                read.counts_from_s = self.world.clock.seconds() + self.world.config.heartbeat.timeout_s / 2
                epoch = node.driver.view.promised
                read.overtaken, read.epoch = read.overtaken + 1 if epoch == read.epoch else 1, epoch
                if read.overtaken >= OVERTAKEN_MAX:
                    raise Violation(
                        f"invariant 45: a read on node {node.node_id} has waited since {read.began_s:.3f} s, while "
                        f"that node has served {read.overtaken} later requests, one after the other"
                    )
