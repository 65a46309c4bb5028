"""Clusters of txvbcast or etcd for upstream tests, on the network of :mod:`tests.blackbox.lab`."""

import abc
import contextlib
import http.client
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import attrs
import yaml

from tests.blackbox.lab import address
from tests.cluster.forked import ForkedProcess, fork_node
from txvbcast.config import Address
from txvbcast.deploy.init_files import write_cluster

_START_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.03
#: A member's ports, in the order of their numbers.
PORTS: Final = ("peer", "client", "http", "etcd", "etcd_metrics")


@attrs.frozen
class ClusterOptions:
    """The settings that a test asks for; see ``Options`` in ``adapters/control.go``. Zero selects the default."""

    size: int
    progress_ms: int
    quota_bytes: int
    txn_ops: int
    request_bytes: int
    cert: str
    key: str
    client_ca: str


@attrs.define(eq=False)
class UpstreamCluster(abc.ABC):
    """The members' processes. Member k runs in the network namespace ``nodeK``.

    :ivar logs: the directory for the members' logs, which outlasts ``directory``.
    :ivar errors: the crashes and logged bugs of members, which are complete after :meth:`remove`.
    """

    options: ClusterOptions
    base_port: int
    directory: Path
    logs: Path
    errors: list[str] = attrs.field(factory=list, init=False)
    _processes: dict[int, ForkedProcess | subprocess.Popen[bytes]] = attrs.field(factory=dict, init=False)

    @property
    def members(self) -> range:
        return range(1, self.options.size + 1)

    def endpoint(self, k: int, port: str) -> Address:
        return Address(address(k), self.base_port + 10 * k + PORTS.index(port))

    def launch(self) -> None:
        """Start all members, and wait until they serve clients."""
        self.logs.mkdir(exist_ok=True)
        for k in self.members:
            self._processes[k] = self._spawn(k)
        for k in self.members:
            self._wait(k, self._is_ready)

    def start(self, k: int) -> None:
        """Start a member unless it is running, and wait until it listens. It may lack a quorum."""
        if k not in self._processes:
            self._processes[k] = self._spawn(k)
            self._wait(k, self._is_listening)

    def kill(self, *members: int) -> None:
        for k in self._processes.keys() & members:
            process = self._processes.pop(k)
            if process.poll() is not None:
                self.errors.append(f"member {k} exited with status {process.returncode}; see {self._log(k)}")
            process.kill()
            process.wait()

    def remove(self) -> None:
        self.kill(*self.members)
        shutil.rmtree(self.directory, ignore_errors=True)

    @abc.abstractmethod
    def enable_authentication(self) -> bool:
        """Enable authentication, or return False if the client's AuthEnable call will do that."""

    @abc.abstractmethod
    def _spawn(self, k: int) -> ForkedProcess | subprocess.Popen[bytes]: ...

    def _log(self, k: int) -> Path:
        return self.logs / f"node{k}.log"

    def _is_listening(self, k: int) -> bool:
        with socket.create_connection((address(k), self.endpoint(k, "etcd").port), _START_S):
            return True

    def _is_ready(self, k: int) -> bool:
        connection = http.client.HTTPConnection(str(self.endpoint(k, "etcd_metrics")), timeout=_START_S)
        with contextlib.closing(connection):
            connection.request("GET", "/readyz")
            return connection.getresponse().status == 200

    def _wait(self, k: int, condition: Callable[[int], bool]) -> None:
        deadline_s = time.monotonic() + _START_S
        while time.monotonic() < deadline_s and self._processes[k].poll() is None:
            with contextlib.suppress(OSError, http.client.HTTPException):
                if condition(k):
                    return
            time.sleep(_POLL_INTERVAL_S)
        raise RuntimeError(f"member {k} did not start; see {self._log(k)}")


