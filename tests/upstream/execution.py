"""Run one Go test in a process of its own, and serve the requests of ``adapters/control.go`` meanwhile."""

import contextlib
import json
import select
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import attrs

from tests.blackbox.lab import address, run
from tests.upstream.clusters import PORTS, ClusterOptions, UpstreamCluster
from tests.upstream.suites import GoTest
from tests.upstream.verdict import Execution
from txvbcast.errors import ConfigError

#: The size of the largest cluster that a test asks for.
MEMBERS_MAX: Final = 5
_TEST_S: Final = 300
#: The time that a test gets to print its stack traces after it has timed out.
_GRACE_S: Final = 10
_POLL_INTERVAL_S: Final = 0.03
_REQUEST_BYTES_MAX: Final = 1 << 16
_BASE_PORT: Final = 10_000
#: A hardware address that no host has, so packets to it are lost without an error.
_NOWHERE: Final = "02:00:00:00:00:00"

ClusterFactory = Callable[[ClusterOptions, int, Path, Path], UpstreamCluster]


@attrs.define
class _Controller:
    """The clusters and partitions of one test."""

    _factory: ClusterFactory
    _directory: Path
    _logs: Path
    clusters: list[UpstreamCluster] = attrs.field(factory=list)
    _cut_links: set[tuple[int, int]] = attrs.field(factory=set)

    def serve(self, connection: socket.socket) -> None:
        """Answer one request."""
        connection.settimeout(_GRACE_S)
        with connection, connection.makefile() as lines, contextlib.suppress(ConnectionError):
            try:
                response = {"result": self._execute(*json.loads(lines.readline(_REQUEST_BYTES_MAX)))}
            except (ConfigError, OSError, RuntimeError, ValueError) as error:
                response = {"error": str(error)}
            connection.sendall(json.dumps(response).encode())

    def close(self) -> None:
        for cluster in self.clusters:
            cluster.remove()
        self._set_cut_links(set())

    def _execute(self, *request: Any) -> object:
        match request:
            case "create", options:
                return self._create(ClusterOptions(**options))
            case "remove", cluster:
                self.clusters[cluster].remove()
            case "enable-authentication", cluster:
                return self.clusters[cluster].enable_authentication()
            case "start", cluster, k:
                self.clusters[cluster].start(k)
            case "kill", cluster, k:
                self.clusters[cluster].kill(k)
            case "cut", a, b:
                self._set_cut_links(self._cut_links | {(a, b), (b, a)})
            case "mend", a, b:
                self._set_cut_links(self._cut_links - {(a, b), (b, a)})
            case _:
                raise ValueError(f"unknown request {request}")
        return None

    def _create(self, options: ClusterOptions) -> dict[str, object]:
        if options.size > MEMBERS_MAX:
            raise ValueError(f"the test needs {options.size} members; raise MEMBERS_MAX")
        number = len(self.clusters)
        name = f"cluster{number}"
        cluster = self._factory(options, _BASE_PORT + len(PORTS) * number, self._directory / name, self._logs / name)
        self.clusters.append(cluster)
        cluster.launch()
        members = [
            {"number": k, "etcd": str(cluster.endpoint(k, "etcd")), "metrics": str(cluster.endpoint(k, "etcd_metrics"))}
            for k in cluster.members
        ]
        return {"number": number, "members": members}

    def _set_cut_links(self, links: set[tuple[int, int]]) -> None:
        for sender, receiver in links - self._cut_links:
            run("ip", "-n", f"node{sender}", "neigh", "replace", address(receiver), "dev", "eth0", "lladdr", _NOWHERE)
        for sender, receiver in self._cut_links - links:
            run("ip", "-n", f"node{sender}", "neigh", "delete", address(receiver), "dev", "eth0")
        self._cut_links = links


def execute(test: GoTest, factory: ClusterFactory, logs: Path) -> Execution:
    """Run a test, and leave its output and the members' logs in the new directory ``logs``.

    The caller must have called ``make_network``, whose private ``/run`` keeps the members' data in memory.
    """
    logs.mkdir(parents=True)
    with (
        tempfile.TemporaryDirectory(dir="/run") as directory,
        socket.create_server(f"{directory}/control", family=socket.AF_UNIX) as listener,
        contextlib.closing(_Controller(factory, Path(directory), logs)) as controller,
        (logs / "test.log").open("wb") as log,
    ):
        flags = ("-test.v", "-test.parallel=1", f"-test.timeout={_TEST_S}s", f"-test.run=^{test.function}$")
        process = subprocess.Popen(
            [test.package.binary, *flags],
            cwd=test.package.directory,
            env={"CONTROL_SOCKET": listener.getsockname(), "TMPDIR": directory, "ETCD_TEST_NO_LEAK_DETECTION": "1"},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
        deadline_s = time.monotonic() + _TEST_S + _GRACE_S
        while (status := process.poll()) is None and time.monotonic() < deadline_s:
            if select.select([listener], [], [], _POLL_INTERVAL_S)[0]:
                controller.serve(listener.accept()[0])
        process.kill()
        process.wait()
    errors = sorted({error for cluster in controller.clusters for error in cluster.errors})
    return Execution(status, Path(log.name).read_text(errors="replace"), len(controller.clusters), tuple(errors))
