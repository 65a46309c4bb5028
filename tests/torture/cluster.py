"""The nodes of a torture, whose members and databases can be replaced."""

import functools
import re
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from examples.postgres_bank.sandbox.cluster import HOST, Node
from examples.postgres_bank.sandbox.waiting import TIMEOUT_S
from tests import ROOT
from tests.runner.forking import NODE_MODULES, ForkServer
from tests.sql.servers import Database, Server
from tests.tiers import THOROUGH
from tests.torture import databases
from tests.torture.banks import Bank
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api

#: Snapshots are frequent, but a killed node returns without one, which would hide a faulty recovery.
SETTINGS = {"snapshot_every": "512KiB", "queue": {"max_bytes": "1MiB"}, "heartbeat": {"timeout": "1s"}}
#: The highest node ID. The ports of a cluster lie within ten times that of its base port.
ID_MAX = 99


def log(line: str) -> None:
    """Write a line to the torture's own log."""
    sys.stderr.write(f"{time.strftime('%T')} {line}\n")


@functools.cache
def _fork_server() -> ForkServer:
    return ForkServer.start((*NODE_MODULES, "txvbcast.cli.main", "txvbcast.sql.postgresql", "txvbcast.sql.mariadb"))


def _spawn(arguments: Sequence[str], output: Path) -> Any:
    """Start ``python ARGUMENTS``. Except under ``--thorough``, it is forked to save its imports."""
    if not THOROUGH:
        return _fork_server().fork([sys.executable, *arguments], output, ROOT)
    with output.open("ab") as file:
        return subprocess.Popen([sys.executable, *arguments], cwd=ROOT, stdout=file, stderr=file)


def run_vbcast(*arguments: str) -> tuple[int, str]:
    """Run a ``vbcast`` command, and return its exit status and its output."""
    with tempfile.NamedTemporaryFile("r") as output:
        process = _spawn([str(Path(sysconfig.get_path("scripts"), "vbcast")), *arguments], Path(output.name))
        return process.wait(TIMEOUT_S), output.read()


def vbcast(*arguments: str) -> None:
    """Run a ``vbcast`` command, and raise ``ChildProcessError`` if it fails."""
    status, output = run_vbcast(*arguments)
    if status:
        raise ChildProcessError(f"vbcast {' '.join(arguments)} failed: {output}")


class TrappedNode(Node):
    """A node that supports traps and partitions (``trapped_node.py``)."""

    database: Database

    def __init__(self, directory: Path, node_id: int, base_port: int, database: Database) -> None:
        super().__init__(directory, node_id, base_port, database)
        self.data = directory / f"node{node_id}"
        self.trap = self.config.with_suffix(".trap")
        self.group = 60_000 + node_id

    def start(self) -> None:
        launcher = "-m", "tests.torture.trapped_node", str(self.trap), str(self.group)
        self.process = _spawn([*launcher, "--log-format=text", "vbcast", "--config", str(self.config)], self.log)

    def configure(self, **settings: object) -> None:
        """Add or replace top-level keys of the configuration file."""
        self.config.write_text(re.sub(rf"(?m)^({'|'.join(settings)}):.*\n([ -].*\n)*", "", self.config.read_text()))
        super().configure(**settings)

    def status(self) -> Any:
        """Ask through the local socket, because a TLS handshake for each poll would cost as much as the load."""
        if self.process is None or self.process.poll() is not None:
            return super().status()  # it raises the error
        try:
            return Api(f"https://{self.http}").get("/v1/status", wait_s=TIMEOUT_S).to_json()
        except CommandError:
            return None

    def standings(self) -> list[str]:
        """Return the standing of every possible node ID, because removed members leave gaps."""
        status = self.status()
        if not status or not status["quorum"]["ok"]:
            return []
        by_id = {member["node_id"]: member["standing"] for member in status["members"]}
        return [by_id.get(node_id, "") for node_id in range(1, ID_MAX + 1)]


class Cluster:
    """The members of a cluster. Its ports are fixed, so it needs a network namespace of its own.

    :ivar nodes: the current members.
    """

    def __init__(self, bank: Bank, directory: Path, base_port: int) -> None:
        self.bank, self.directory, self.base_port = bank, directory, base_port
        self.nodes: list[TrappedNode] = []
        self._last_id = 0

    def add_node(self, database: Database) -> TrappedNode:
        """Adopt the next node whose files ``vbcast init`` has written."""
        self._last_id += 1
        node = TrappedNode(self.directory, self._last_id, self.base_port, database)
        self.nodes.append(node)
        self.configure(node)
        return node

    def replace_database(self, node: TrappedNode) -> None:
        """Give a stopped node an empty database, and the current members' addresses."""
        self._drop_database(node)
        node.database = self.bank.create_database(node.database.server, 0)
        self.configure(node)
        members = [{"id": n.id, "name": f"node{n.id}", "peer": f"{HOST}:{n.peer_port}"} for n in self.nodes]
        node.configure(members=members)

    def discard_node(self, node: TrappedNode) -> None:
        """End a node, and drop its database."""
        node.kill()
        self.nodes.remove(node)
        self._drop_database(node)

    def configure(self, node: TrappedNode) -> None:
        """Write the current bank and the node's database to its configuration."""
        bank = {"name": "bank", "plugin": self.bank.plugin, "options": {self.bank.url_option: node.database.url}}
        node.configure(resource_managers=[{"name": "kv", "plugin": "kv"}, bank], **SETTINGS)

    def _drop_database(self, node: TrappedNode) -> None:
        node.database.query(*(f"ROLLBACK PREPARED '{name}'" for name in self.bank.prepared(node.database)))
        databases.drop(node.database)


@contextmanager
def new_cluster(
    bank: Bank, directory: Path, base_port: int, servers: Sequence[Server], accounts: int
) -> Iterator[Cluster]:
    """Configure one node on each server, without starting them. All nodes end with the block."""
    cluster = Cluster(bank, directory, base_port)
    vbcast("init", str(directory), f"--nodes={len(servers)}", f"--base-port={base_port}")
    try:
        for server in servers:
            cluster.add_node(bank.create_database(server, accounts))
        yield cluster
    finally:
        for node in cluster.nodes:
            node.kill()
