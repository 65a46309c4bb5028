"""Three embedded nodes in this process, with a simple resource manager and an observer."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
from twisted.internet import reactor as default_reactor
from twisted.internet.defer import gatherResults
from twisted.trial import unittest
from zope.interface import implementer

from tests.cluster.forked import is_settled_on_lowest
from tests.cluster.running import set_long_heartbeat_timeout
from tests.polling import until
from txvbcast import IObserver, IResourceManager, Refused, Service, Tx
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.interfaces import IQueryableResourceManager

reactor: Any = default_reactor


@implementer(IResourceManager, IQueryableResourceManager)
class Register:
    """A resource manager that stores the last payload, and refuses the payload ``no``."""

    name = "register"
    applied_seq = 0

    def __init__(self) -> None:
        self.held = b""

    def prepare(self, tx: Tx) -> bool | Refused:
        return Refused("it says no") if tx.payload == b"no" else True

    def commit(self, tx: Tx) -> bytes:
        """Store the payload, and return the previous one."""
        before, self.held = self.held, tx.payload
        return before

    def abort(self, tx: Tx) -> None: ...

    def query(self, payload: bytes) -> bytes:
        """Return the payload, followed by the stored one."""
        return payload + self.held

    def snapshot(self) -> bytes:
        return self.held

    def restore(self, state: bytes, seq: int) -> None:
        self.held = state


@implementer(IObserver)
class RecordingObserver:
    """An observer that records the kind and node ID of each event."""

    def __init__(self) -> None:
        self.events: list[tuple[object, object]] = []

    def observe(self, event: Mapping[str, object]) -> None:
        self.events.append((event["kind"], event["node_id"]))


class EmbeddedCase(unittest.TestCase):
    """A cluster of services."""

    timeout = 60
    until = staticmethod(until)

    def setUp(self) -> None:
        directory = Path(self.mktemp())
        base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        paths = write_cluster(directory, 3, ["127.0.0.1"], base_port, "embedded", insecure=True)
        set_long_heartbeat_timeout(paths)
        self.configs = [attrs.evolve(load(path), vms=(f"vm{k}",)) for k, path in enumerate(paths, 1)]
        self.registers = [Register() for _ in self.configs]
        self.services: list[Service] = []

    async def start(self) -> None:
        """Start every node, and wait until all are normal."""
        for config, register in zip(self.configs, self.registers, strict=True):
            service = Service(config, [register], on_halt=self.fail)
            self.services.append(service)
            service.startService()
        await gatherResults([service.listening for service in self.services])
        await self.until(self.settled)

    async def tearDown(self) -> None:
        """Stop every running node."""
        await gatherResults([service.stopService() for service in self.services if service.running])

    def settled(self) -> bool:
        """Return whether every node sees all members as normal, and node 1 serves clients as master."""
        return is_settled_on_lowest([service.status() for service in self.services])
