"""The systems that the benchmarks measure: txvbcast clusters, and etcd or NATS clusters for comparison."""

import contextlib
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import DEFAULT_PORT, Api
from txvbcast.admin_client.status_fields import read_status
from txvbcast.bench import guest_clock
from txvbcast.bench.baselines import BaselineCluster, wait_for_leader
from txvbcast.bench.conditions import NODES
from txvbcast.bench.load import LoadSpec
from txvbcast.bench.report import progress
from txvbcast.bench.runner import OURS, Measurement, Point, measure
from txvbcast.config import Address
from txvbcast.config.file import load as load_config
from txvbcast.config.units import format_size
from txvbcast.core.base import epochs
from txvbcast.deploy.init_files import QUOTA_BYTES
from txvbcast.deploy.local_cluster import LocalCluster, signals_as_interrupt

#: The nodes that a load can connect to: the master, the first follower, or all.
VIAS = ("master", "other", "all")


class System(Protocol):
    """A running txvbcast, etcd or NATS cluster that a benchmark can measure."""

    @property
    def name(self) -> str:
        """The system's name: ``txvbcast``, ``etcd`` or ``nats``."""

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Run the workload ``point`` for ``seconds`` from ``clients`` processes, and return the results.

        :raises CommandError: if the measurement fails.
        """


def measure_all(system: System, points: Iterable[Point], seconds: float, clients: int) -> list[Measurement]:
    """Run each workload in ``points`` against ``system`` in order, and report progress on stderr.

    :raises CommandError: if a measurement fails.
    """
    found = []
    for point in points:
        progress(f"measuring {point.title()}")
        found.append(system.measure(point, seconds, clients))
    return found


class Nodes:
    """A running txvbcast cluster, local or remote.

    :param addresses: the address of each node's client port, in the order of ``apis``.
    :ivar directory: the nodes' directory, or None if the cluster is remote.
    :ivar cert: the path of the admin certificate if the cluster is TLS-only, otherwise empty.
    """

    name = OURS
    directory: Path | None = None
    cert = ""

    def __init__(self, apis: Sequence[Api], addresses: Sequence[str]) -> None:
        self._endpoints = list(zip(apis, addresses, strict=True))

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Run the workload ``point`` for ``seconds`` from ``clients`` processes, and return the results.

        :raises CommandError: if a node is unreachable, there is no master, or no node matches ``point.via``.
        :raises TimeoutError: if a local cluster does not settle.
        :raises RuntimeError: if a local node has exited.
        """
        self.wait_until_settled()
        before = self.sample()
        used = before.used(point.via)[: point.outstanding]
        targets = {node_id: self._address(before.endpoints[node_id], point.way) for node_id in used}
        measured = measure(point, targets, self.processes(), seconds, clients, self.directory, self.cert)
        self.wait_until_settled()
        after = self.sample()
        entries = after.committed - before.committed
        return attrs.evolve(
            measured,
            per_entry=measured.total / entries if entries else None,
            epochs=epochs.number_of(after.epoch) - epochs.number_of(before.epoch),
        )

    def wait_until_settled(self) -> None:
        """Wait until the cluster has recovered from the previous measurement. Does nothing for a remote cluster."""

    def processes(self) -> dict[str, int]:
        """Return the process IDs of the local nodes, by name."""
        return {}

    def sample(self) -> ClusterSample:
        """Query every node's status, and return a summary.

        :raises CommandError: if a node is unreachable, or the nodes do not agree on a master.
        """
        statuses = [(endpoint, read_status(endpoint[0])) for endpoint in self._endpoints]
        masters = {status["master"] for _, status in statuses}
        master = masters.pop()
        if masters or master is None:
            raise CommandError("no-quorum", "the nodes do not agree on a master; check each node's status")
        endpoints = {status["node_id"]: endpoint for endpoint, status in statuses}
        epoch = max(status["epoch"] for _, status in statuses)
        committed = max(status["committed"] for _, status in statuses)
        return ClusterSample(endpoints, master, epoch, committed)

    def _address(self, endpoint: tuple[Api, str], way: str) -> str:
        api, address = endpoint
        if way == "client":
            return address
        parts = urlsplit(api.url)
        return str(Address(parts.hostname or "", DEFAULT_PORT if parts.port is None else parts.port))


