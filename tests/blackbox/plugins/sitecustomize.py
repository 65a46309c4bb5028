"""Let a session stop a node's monotonic clocks, as QEMU does while it pauses a guest.

Python imports this module at startup. The clocks then lag by the seconds in a shared file, which the session raises
while the node is frozen. A time namespace cannot be changed later, and libfaketime is too slow without its cache.
"""

import mmap
import os
import time
from collections.abc import Callable
from functools import partial


def _lagging(lag: memoryview, read: Callable[..., float], *clock: int) -> float:
    while True:
        lag_s = lag[0]
        now_s = read(*clock)
        if lag_s == lag[0]:  # otherwise the node was frozen between the readings
            return now_s - lag_s


if _path := os.environ.pop("BLACKBOX_CLOCK_LAG", None):
    with open(_path, "r+b") as _file:
        _lag = memoryview(mmap.mmap(_file.fileno(), 0)).cast("d")
    time.monotonic = partial(_lagging, _lag, time.monotonic)
    time.clock_gettime = partial(_lagging, _lag, time.clock_gettime)
