"""Run long operations in steps, so that the node stays responsive."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import cooperate

from txvbcast.kv.manager import KeyValueManager


def sort_cooperatively(store: KeyValueManager) -> Deferred[Any]:
    """Sort a store's keys in small steps. The Deferred fires when listing them no longer blocks the reactor."""
    return run_cooperatively(store.sort_keys())


def run_cooperatively(steps: Iterator[None]) -> Deferred[Any]:
    """Run the iterator ``steps`` cooperatively, and return a Deferred that fires when it is exhausted.

    The Deferred fires immediately if the iterator is empty.
    """
    for _ in steps:
        return cooperate(steps).whenDone()
    return succeed(None)