class LocalNodes(Nodes):
    """A txvbcast cluster on this machine. Benchmarks can also measure its CPU time and disk use."""

    def __init__(self, cluster: LocalCluster) -> None:
        nodes = cluster.nodes.values()
        addresses = [str(load_config(node.config).listen.client) for node in nodes]
        super().__init__([node.api for node in nodes], addresses)
        self._etcd_addresses = {node.api.url: str(load_config(node.config).advertised.etcd) for node in nodes}
        self.cluster = cluster
        self.directory = cluster.directory
        self.cert = str(cluster.admin) if cluster.credentials else ""

    def wait_until_settled(self) -> None:
        """Wait until all nodes are normal and the node with the lowest ID is master.

        :raises TimeoutError: if the cluster does not settle.
        """
        cluster = self.cluster
        home = min(cluster.nodes)
        cluster.wait(
            f"all nodes are normal and node {home} is master",
            lambda: cluster.settled() and cluster.master() == home,
        )

    def wait_until_normal(self) -> None:
        """Wait until all nodes are normal, under any master. A busy machine can postpone the handback indefinitely.

        :raises TimeoutError: if the cluster does not settle.
        """
        self.cluster.wait("all nodes are normal", self.cluster.settled)

    def processes(self) -> dict[str, int]:
        """Return the process IDs of the nodes, by name."""
        return {f"node {node_id}": node.pid for node_id, node in self.cluster.nodes.items()}

    def etcd_servers(self) -> dict[str, int]:
        """Map each node's etcd API address to its process ID, with the master first."""
        master = self.sample().master
        nodes = sorted(self.cluster.nodes.values(), key=lambda node: node.node_id != master)
        return {self._etcd_addresses[node.api.url]: node.pid for node in nodes}

    def _address(self, endpoint: tuple[Api, str], way: str) -> str:
        return self._etcd_addresses[endpoint[0].url] if way == "etcd" else super()._address(endpoint, way)

    def traced_load(self, via: str, payload_bytes: int, outstanding: int, rate_per_s: float | None = None) -> LoadSpec:
        """Return a workload that sends puts to the client port in broadcast mode, and records each commit time."""
        status = self.sample()
        return LoadSpec(
            way="client",
            targets=tuple(self._address(status.endpoints[node_id], "client") for node_id in status.used(via)),
            number=0,
            outstanding=outstanding,
            mode="broadcast",
            payload_bytes=payload_bytes,
            rate_per_s=rate_per_s,
            is_traced=True,
        )


@attrs.frozen
class ClusterSample:
    """A summary of the nodes' status responses.

    :ivar endpoints: each node's HTTP API and client port address, by node ID.
    :ivar epoch: the highest epoch that any node reported.
    :ivar committed: the highest committed seq that any node reported.
    """

    endpoints: dict[int, tuple[Api, str]]
    master: int
    epoch: int
    committed: int

    def used(self, via: str) -> tuple[int, ...]:
        """Return the IDs of the nodes that ``via`` selects: the master, one follower or all nodes.

        :raises CommandError: if no node matches.
        """
        ids = sorted(self.endpoints)
        if via == "all":
            return tuple(ids)
        found = [node_id for node_id in ids if (node_id == self.master) is (via == "master")]
        if not found:
            wanted = f"node {self.master}, which is master" if via == "master" else "a follower"
            raise CommandError("bad-request", f"--via {via}: specify the URL of {wanted} with --node")
        return (found[0],)


class Baseline:
    """An etcd or NATS cluster under test."""

    def __init__(self, running: BaselineCluster) -> None:
        self._running = running
        self.name = running.name
        self.version = running.version

    @property
    def addresses(self) -> list[str]:
        """The client addresses of the servers."""
        return [server.address for server in self._running.servers]

    def etcd_servers(self) -> dict[str, int]:
        """Map each server's client address to its process ID, with the leader first.

        :raises CommandError: if there is no leader.
        """
        leader = wait_for_leader(self._running)
        servers = sorted(self._running.servers, key=lambda server: server.address != leader)
        return {server.address: server.process.pid for server in servers}

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Run the workload ``point`` for ``seconds`` from ``clients`` processes, and return the results.

        :raises CommandError: if the measurement fails.
        """
        running = self._running
        leader = wait_for_leader(self._running)
        wanted: dict[str, Callable[[str], bool]] = {
            "master": leader.__eq__,
            "other": leader.__ne__,
            "all": lambda _: True,
        }
        used = [server for server in running.servers if wanted[point.via](server.address)]
        used = used[: 1 if point.via != "all" else point.outstanding]
        return measure(
            point,
            {server.name: server.address for server in used},
            {server.name: server.process.pid for server in running.servers},
            seconds,
            clients,
            running.directory,
        )


@contextlib.contextmanager
def local_nodes(
    count: int = NODES,
    program: Path | None = None,
    tls: bool = False,
    settings: str = "",
    quota_bytes: int = QUOTA_BYTES,
    as_guests: bool = False,
) -> Iterator[LocalNodes]:
    """Run a local cluster for the duration of the ``with`` block. Its files are kept only after an error.

    SIGTERM and SIGHUP interrupt the block like Ctrl-C, and stop the cluster.

    :param program: a directory with another version of the txvbcast package for the nodes to run.
    :param tls: make the cluster TLS-only.
    :param settings: YAML lines to append to each node's configuration.
    :param quota_bytes: the key-value store's quota, which replaces the one that ``vbcast init`` writes.
    :param as_guests: give the nodes CPU clocks to which a throttle can charge its stops.
    :raises CommandError: if the cluster does not start, or the block fails.
    """
    try:
        with contextlib.ExitStack() as undo:
            directory = Path(tempfile.mkdtemp(prefix="vbcast-bench-"))
            undo.callback(shutil.rmtree, directory)
            cluster = LocalCluster(directory, count, name="bench", program=program, tls=tls)
            for node in cluster.nodes.values():
                text = node.config.read_text("utf-8")
                text = text.replace(f"quota: {format_size(QUOTA_BYTES)}", f"quota: {format_size(quota_bytes)}")
                node.config.write_text(text + settings, "utf-8")
                if as_guests:
                    node.launcher = guest_clock.__name__
            undo.pop_all()
    except OSError as error:
        raise CommandError("unreachable", f"cannot create a local cluster: {error}") from error
    failed = False
    with signals_as_interrupt():
        try:
            cluster.start()
            yield LocalNodes(cluster)
        except (TimeoutError, RuntimeError, CommandError) as error:
            failed = True
            raise CommandError("unreachable", f"{error}; the nodes' files were kept in {directory}") from error
        finally:
            cluster.stop()
            if not failed:
                shutil.rmtree(directory)
