"""The cluster under test: each node has its own network namespace, and a bridge connects them.

Everything is created inside the session's namespaces (:func:`tests.blackbox.machine.isolated`), so it disappears with
them however the session ends.
"""

import json
import os
import re
import struct
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

import attrs
import yaml

from tests import ROOT
from tests.blackbox import machine
from tests.cluster.running import common_master
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.config import Address
from txvbcast.deploy.init_files import CERTS, write_cluster
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster, LocalNode
from txvbcast.security.client_credentials import ClientCredentials

PLUGINS: Final = Path(__file__).parent / "plugins"

#: Node k has the address that ends in k. The clients use the one that ends in 254.
_NETWORK: Final = "10.77.0"
CLIENTS: Final = 254
CLIENTS_HOST: Final = f"{_NETWORK}.{CLIENTS}"
_BASE_PORT: Final = 8400
#: The offset between the monotonic clocks of consecutive nodes, if the machine supports time namespaces.
_CLOCK_GAP_S: Final = 100_000
#: How long to wait for an election.
_MASTER_S: Final = 60.0
#: How long the cluster may take to recover from any fault.
RECOVERY_S: Final = 90.0
#: A node's ports, in the order of their numbers.
_PORTS: Final = ("peer", "native", "http", "etcd")
#: The size of the highest node's disk.
SMALL_DISK_MIB: Final = 64

_RESOURCE_MANAGERS: Final = """
resource_managers:
  - name: kv
    plugin: diary-kv
    options:
      directory: {directory}
"""


def run(*command: str) -> str:
    """Run a system command, and return its output.

    :raises RuntimeError: if it fails. The message includes its stderr.
    """
    done = subprocess.run(command, capture_output=True, text=True, timeout=machine.TRIAL_S)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} exited with code {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def vbcast(*words: object, on: LabNode | None = None) -> dict[str, Any]:
    """Run a ``vbcast`` command, on a node's host or else on the clients', and return its JSON output.

    :raises RuntimeError: if it fails.
    """
    command = (sys.executable, "-c", "from txvbcast.cli.main import main; main()", *map(str, words), "--json")
    done = subprocess.run(
        on.inside(*command) if on else command,
        capture_output=True,
        text=True,
        timeout=RECOVERY_S,
        env=_environment(None),
    )
    if done.returncode != 0:
        raise RuntimeError(f"vbcast {words[0]} exited with code {done.returncode}: {done.stdout}{done.stderr}")
    return json.loads(done.stdout)


def _environment(program: Path | None) -> dict[str, str]:
    paths = os.pathsep.join(str(path) for path in (program, ROOT, PLUGINS) if path is not None)
    return {**os.environ, "PYTHONPATH": paths, "PYTHONSAFEPATH": "1"}


def endpoint(node_id: int, port: str) -> Address:
    """Return the address of a node's ``peer``, ``native``, ``http`` or ``etcd`` port."""
    return Address(address(node_id), _BASE_PORT + 10 * node_id + _PORTS.index(port))


def address(node_id: int) -> str:
    """Return a node's IP address."""
    return f"{_NETWORK}.{node_id}"


class PatientApi(Api):
    """An HTTP client for faults and checks, which must get through to a node that a burst of clients keeps busy."""

    def connect(self, timeout_s: float) -> HTTPConnection:
        return super().connect(RECOVERY_S)

    def get(self, path: str, query: Any = None, wait_s: float | None = None) -> ApiResponse:
        return super().get(path, query, RECOVERY_S + (wait_s or 0.0))

    def send(self, *request: Any, wait_s: float | None = None, **options: Any) -> ApiResponse:
        return super().send(*request, wait_s=RECOVERY_S + (wait_s or 0.0), **options)


@attrs.define(eq=False)
class LabNode(LocalNode):
    """A node in its own network namespace.

    :ivar before: a prefix for the node's command line.
    :ivar environment: additional environment variables.
    :ivar offset_file: the file with the node's wall clock offset, or None if the node uses the machine's clock.
    :ivar diaries: the directory with the node's applied transactions, in one file per incarnation.
    :ivar status_api: an HTTP client with a persistent connection, for status polls.
    :ivar excused: the error lines in the node's log that an injected fault explains.
    :ivar starts: how often the node has been started.
    """

    before: tuple[str, ...] = ()
    environment: dict[str, str] = attrs.field(factory=dict)
    offset_file: Path | None = None
    diaries: Path = Path()
    status_api: Api | None = None
    excused: set[str] = attrs.field(factory=set)
    starts: int = 0

    def configure(self, **settings: object) -> None:
        """Replace top-level keys in the node's configuration file."""
        self.config.write_text(yaml.safe_dump({**self.settings(), **settings}))

    def settings(self) -> dict[str, Any]:
        """Return the contents of the node's configuration file."""
        return yaml.safe_load(self.config.read_text())

    def excuse(self, pattern: str) -> None:
        """Accept the errors that the node has logged so far and that match ``pattern``."""
        self.excused |= {line for line in self.log.read_text(errors="replace").splitlines() if re.search(pattern, line)}

    def inside(self, *command: str) -> tuple[str, ...]:
        """Return a command line that runs ``command`` in this node's network namespace."""
        return ("nsenter", f"--net=/run/netns/node{self.node_id}", "--", *command)

    @property
    def _lag_file(self) -> Path:
        return self.log.with_suffix(".lag")

    def hide_time(self, seconds: float) -> None:
        """Set back the monotonic clocks of a node that has been frozen for at least this long."""
        (lag_s,) = struct.unpack("d", self._lag_file.read_bytes())
        with self._lag_file.open("r+b") as file:
            file.write(struct.pack("d", lag_s + seconds))

    def start(self) -> None:
        self.starts += 1
        if not self._lag_file.exists():
            self._lag_file.write_bytes(struct.pack("d", 0.0))
        program = (sys.executable, "-m", "twisted", "--log-format=text", "vbcast", "--config", str(self.config))
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.inside(*self.before, *program),
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env={**_environment(self.program), "BLACKBOX_CLOCK_LAG": str(self._lag_file), **self.environment},
            )

    @property
    def runs(self) -> bool:
        """Whether the node's process is running."""
        return self.process is not None and self.process.poll() is None

    def await_status(self) -> dict[str, Any]:
        """Return the status of a node that is listening, however busy it is."""
        return self.api.get("/v1/status").to_json()

    def status(self) -> dict[str, Any] | None:
        """Return the node's status or None, without a TLS handshake for each poll."""
        if not self.runs or self.status_api is None:
            return None
        try:
            return self.status_api.get("/v1/status").to_json()
        except CommandError:
            return None


