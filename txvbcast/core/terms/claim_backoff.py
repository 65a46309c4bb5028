"""Give an election the time that slow machines need. Safety does not depend on this module.

Granters wait only while the candidate repeats its CLAIM, so a crashed candidate is soon replaced. One whose disk hangs
stops repeating it.
"""

from math import inf

import attrs

from txvbcast.core.base import epochs
from txvbcast.core.base.context import ReplicaContext

#: The limit of the extra time, in heartbeat timeouts. It decides how slow a disk can still win an election, and also
#: how long a candidate that hangs can delay the next one. The value is a rough choice, reached after about five
#: doublings.
EXTRA_TIMEOUTS_MAX = 32
#: After a promise, the candidate may still have to write its own promise and the adopted log. The extra time includes
#: this multiple of the time that this node's disk has needed, because members often share their storage.
DISK_FACTOR = 3


@attrs.define(eq=False)
class ClaimBackoff:
    """The time that a candidate and its granters allow for a claim, beyond the heartbeat timeout.

    :ivar timeouts_max: the limit of that time, in heartbeat timeouts.
    :ivar number: the number of the latest epoch that this node has promised since a term last opened, or 0.
    :ivar factor: the multiple of the heartbeat timeout for that claim, which doubles with each failed one.
    :ivar promised_s: when this node made that promise.
    :ivar written_s: when it last waited for its disk to store the promise or the adopted log.
    """

    context: ReplicaContext
    timeouts_max: int = EXTRA_TIMEOUTS_MAX
    number: int = 0
    factor: int = 1
    promised_s: float = -inf
    written_s: float = -inf

    def on_promise(self, epoch: int) -> None:
        """Begin to time a claim. Competing claims of one round have the same number, and count once."""
        if 0 < self.number < epochs.number_of(epoch):
            self.factor = min(2 * self.factor, self.timeouts_max + 1)
        self.number = epochs.number_of(epoch)
        self.promised_s = self.written_s = self.context.now_s

    def on_writing(self) -> None:
        """Record that the claim is still waiting for this node's disk."""
        if self.number:
            self.written_s = self.context.now_s

    def reset(self) -> None:
        """Forget the failed claims, because a term has opened."""
        self.number, self.factor = 0, 1
        self.promised_s = self.written_s = -inf

    @property
    def extra_s(self) -> float:
        """The extra time for the latest claim, which is close to 0 for a first one on a healthy disk."""
        if not self.number:
            return 0.0
        heartbeat = self.context.config.heartbeat
        disk_s = max(0.0, self.written_s - self.promised_s - heartbeat.interval_s)
        extra_s = (self.factor - 1) * heartbeat.timeout_s + DISK_FACTOR * disk_s
        return min(extra_s, self.timeouts_max * heartbeat.timeout_s)
