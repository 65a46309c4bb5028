"""Run long operations in steps, so that the node stays responsive."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import cooperate

from txvbcast.kv.manager import KeyValueManager


def sort_cooperatively(store: KeyValueManager) -> Deferred[Any]:
    """Sort a store's keys in steps. The Deferred fires when they can be listed without a long pause."""
    return run_cooperatively(store.sort_keys())


def run_cooperatively(steps: Iterator[None]) -> Deferred[Any]:
    """Run ``steps`` cooperatively. The Deferred fires when they are done, immediately if the iterator never yields."""
    for _ in steps:
        return cooperate(steps).whenDone()
    return succeed(None)