class Lab(LocalCluster):
    """The cluster of a session.

    As far as the machine supports it, the lowest and the highest node have wall clocks that can be stepped, the highest
    has a small disk, and every node has its own monotonic clock.

    :param settings: YAML that is added to the configuration of every node.
    :param steps_clocks: whether any node needs a wall clock that can be stepped.
    :ivar extra_nodes: the nodes from :meth:`add_host`, which clients and random faults leave alone.
    :ivar commits: the number of acknowledged writes of each client that knows all nodes, by port.
    :ivar lull: set while clients must start no new work.
    """

    nodes: dict[int, LabNode]  # type: ignore[assignment]

    def __init__(self, directory: Path, nodes: int, settings: str = "", steps_clocks: bool = True) -> None:
        self.directory = directory
        self.extra_nodes: dict[int, LabNode] = {}
        self.commits: Counter[str] = Counter()
        self.lull = threading.Event()
        self._kept = ExitStack()
        self._claim = None  # no ports need to be claimed in a private network
        make_network(nodes)
        hosts = [address(k) for k in range(1, nodes + 1)]
        paths = write_cluster(directory, nodes, hosts, _BASE_PORT, "blackbox", insecure=False)
        self.credentials = ClientCredentials(cert=directory / CERTS / "admin.pem")
        self.nodes = {k: self._node(k, path) for k, path in enumerate(paths, 1)}
        for node in self.nodes.values():
            node.diaries.mkdir()
            with node.config.open("a") as file:
                file.write(_RESOURCE_MANAGERS.format(directory=node.diaries) + settings)
        for k in {min(self.nodes), max(self.nodes)} if steps_clocks else ():
            self._give_clock(self.nodes[k])
        self.small_disk = None if machine.lack("small disk") else self.nodes[nodes].data_dir
        if self.small_disk is not None:
            run("mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK_MIB}m,mode=700", "tmpfs", str(self.small_disk))

    def __getitem__(self, node_id: int) -> LabNode:
        return self.nodes[node_id]

    def _node(self, k: int, config: Path) -> LabNode:
        ahead = str(_CLOCK_GAP_S * k)
        own_clock = ("unshare", "--time", "--monotonic", ahead, "--boottime", ahead)
        api = Api(f"https://{endpoint(k, 'http')}", self.credentials)
        return LabNode(
            k,
            config,
            self.directory / f"node{k}",
            self.directory / f"node{k}.log",
            PatientApi(api.url, self.credentials),
            before=() if machine.lack("own monotonic clock") else own_clock,
            diaries=self.directory / f"node{k}.diaries",
            status_api=self._kept.enter_context(api.persistent()),
        )

    def add_host(self, k: int) -> LabNode:
        """Connect another host to the network, and return its node, which has no configuration yet."""
        _make_host(k)
        node = self.extra_nodes[k] = self._node(k, self.directory / f"host{k}" / f"node{k}.yaml")
        node.log.touch()
        return node

    def wait(
        self, what: str, condition: Callable[[], bool], timeout_s: float = TIMEOUT_S, interval_s: float = 0.05
    ) -> float:
        return super().wait(what, condition, timeout_s, interval_s)

    def wait_healthy(self, *joined: LabNode) -> None:
        """Wait until all nodes are normal, have registered disks and, unless they are learners, vote."""
        nodes = [*self.nodes.values(), *joined]

        def has_all_votes(node: LabNode) -> bool:
            status = node.status()
            return status is not None and all(
                each["has_named_disk"] and (each["voter"] or each["role"] == "learner") for each in status["members"]
            )

        self.wait(
            "every node is normal and votes",
            lambda: common_master(nodes) is not None and all(map(has_all_votes, nodes)),
            RECOVERY_S,
        )

    def stop(self) -> None:
        self._kept.close()
        for node in self.extra_nodes.values():
            node.stop()
        super().stop()

    def _give_clock(self, node: LabNode) -> None:
        library = machine.faketime_library()
        if machine.lack("stepped clock") or library is None:
            return
        node.offset_file = self.directory / f"node{node.node_id}.offset"
        node.offset_file.write_text("+0")
        node.environment |= machine.clock_environment(library, str(node.offset_file))

    def wait_serving(self, node_id: int) -> None:
        """Wait until a node responds on its HTTP port."""
        self.wait(f"node {node_id} responds", lambda: self[node_id].status() is not None)

    def wait_master(self) -> int:
        """Wait until all responding nodes agree on a master, and return its ID."""
        found: list[int | None] = []

        def is_found() -> bool:
            found.append(self.master())
            return found[-1] is not None

        self.wait("there is a master", is_found, _MASTER_S)
        return found[-1] or 0

    def wait_other_master(self, deposed: int) -> None:
        """Wait until some other node reports a master other than ``deposed``."""
        others = [node for k, node in self.nodes.items() if k != deposed]

        def is_deposed() -> bool:
            return any((node.status() or {}).get("master") not in (None, deposed) for node in others)

        self.wait(f"a node other than {deposed} is master", is_deposed, _MASTER_S)

    def recovered(self) -> bool:
        """Return whether all nodes are normal and agree on the master. The cluster need not be idle."""
        return common_master(self.nodes.values()) is not None

    def at_rest(self) -> bool:
        """Return whether every node has stored and applied every entry. The clients must have stopped."""
        documents = [node.status() for node in self.nodes.values()]
        return self.settled() and all(
            document is not None and document["everywhere"] == document["applied"] for document in documents
        )

    def http_addresses(self) -> dict[int, tuple[str, int]]:
        """Return the host and port of each node's HTTP API."""
        return {k: (address(k), endpoint(k, "http").port) for k in self.nodes}


def make_network(nodes: int) -> None:
    """Create a bridge, and for each node a network namespace that is connected to it."""
    run("mount", "-t", "tmpfs", "tmpfs", "/run")  # a private /run for the namespace names
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "switch", "type", "bridge")
    run("ip", "addr", "add", f"{CLIENTS_HOST}/24", "dev", "switch")
    run("ip", "link", "set", "switch", "up")
    for k in range(1, nodes + 1):
        _make_host(k)


def _make_host(k: int) -> None:
    name = f"node{k}"
    run("ip", "netns", "add", name)
    run("ip", "link", "add", f"port{k}", "type", "veth", "peer", "name", "eth0", "netns", name)
    run("ip", "link", "set", f"port{k}", "master", "switch", "up")
    run("ip", "-n", name, "addr", "add", f"{address(k)}/24", "dev", "eth0")
    run("ip", "-n", name, "link", "set", "lo", "up")
    run("ip", "-n", name, "link", "set", "eth0", "up")
