"""Does in steps what would take long in one go, while the node does its other work."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import cooperate

from txvbcast.kv.manager import KeyValueManager


def sort_cooperatively(store: KeyValueManager) -> Deferred[Any]:
    """Fires when the keys of a store are in order, so that they can be listed."""
    return run_cooperatively(store.sort_keys())


def run_cooperatively(steps: Iterator[None]) -> Deferred[Any]:
    """Fires when all steps are done: at once if there is none behind which others may go on."""
    for _ in steps:
        return cooperate(steps).whenDone()
    return succeed(None)
