"""Test resource managers without sockets or a running reactor, under any test runner.

:class:`MemoryCluster` runs the production protocol code on a simulated network with virtual time.
:func:`check_manager` uses it to look for common mistakes. See ``docs/development/testing-managers.md``.
"""

from txvbcast.testing.check import check_manager
from txvbcast.testing.cluster import MemoryCluster
from txvbcast.testing.mistakes import ManagerMistake

__all__ = ["ManagerMistake", "MemoryCluster", "check_manager"]
