"""Kinds of work that keep the GIL from other threads for a given time."""

import gc
import time
from collections.abc import Callable
from functools import cache


@cache
def _additions_per_s() -> float:
    began_s = time.thread_time()
    sum(range(10**6))
    return 10**6 / (time.thread_time() - began_s)


def c_call(seconds: float) -> None:
    """Make one call that never releases the GIL."""
    sum(range(round(seconds * _additions_per_s())))


def python(seconds: float) -> None:
    """Run bytecode, which yields the GIL after each switch interval."""
    until_s = time.monotonic() + seconds
    while time.monotonic() < until_s:
        pass


def collections(seconds: float) -> None:
    """Collect garbage in a large heap, again and again."""
    until_s, heap = time.monotonic() + seconds, [[] for _ in range(10**6)]
    while time.monotonic() < until_s:
        gc.collect()
    heap.clear()


WORK: dict[str, Callable[[float], None]] = {each.__name__: each for each in (c_call, python, collections)}
