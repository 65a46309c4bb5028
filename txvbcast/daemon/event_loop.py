"""Twisted's event loop in a process that is a node's own."""

from __future__ import annotations

from collections.abc import Callable

from twisted.python import log


def spare_log_contexts() -> None:
    """Have the reactor call each socket directly, not in a context that only its legacy log makes use of."""
    log.callWithLogger = _call


def _call(source: object, function: Callable[..., object], *args: object) -> object:
    return function(*args)
