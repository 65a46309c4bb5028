"""Wait for a condition on the reactor."""

import time
from collections.abc import Callable

from twisted.internet import reactor
from twisted.internet.task import deferLater

#: The share of a core that polling may use, within the two intervals. A node's status takes about a millisecond.
CPU_SHARE = 0.02
INTERVAL_MIN_S, INTERVAL_MAX_S = 0.01, 0.05


async def until(condition: Callable[[], object], interval_min_s: float = INTERVAL_MIN_S) -> None:
    """Wait for a condition, and poll a costly one less often. The test's timeout limits the wait."""
    while True:
        began_s = time.thread_time()
        if condition():
            return
        interval_s = (time.thread_time() - began_s) / CPU_SHARE
        await deferLater(reactor, min(max(interval_s, interval_min_s), INTERVAL_MAX_S))
