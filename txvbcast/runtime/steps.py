"""Computations that are written as generators, so that their caller can do other work between two steps."""

from collections.abc import Generator
from typing import Any, Final, cast

#: The number of rows, which may be large, that one step frees.
FREED_ROWS: Final = 256

#: A computation that yields after each short step, and returns a ``T``.
type Steps[T] = Generator[None, None, T]


def begin[T](steps: Steps[T]) -> T | Steps[T]:
    """Run the first step. Return the result if that was the only step, and otherwise the remaining steps."""
    try:
        next(steps)
    except StopIteration as end:
        return cast(T, end.value)
    return steps


def finish[T](steps: Steps[T]) -> T:
    """Run all remaining steps without pausing, and return the result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast(T, end.value)


def emptied(rows: dict[Any, Any]) -> Steps[None]:
    """Empty a dictionary that is too large to free at once."""
    while len(rows) > FREED_ROWS:
        for _ in range(FREED_ROWS):
            rows.popitem()
        yield
    rows.clear()


async def run[T](steps: Steps[T], clock: Any) -> T:
    """Run the next step now and each further one in a reactor turn of its own, and return the result."""
    from twisted.internet.task import deferLater  # imported late: commands read the file formats without Twisted

    while True:
        try:
            next(steps)
        except StopIteration as end:
            return cast(T, end.value)
        await deferLater(clock, 0.0)
