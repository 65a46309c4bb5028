"""Nodes on this machine, each with the seats in a database of its own."""

import json
import os
import re
import socket
import ssl
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from contextlib import closing, suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until
from txvbcast.client import Credentials, blocking

from .databases import Database

EXAMPLE = Path(__file__).resolve().parent.parent
SCHEMA = (EXAMPLE / "schema.sql").read_text()
HOST = "127.0.0.1"


def _vbcast(*arguments: str | Path) -> None:
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    environment = {name: value for name, value in os.environ.items() if not name.startswith("VBCAST_")}
    done = subprocess.run(["vbcast", *arguments], env={**environment, "PATH": path}, capture_output=True, text=True)
    if done.returncode:
        raise ChildProcessError(f"vbcast {arguments[0]} failed: {done.stdout}{done.stderr}")


def _claim_ports() -> socket.socket:
    """Return a socket on a port that is followed by enough free ones for four nodes."""
    for base in range(20_000, 30_000, 100):
        with suppress(OSError):
            for port in (base, *range(base + 10, base + 44)):
                socket.create_server((HOST, port)).close()
            return socket.create_server((HOST, base))
    raise OSError("found no free ports from 20000 to 30000")


class Cluster:
    """A cluster with one node for each database. The nodes have the IDs 1, 2 and so on."""

    def __init__(self, directory: Path, databases: Sequence[Database]) -> None:
        self._directory, self._admin = directory, directory / "certs/admin.pem"
        self._databases: dict[int, Database] = {}
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._claim = _claim_ports()
        self._base_port: int = self._claim.getsockname()[1]
        _vbcast("init", directory, f"--nodes={len(databases)}", f"--base-port={self._base_port}")
        self._tls = ssl.create_default_context(cafile=directory / "certs/ca.pem")
        self._tls.load_cert_chain(self._admin, directory / "certs/admin-key.pem")
        for database in databases:
            self._configure(database)

    def _configure(self, database: Database) -> int:
        node_id = len(self._databases) + 1
        self._databases[node_id], config = database, self._directory / f"node{node_id}.yaml"
        seats = {"name": "seats", "plugin": "sql-seats", "options": {"url": database.url}}
        # A joining node has copied the managers of another one, with that node's URL.
        others = re.sub(r"(?m)^resource_managers:.*\n(?:[ -].*\n)*", "", config.read_text())
        config.write_text(f"{others}resource_managers: {json.dumps([{'name': 'kv', 'plugin': 'kv'}, seats])}\n")
        return node_id

    def _address(self, node_id: int, offset: int) -> str:
        return f"{HOST}:{self._base_port + 10 * node_id + offset}"

    def add_member(self, database: Database) -> int:
        """Add a member to the running cluster, and return its ID without starting it."""
        join = f"--join={self._address(1, 2)}", f"--base-port={self._base_port}"
        _vbcast("--cert", self._admin, "init", self._directory, *join)
        return self._configure(database)

    def start(self, *node_ids: int) -> None:
        """Start these nodes, and wait until all members are normal."""
        for node_id in node_ids:
            config = self._directory / f"node{node_id}.yaml"
            command = [sys.executable, "-m", "twisted", "--log-format=text", "vbcast", "--config", str(config)]
            with config.with_suffix(".log").open("ab") as log:
                environment = {**os.environ, "PYTHONPATH": str(EXAMPLE)}
                self._processes[node_id] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        wait_until("all nodes are normal", lambda: sum(map(self._is_normal, self._processes)) == len(self._processes))

    def _is_normal(self, node_id: int) -> bool:
        if self._processes[node_id].poll() is not None:
            log = (self._directory / f"node{node_id}.log").read_text()
            raise ChildProcessError(f"node {node_id} exited:\n{log[-2000:]}")
        connection = HTTPSConnection(self._address(node_id, 2), context=self._tls, timeout=TIMEOUT_S)
        with suppress(OSError, HTTPException), closing(connection):
            connection.request("GET", "/v1/status")
            if (response := connection.getresponse()).status == 200:
                status = json.load(response)
                voters = [each for each in status["members"] if each["voter"] and each["standing"] == "normal"]
                return bool(status["state"] == "normal" and len(voters) == len(self._databases))
        return False

    def stop(self, node_id: int) -> None:
        """Shut a node down cleanly."""
        self._processes[node_id].terminate()
        self._processes[node_id].wait()

    def close(self) -> None:
        """Kill every node, and release the ports."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        self._claim.close()

    def client(self, node_id: int = 1) -> blocking.Client:
        """Connect a client that begins with this node."""
        return blocking.connect(self._address(node_id, 1), tls=Credentials(cert=self._admin), timeout=TIMEOUT_S)

    def read(self, node_id: int, sql: str) -> list[tuple[object, ...]]:
        """Run a linearizable query on a node's database."""
        with self.client(node_id) as client:
            client.read_barrier(node_id, TIMEOUT_S)
        return self._databases[node_id].query(sql)
