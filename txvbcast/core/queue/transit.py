"""Estimate how long a payload takes to cross a link, so that a follower does not fetch one that is in transit.

On a thin link, such a fetch delays the following payloads, which are then fetched too.
"""

from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext

#: An estimate is discarded this long after it last rose, because a fetch may have become the faster way. Learning it
#: again costs a few needless fetches, so that should be rare. The value is a rough choice.
ESTIMATE_LIFETIME_S = 30.0
#: The limit of the estimate, in heartbeat timeouts. A payload that never arrives holds up this follower for that long.
#: The value is a rough choice.
TRANSIT_TIMEOUTS_MAX = 10


@attrs.define(eq=False)
class TransitTimer:
    """A timer for a follower's wait for its next entry, after which the follower fetches that entry.

    The wait grows only after a needless fetch, when the original arrived before the fetched copy.

    :ivar seq: the awaited entry, or 0.
    :ivar since_s: when the wait for it began.
    :ivar timeout_s: how long an entry is awaited before it is fetched.
    :ivar raised_s: when that limit last rose.
    :ivar resumed_s: when this node last resumed from a pause. TCP then delays entries even on a fast link.
    """

    context: ReplicaContext
    seq: int = 0
    since_s: float = -inf
    timeout_s: float = 0.0
    raised_s: float = -inf
    resumed_s: float = -inf

    def wait_for(self, seq: int) -> bool:
        """Begin or continue the wait for entry ``seq``. Return False once it is overdue."""
        now_s = self.context.now_s
        if seq != self.seq:
            self.seq, self.since_s = seq, now_s
            if now_s - self.raised_s > ESTIMATE_LIFETIME_S:
                self.timeout_s = 0.0
        return now_s - self.since_s < self.timeout_s

    def on_arrived(self) -> None:
        """Raise the limit towards twice this wait. It rises in steps, because packet loss may have caused the wait.

        The factor is a margin for a payload that is larger, or queued after another.
        """
        now_s, step_s = self.context.now_s, self.context.config.heartbeat.timeout_s
        timeout_s = min(2 * (now_s - self.since_s), 2 * self.timeout_s + step_s, TRANSIT_TIMEOUTS_MAX * step_s)
        if timeout_s > self.timeout_s and self.since_s > self.resumed_s + step_s:
            self.timeout_s, self.raised_s = timeout_s, now_s
        self.cancel()

    def cancel(self) -> None:
        """End the wait without changing the limit."""
        self.seq, self.since_s = 0, -inf
