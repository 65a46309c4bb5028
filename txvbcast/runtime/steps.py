"""Computations that are written as generators, so that their caller can do other work between two steps."""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeVar, cast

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
