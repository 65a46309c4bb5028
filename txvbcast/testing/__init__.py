"""Test resource managers without sockets, threads or a reactor, under any test runner.

:class:`MemoryCluster` runs the production protocol code on a simulated network with virtual time.
:func:`check_manager` uses it to look for common mistakes. See ``docs/development/resource-managers.md``.
"""

from txvbcast.testing.check import ManagerMistake, check_manager
from txvbcast.testing.cluster import MemoryCluster

__all__ = ["ManagerMistake", "MemoryCluster", "check_manager"]
