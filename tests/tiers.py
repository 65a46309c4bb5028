"""Decorators that tell ``scripts/test`` when and how to run a test class or method (docs/contributing/testing.md)."""

import os
import random
from typing import Any, Final

#: True under ``scripts/test --thorough``: long searches run in full instead of in part.
THOROUGH: Final = os.environ.get("TXVBCAST_THOROUGH") == "1"

#: The first seed of the random searches. It is fixed, except under ``--thorough`` or if ``TXVBCAST_SEED`` sets it.
FIRST_SEED: Final = int(os.environ.get("TXVBCAST_SEED") or (random.randrange(1 << 12, 1 << 24) if THOROUGH else 0))


def extended[T](test: T) -> T:
    """Move a test to ``scripts/test --extended``.

    A test belongs there if it is slow, or needs root or a system package.
    """
    test.is_extended = True
    return test


def thorough[T](test: T) -> T:
    """Move a test to ``scripts/test --thorough``, which CI does not run.

    A test belongs there if it is a long search, a slow test of the project's own tools, or a heavy variant of another
    test.
    """
    test.is_thorough = True
    return test


def exclusive[T](test: T) -> T:
    """Run a test while no other test runs, because it measures time."""
    test.is_exclusive = True
    return test


def sensitive[T](test: T) -> T:
    """Run a test beside ``cpu_bound`` tests only, because it has short timeouts or keeps all cores busy."""
    test.is_sensitive = True
    return test


def cpu_bound[T](test: T) -> T:
    """Run a test at the lowest priority, so that it does not starve the nodes of other tests."""
    test.is_cpu_bound = True
    return test


def is_marked(test: Any, mark: str) -> bool:
    """Return whether a running or loaded test has an attribute such as "is_extended", on its class or its method."""
    method = getattr(test, test.id().rpartition(".")[2], None)
    return hasattr(test, mark) or hasattr(method, mark)
