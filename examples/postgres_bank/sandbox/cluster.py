"""Three nodes on this machine, each with the bank and a PostgreSQL server of its own."""

import json
import os
import socket
import ssl
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

from txvbcast.client import Credentials, blocking

from .postgres import Postgres, temporary_postgres
from .waiting import TIMEOUT_S, wait_until

EXAMPLE = Path(__file__).resolve().parent.parent
HOST = "127.0.0.1"


def vbcast(*arguments: str) -> None:
    """Run a ``vbcast`` command, and raise ``ChildProcessError`` if it fails."""
    path = os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()])
    environment = {name: value for name, value in os.environ.items() if not name.startswith("VBCAST_")}
    done = subprocess.run(["vbcast", *arguments], env={**environment, "PATH": path}, capture_output=True, text=True)
    if done.returncode:
        raise ChildProcessError(f"vbcast {' '.join(arguments)} failed: {done.stdout}{done.stderr}")


class Node:
    """A node's files, its database and, while it runs, its process."""

    def __init__(self, directory: Path, node_id: int, base_port: int, database: Postgres) -> None:
        self.id = node_id
        self.database = database
        self.config = directory / f"node{node_id}.yaml"
        self.log = directory / f"node{node_id}.log"
        self.peer_port = base_port + 10 * node_id
        self.http = f"{HOST}:{self.peer_port + 2}"
        self.launcher = [sys.executable, "-m", "twisted"]
        self.process: subprocess.Popen[bytes] | None = None
        self._certs = directory / "certs"
        self.cli_options = "--node", self.http, "--cert", str(self._certs / "admin.pem")
        self._tls = ssl.create_default_context(cafile=self._certs / "ca.pem")
        self._tls.load_cert_chain(self._certs / "admin.pem", self._certs / "admin-key.pem")

    def configure(self, **settings: object) -> None:
        """Add keys to the configuration file."""
        with self.config.open("a") as file:
            file.writelines(f"{key}: {json.dumps(value)}\n" for key, value in settings.items())

    def start(self) -> None:
        command = [*self.launcher, "--log-format=text", "vbcast", "--config", str(self.config)]
        with self.log.open("ab") as log:
            environment = {**os.environ, "PYTHONPATH": str(EXAMPLE)}
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            self.process = None

    def client(self) -> blocking.Client:
        """Connect a client that begins with this node."""
        credentials = Credentials(cert=self._certs / "admin.pem")
        return blocking.connect(f"{HOST}:{self.peer_port + 1}", tls=credentials, timeout=TIMEOUT_S)

    def https(self) -> HTTPSConnection:
        """Return a connection to the HTTP API. Unlike a client, it never switches to another node."""
        return HTTPSConnection(self.http, context=self._tls, timeout=TIMEOUT_S)

    def status(self) -> Any:
        """Return the node's status, or None if it does not serve yet. Raise ``ChildProcessError`` if it has exited."""
        if self.process is None or self.process.poll() is not None:
            raise ChildProcessError(f"node {self.id} exited:\n{self.log.read_text()[-2000:]}")
        with suppress(OSError, HTTPException), closing(self.https()) as connection:
            connection.request("GET", "/v1/status")
            if (response := connection.getresponse()).status == 200:
                return json.load(response)
        return None

    def standings(self) -> list[str]:
        """Return each member's standing as this node sees it, or an empty list if it has no quorum."""
        status = self.status()
        return [member["standing"] for member in status["members"]] if status and status["quorum"]["ok"] else []


def start_all(nodes: list[Node]) -> None:
    for node in nodes:
        node.start()
    wait_current(nodes)


def wait_current(nodes: list[Node]) -> None:
    """Wait until these nodes are normal, and have applied everything that was committed by then."""

    def sees_all_normal(node: Node) -> bool:
        standings = node.standings()
        return bool(standings) and all(standings[each.id - 1] == "normal" for each in nodes)

    wait_until("the nodes are normal", lambda: all(map(sees_all_normal, nodes)))
    seq = max(node.status()["committed"] for node in nodes)
    wait_until(f"the nodes have applied entry {seq}", lambda: all(node.status()["applied"] >= seq for node in nodes))


def _claim_ports() -> socket.socket:
    """Return a socket on a port that is followed by enough free ones. It keeps other sandboxes out of that range."""
    for base in range(20_000, 30_000, 100):
        with suppress(OSError):
            for port in (base, *range(base + 10, base + 34)):
                socket.create_server((HOST, port)).close()
            return socket.create_server((HOST, base))
    raise OSError("found no free ports from 20000 to 30000")


@contextmanager
def temporary_nodes(programs: Path, directory: Path) -> Iterator[list[Node]]:
    """Start three databases, and configure their nodes in ``directory``. All processes end with the block."""
    with ExitStack() as stack:
        base_port = stack.enter_context(_claim_ports()).getsockname()[1]
        vbcast("init", str(directory), "--nodes", "3", "--base-port", str(base_port))
        nodes = [Node(directory, k, base_port, stack.enter_context(temporary_postgres(programs))) for k in (1, 2, 3)]
        for node in nodes:
            bank = {"name": "bank", "plugin": "postgres-bank", "options": {"dsn": node.database.dsn}}
            node.configure(resource_managers=[{"name": "kv", "plugin": "kv"}, bank])
            stack.callback(node.kill)
        yield nodes
