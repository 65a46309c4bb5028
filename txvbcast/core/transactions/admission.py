"""Admission control: reject new transactions when earlier ones have been queued for too long.

If a queue is limited only by length, every transaction waits for the whole queue under overload. So the limit is on
delay, as in CoDel (Nichols and Jacobson, 2012): a node that commits steadily but still lets transactions wait too long
is overloaded, and rejects new ones.

A stalled cluster (a change of master, a stalled disk) is different: nothing completes, and it would not help to reject
transactions that will complete soon. After a stall, the backlog may take as long to drain as the stall lasted.
"""

from typing import Final

import attrs

#: No transaction is rejected for queueing delay while fewer than this many are pending. A short queue is not an
#: overload: it comes from clients that wait for each result, or from a busy node whose disk stalls for a few
#: milliseconds.
OVERLOAD_PENDING_MIN: Final = 2048
#: If nothing completes for this multiple of ``limits.wait``, the cluster is stalled rather than overloaded. The queue
#: then results from the stall, and rejections would not shorten it. The factor is a rough choice.
STALL_WAITS: Final = 2


@attrs.define(eq=False)
class Admission:
    """Overload detection for the queue of transactions that clients have submitted to this node.

    :ivar wait_s: the value of ``limits.wait``.
    :ivar moved_s: when transactions last completed, or when the queue last stopped being empty.
    :ivar lenient_until_s: the end of the grace period for the backlog of the last stall.
    """

    wait_s: float
    moved_s: float = 0.0
    lenient_until_s: float = 0.0

    def on_first(self, now_s: float) -> None:
        """Record that a transaction has entered an empty queue."""
        self.moved_s = now_s

    def on_answered(self, now_s: float) -> None:
        """Record that transactions have completed."""
        stop_s = now_s - self.moved_s
        if stop_s > STALL_WAITS * self.wait_s:
            self.lenient_until_s = now_s + stop_s
        self.moved_s = now_s

    def is_flooded(self, now_s: float, pending: int, oldest_s: float) -> bool:
        """Return whether a new transaction must be rejected.

        :param pending: the number of transactions without a result.
        :param oldest_s: when the oldest of them was submitted.
        """
        return (
            pending >= OVERLOAD_PENDING_MIN
            and now_s - oldest_s > self.wait_s
            and now_s - self.moved_s <= STALL_WAITS * self.wait_s
            and now_s >= self.lenient_until_s
        )
