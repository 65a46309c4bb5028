"""Computations that are written as generators, so that their caller can do other work between two steps."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeVar, cast

from twisted.internet.task import deferLater

T = TypeVar("T")

#: A computation that yields after each short step, and returns a ``T``.
Steps = Generator[None, None, T]


def begin(steps: Steps[T]) -> T | Steps[T]:
    """Run the first step. Return the result if that was the only step, and otherwise the remaining steps."""
    try:
        next(steps)
    except StopIteration as end:
        return cast(T, end.value)
    return steps


def finish(steps: Steps[T]) -> T:
    """Run all remaining steps without pausing, and return the result."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return cast(T, end.value)


async def run(steps: Steps[T], clock: Any) -> T:
    """Run the next step now and each further one in a reactor turn of its own, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return cast(T, end.value)
        await deferLater(clock, 0.0)
