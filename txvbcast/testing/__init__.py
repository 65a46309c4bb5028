"""Test resource managers and client programs without sockets or a running reactor, under any test runner.

:class:`MemoryCluster` runs the production protocol code on a simulated network with virtual time.
:func:`check_manager` uses it to look for common mistakes. See ``docs/development/testing-managers.md``.
:class:`KeyValueCluster` adds the key-value store and clients. See ``docs/development/leaders.md``.
"""

from txvbcast.testing.check import check_manager
from txvbcast.testing.cluster import MemoryCluster
from txvbcast.testing.kv_cluster import KeyValueCluster
from txvbcast.testing.memory_client import MemoryClient
from txvbcast.testing.mistakes import ManagerMistake

__all__ = ["KeyValueCluster", "ManagerMistake", "MemoryClient", "MemoryCluster", "check_manager"]
