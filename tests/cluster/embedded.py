"""A cluster whose nodes run inside the test's process, with real stores and sockets."""

import json
from pathlib import Path
from typing import Any

import attrs
from twisted.internet import reactor as default_reactor
from twisted.internet.defer import gatherResults
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster.forked import is_settled_on_lowest
from tests.cluster.running import set_long_heartbeat_timeout
from tests.embedded_case import Register
from tests.polling import until
from txvbcast import Service
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.kv.manager import KeyValueManager

reactor: Any = default_reactor


@attrs.frozen
class EmbeddedNode:
    """A running node and its resource managers."""

    service: Service
    kv: KeyValueManager
    register: Register

    @property
    def address(self) -> str:
        """The address of the node's HTTP port."""
        return str(self.service.config.listen.http)

    @property
    def has_snapshot(self) -> bool:
        """Whether the node has a snapshot on disk."""
        status: Any = self.service.status()
        return bool(status["state_on_disk"]["seq"])


async def settle(nodes: list[EmbeddedNode]) -> None:
    """Wait until all nodes are normal, follow the lowest one and have applied the same entries."""
    await until(lambda: is_settled_on_lowest([node.service.status() for node in nodes]))


async def stop(nodes: list[EmbeddedNode]) -> None:
    """Shut down the nodes that are running."""
    await gatherResults([node.service.stopService() for node in nodes if node.service.running])


class EmbeddedClusterCase(unittest.TestCase):
    """Base class for tests that run several clusters one after another."""

    timeout = 90

    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir(parents=True)
        self._started: list[EmbeddedNode] = []

    async def tearDown(self) -> None:
        await stop(self._started)

    def configure(self, name: str, size: int, snapshot_every: str = "64MiB") -> list[Path]:
        """Write the configuration files of a new cluster to ``self.folder / name``."""
        base_port, claim = claim_base_port(size)
        self.addCleanup(claim.close)
        paths = write_cluster(self.folder / name, size, ["127.0.0.1"], base_port, name, insecure=True)
        set_long_heartbeat_timeout(paths)
        for path in paths:
            path.write_text(f"{path.read_text()}\nsnapshot_every: {snapshot_every}\n")
        return paths

    async def start(self, *paths: Path) -> list[EmbeddedNode]:
        """Start a node for each configuration file, and wait until they listen."""
        nodes = []
        for path in paths:
            kv, register = KeyValueManager(), Register()
            register.held = b"initial"  # an empty snapshot would keep the node from taking any
            service = Service(attrs.evolve(load(path), resource_managers=()), [kv, register], on_halt=self.fail)
            nodes.append(EmbeddedNode(service, kv, register))
            self._started.append(nodes[-1])
            service.startService()
        await gatherResults([node.service.listening for node in nodes])
        return nodes

    async def output(self, *words: object) -> str:
        """Run a ``vbcast`` command that must succeed, and return its stdout."""
        result = await deferToThread(vbcast, *words)
        return str(result.stdout)

    async def vbcast(self, *words: object) -> Any:
        """Run a ``vbcast --json`` command that must succeed, and return its result."""
        return json.loads(await self.output("--json", *words))
