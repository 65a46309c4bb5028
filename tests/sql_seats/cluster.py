"""A cluster of the seats example that tests and the benchmark can inspect, and make take snapshots."""

import json
import os
import re
import ssl
from base64 import b64encode
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any, cast

from examples.postgres_bank.sandbox.waiting import TIMEOUT_S
from examples.sql_seats.sandbox.cluster import EXAMPLE
from examples.sql_seats.sandbox.databases import Database
from txvbcast.admin_client.http_client import Api
from txvbcast.api.listeners.local_socket import UNKNOWN_UID
from txvbcast.client import blocking
from txvbcast.config import Address
from txvbcast.config.file import load
from txvbcast.deploy.init_files import CERTS, DEFAULT_HOST, PORTS_PER_NODE
from txvbcast.deploy.init_join import JoinRequest, join
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.wire.limits import TIMEOUT_MS_MAX
from txvbcast.wire.status import NodeStatus

#: Each status request takes CPU time from the nodes.
POLL_INTERVAL_S = 0.1


class SeatsCluster(LocalCluster):
    """A TLS-only cluster with one node for each database.

    :ivar databases: the databases by node ID.
    :ivar timeout_s: the limit for each wait.
    """

    def __init__(self, directory: Path, databases: Sequence[Database]) -> None:
        super().__init__(directory, len(databases), name="seats", tls=True)
        self.databases = dict(enumerate(databases, 1))
        self.timeout_s: float = 2 * TIMEOUT_S
        self.tls = ssl.create_default_context(cafile=directory / CERTS / "ca.pem")
        self.tls.load_cert_chain(directory / CERTS / "admin.pem", directory / CERTS / "admin-key.pem")
        for node in self.nodes.values():
            self._configure(node)

    def _configure(self, node: LocalNode) -> None:
        seats = {"name": "seats", "plugin": "sql-seats", "options": {"url": self.databases[node.node_id].url}}
        # A joining node has copied the managers of another one, with that node's URL.
        others = re.sub(r"(?m)^resource_managers:.*\n(?:[ -].*\n)*", "", node.config.read_text())
        node.config.write_text(f"{others}resource_managers: {json.dumps([{'name': 'kv', 'plugin': 'kv'}, seats])}\n")
        node.program = EXAMPLE  # its PYTHONPATH

    def api(self, http: Address) -> Api:
        """Return an administrator's client. The user ``nobody`` needs the certificate, as local sockets distrust it."""
        return Api(f"https://{http}", self.credentials) if os.geteuid() == UNKNOWN_UID else super().api(http)

    def add_member(self, database: Database) -> LocalNode:
        """Add a member to the running cluster, and return it without starting it."""
        node_id = len(self.nodes) + 1
        base_port = load(self[1].config).listen.peer.port - PORTS_PER_NODE
        path = join(JoinRequest(self[1].api, self.directory, DEFAULT_HOST, base_port, node_id, "member", False, False))
        api = self.api(Address(DEFAULT_HOST, base_port + PORTS_PER_NODE * node_id + 2))
        node = self.nodes[node_id] = LocalNode(node_id, path, path.with_suffix(""), path.with_suffix(".log"), api)
        self.databases[node_id] = database
        self._configure(node)
        return node

    def start(self) -> None:
        """Start every node, and wait until all are normal."""
        for node in self.nodes.values():
            node.start()
        self.wait_normal()

    def close(self) -> None:
        """Kill every node, and release the ports."""
        for node in self.nodes.values():
            with suppress(RuntimeError):  # it is not running
                node.kill()
        self.stop()

    def client(self, node_id: int = 1) -> blocking.Client:
        """Connect a client that begins with this node."""
        return blocking.connect(str(load(self[node_id].config).listen.client), tls=self.credentials, timeout=TIMEOUT_S)

    def http(self, node_id: int) -> str:
        """Return the address of a node's HTTP API."""
        return str(load(self[node_id].config).listen.http)

    def status_of(self, node_id: int) -> NodeStatus:
        """Return the status of a running node."""
        return cast(NodeStatus, self[node_id].api.get("/v1/status", wait_s=self.timeout_s).to_json())

    def read(self, node_id: int, sql: str) -> list[tuple[object, ...]]:
        """Run a linearizable query on a node's database."""
        endpoints = [str(load(node.config).listen.client) for node in self.nodes.values()]
        with blocking.connect(*endpoints, tls=self.credentials, timeout=self.timeout_s) as client:
            client.read_barrier(node_id, min(self.timeout_s, TIMEOUT_MS_MAX / 1000))
        return self.databases[node_id].query(sql)

    def wait_all(self, what: str, condition: Callable[[NodeStatus], bool]) -> None:
        """Wait until the status of each started node meets a condition. Raise ``ChildProcessError`` if one exits."""

        def holds(node: LocalNode) -> bool:
            if node.process is not None and node.process.poll() is not None:
                raise ChildProcessError(f"node {node.node_id} exited:\n{node.log.read_text()[-2000:]}")
            return node.process is None or ((status := node.status()) is not None and condition(status))

        nodes = self.nodes.values()  # every poll visits all, to notice any exit
        self.wait(what, lambda: sum(map(holds, nodes)) == len(nodes), self.timeout_s, POLL_INTERVAL_S)

    def wait_normal(self) -> None:
        """Wait until all nodes see each other as normal voters. The load need not stop for that."""

        def is_normal(status: NodeStatus) -> bool:
            voters = [each for each in status["members"] if each["voter"] and each["standing"] == "normal"]
            return status["state"] == "normal" and status["quorum"]["ok"] and len(voters) == len(self.nodes)

        self.wait_all("all nodes are normal", is_normal)

    def snapshot(self, *node_ids: int) -> None:
        """Make these nodes take a snapshot at once, by defragmenting them, and wait until each has it on disk."""
        # Defragment does nothing unless the key history has been compacted.
        revision = self._call_etcd(node_ids[0], "kv/put", key=b64encode(b"snapshot").decode())["header"]["revision"]
        self._call_etcd(node_ids[0], "kv/compaction", revision=revision)
        seq = self.status_of(node_ids[0])["applied"]
        pool = ThreadPoolExecutor(len(node_ids))
        responses = pool.map(lambda node_id: self._call_etcd(node_id, "maintenance/defragment"), node_ids)
        pool.shutdown(wait=False)  # so that Ctrl-C need not wait for the snapshots
        for node_id, _ in zip(node_ids, responses, strict=True):
            if self.status_of(node_id)["state_on_disk"]["seq"] < seq:
                raise ChildProcessError(f"node {node_id} was defragmented, but has no snapshot of entry {seq}")

    def _call_etcd(self, node_id: int, method: str, **request: object) -> Any:
        address = str(load(self[node_id].config).listen.etcd)
        with closing(HTTPSConnection(address, context=self.tls, timeout=self.timeout_s)) as connection:
            connection.request("POST", f"/v3/{method}", json.dumps(request))
            if (response := connection.getresponse()).status != 200:
                raise ConnectionError(f"{method} failed on node {node_id}: {response.read().decode()}")
            return json.load(response)