@attrs.define(eq=False)
class NodeCluster(UpstreamCluster):
    """A txvbcast cluster."""

    _authenticates: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        hosts = [address(k) for k in self.members]
        write_cluster(self.directory, len(hosts), hosts, self.base_port, "upstream", insecure=False)

    def enable_authentication(self) -> bool:
        self.kill(*self.members)
        self._authenticates = True
        self.launch()
        return True

    def remove(self) -> None:
        super().remove()
        for log in self.logs.glob("*.log"):
            if re.search(r"Traceback \(most recent|#critical\]", log.read_text(errors="replace")):
                self.errors.append(f"a node logged a bug; see {log}")

    def _spawn(self, k: int) -> ForkedProcess:
        path = self.directory / f"node{k}.yaml"
        path.write_text(yaml.safe_dump(yaml.safe_load(path.read_text()) | self._settings(k)))
        return fork_node(path, self._log(k), f"/run/netns/node{k}")

    def _settings(self, k: int) -> dict[str, Any]:
        options, addresses = self.options, [str(self.endpoint(k, "etcd"))]
        etcd: dict[str, Any] = {}
        settings = {
            "listen": {port: str(self.endpoint(k, port)) for port in PORTS},
            "master": {"handback": False},  # the tests expect a leader to stay
            "insecure": not (options.cert or self._authenticates),
            "etcd": etcd,
        }
        if options.cert:
            key = shutil.copyfile(options.key, self.directory / f"etcd{k}-key.pem")
            key.chmod(0o600)  # a node rejects a key that others can read
            etcd |= {"cert": options.cert, "key": str(key), "client_ca": options.client_ca}
            etcd |= {"authentication": self._authenticates, "tls_addresses": addresses}
        elif self._authenticates:
            etcd |= {"authentication": True, "plaintext_addresses": addresses}
        if options.progress_ms:
            etcd["progress_interval"] = f"{options.progress_ms}ms"
        if options.txn_ops:
            etcd["max_txn_ops"] = options.txn_ops
        if options.quota_bytes:
            settings["kv"] = {"quota": options.quota_bytes}
        if options.request_bytes:
            settings["limits"] = {"payload": options.request_bytes, "flight_bytes": max(options.request_bytes, 2 << 20)}
        return settings


@attrs.define(eq=False)
class ControlCluster(UpstreamCluster):
    """An etcd cluster whose election timeout is txvbcast's default heartbeat timeout."""

    program: Path = attrs.field(kw_only=True)

    def enable_authentication(self) -> bool:
        return False

    def _spawn(self, k: int) -> subprocess.Popen[bytes]:
        options = self.options
        peer_urls = {member: f"http://{self.endpoint(member, 'peer')}" for member in self.members}
        client_url = f"{'https' if options.cert else 'http'}://{self.endpoint(k, 'etcd')}"
        flags = {
            "name": f"node{k}",
            "data-dir": self.directory / f"node{k}",
            "initial-cluster": ",".join(f"node{member}={url}" for member, url in peer_urls.items()),
            "listen-peer-urls": peer_urls[k],
            "initial-advertise-peer-urls": peer_urls[k],
            "listen-client-urls": client_url,
            "advertise-client-urls": client_url,
            "listen-metrics-urls": f"http://{self.endpoint(k, 'etcd_metrics')}",
            "heartbeat-interval": 40,
            "election-timeout": 400,
            "bcrypt-cost": 4,
            "experimental-watch-progress-notify-interval": options.progress_ms and f"{options.progress_ms}ms",
            "quota-backend-bytes": options.quota_bytes,
            "max-txn-ops": options.txn_ops,
            "max-request-bytes": options.request_bytes,
            "cert-file": options.cert,
            "key-file": options.key,
            "trusted-ca-file": options.client_ca,
            "client-cert-auth": bool(options.client_ca),
        }
        command = ["nsenter", f"--net=/run/netns/node{k}", str(self.program)]
        command += [f"--{name}={value}" for name, value in flags.items() if value]
        with self._log(k).open("ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env={})
