"""Deliver the events of key ranges to the watches of all ports. :mod:`.engine` explains the design."""

from txvbcast.kv.watches.engine import Watches
from txvbcast.kv.watches.subscription import Watch, WatchGate, WatchSink

__all__ = ["Watch", "WatchGate", "WatchSink", "Watches"]
