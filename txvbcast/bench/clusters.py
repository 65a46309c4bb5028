"""What is measured: a cluster of our own nodes, or one of a peer."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

import attrs

from txvbcast.bench.baselines import BaselineCluster
from txvbcast.bench.conditions import NODES
from txvbcast.bench.load import LoadSpec
from txvbcast.bench.report import progress
from txvbcast.bench.runner import OURS, Measurement, Point, measure
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import DEFAULT_PORT, Api
from txvbcast.cli.local_cluster import LocalCluster, signals_as_interrupt
from txvbcast.config import Address
from txvbcast.config.file import load as load_config
from txvbcast.core import epochs

#: Which nodes a load uses: the master, the first that is not, or all.
VIAS = ("master", "other", "all")


class System(Protocol):
    """A running cluster."""

    @property
    def name(self) -> str:
        """Whose it is: ``txvbcast``, or a peer's name."""

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Measure one point.

        :raises CommandError: it cannot be.
        """


def measure_all(system: System, points: Iterable[Point], seconds: float, clients: int) -> list[Measurement]:
    """Measure one point after the other, and say so.

    :raises CommandError: one cannot be measured.
    """
    found = []
    for point in points:
        progress(f"measuring {point.title()}")
        found.append(system.measure(point, seconds, clients))
    return found


class Nodes:
    """Nodes of ours, wherever they run.

    :param addresses: of the client port of each, in the order of ``apis``.
    :ivar directory: where they keep their files, if on this machine; cert: that of their operator, if they are closed.
    """

    name = OURS
    directory: Path | None = None
    cert = ""

    def __init__(self, apis: Sequence[Api], addresses: Sequence[str]) -> None:
        self._places = list(zip(apis, addresses, strict=True))

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Measure one point.

        :raises CommandError: a node cannot be reached, they have no master, or ``point.via`` names none of them.
        :raises TimeoutError: the nodes of this machine do not come to rest.
        :raises RuntimeError: one of them has ended.
        """
        self.wait_for_rest()
        before = self.look()
        used = before.used(point.via)[: point.outstanding]
        targets = {node_id: self._address(before.places[node_id], point.way) for node_id in used}
        measured = measure(point, targets, self.processes(), seconds, clients, self.directory, self.cert)
        self.wait_for_rest()
        after = self.look()
        entries = after.committed - before.committed
        return attrs.evolve(
            measured,
            per_entry=measured.total / entries if entries else None,
            epochs=epochs.number_of(after.epoch) - epochs.number_of(before.epoch),
        )

    def wait_for_rest(self) -> None:
        """Let nodes of this machine get over what was before."""

    def processes(self) -> dict[str, int]:
        """Those of this machine, by name."""
        return {}

    def look(self) -> ClusterSample:
        """The nodes by id, their master and its epoch.

        :raises CommandError: a node cannot be reached, or they do not agree on a master.
        """
        answers = [(place, place[0].get("/v1/status")) for place in self._places]
        masters = {answer.to_json().get("master") for _, answer in answers}
        master = masters.pop()
        if masters or not isinstance(master, int):
            raise CommandError("no-quorum", "the nodes do not agree on a master; look at the status of each")
        places = {answer.field("node_id", int): place for place, answer in answers}
        epoch, committed = (max(answer.field(name, int) for _, answer in answers) for name in ("epoch", "committed"))
        return ClusterSample(places, master, epoch, committed)

    def _address(self, place: tuple[Api, str], way: str) -> str:
        api, address = place
        if way == "client":
            return address
        parts = urlsplit(api.url)
        return str(Address(parts.hostname or "", DEFAULT_PORT if parts.port is None else parts.port))


class LocalNodes(Nodes):
    """Nodes of ours on this machine: the processor time of each is known, and the disk."""

    def __init__(self, cluster: LocalCluster) -> None:
        nodes = cluster.nodes.values()
        addresses = [str(load_config(node.config).listen.client) for node in nodes]
        super().__init__([node.api for node in nodes], addresses)
        self._etcd_addresses = {node.api.url: str(load_config(node.config).listen.etcd) for node in nodes}
        self.cluster = cluster
        self.directory = cluster.directory
        self.cert = str(cluster.admin) if cluster.credentials else ""

    def wait_for_rest(self) -> None:
        """Wait until all are normal and the preferred master is at work.

        :raises TimeoutError: they do not come to that.
        """
        cluster = self.cluster
        home = min(cluster.nodes)
        cluster.wait(
            f"all nodes are normal and node {home} is master",
            lambda: cluster.settled() and cluster.master() == home,
        )

    def processes(self) -> dict[str, int]:
        """Those of the nodes, by name."""
        return {f"node {node_id}": node.pid for node_id, node in self.cluster.nodes.items()}

    def etcd_servers(self) -> dict[str, int]:
        """Where each serves etcd's protocol, and the id of its process; the master comes first."""
        master = self.look().master
        nodes = sorted(self.cluster.nodes.values(), key=lambda node: node.node_id != master)
        return {self._etcd_addresses[node.api.url]: node.pid for node in nodes}

    def _address(self, place: tuple[Api, str], way: str) -> str:
        return self._etcd_addresses[place[0].url] if way == "etcd" else super()._address(place, way)

    def traced_load(self, via: str, payload_bytes: int, outstanding: int, rate_per_s: float | None = None) -> LoadSpec:
        """A load of broadcasts through client ports that notes when each answer came."""
        seen = self.look()
        return LoadSpec(
            way="client",
            targets=tuple(self._address(seen.places[node_id], "client") for node_id in seen.used(via)),
            number=0,
            outstanding=outstanding,
            mode="broadcast",
            payload_bytes=payload_bytes,
            rate_per_s=rate_per_s,
            is_traced=True,
        )


@attrs.frozen
class ClusterSample:
    """What the nodes said of themselves: by id, where they are; the master; and the latest epoch and entry."""

    places: dict[int, tuple[Api, str]]
    master: int
    epoch: int
    committed: int

    def used(self, via: str) -> tuple[int, ...]:
        """The ids of the nodes that a load uses.

        :raises CommandError: there is none of that kind.
        """
        ids = sorted(self.places)
        if via == "all":
            return tuple(ids)
        found = [node_id for node_id in ids if (node_id == self.master) is (via == "master")]
        if not found:
            wanted = f"node {self.master}, which is master" if via == "master" else "one that is not master"
            raise CommandError("bad-request", f"--via {via}: give the URL of {wanted} with --node")
        return (found[0],)


class Baseline:
    """A cluster of another system."""

    def __init__(self, running: BaselineCluster) -> None:
        self._running = running
        self.name = running.name
        self.version = running.version

    @property
    def addresses(self) -> list[str]:
        """Of its servers."""
        return [server.address for server in self._running.servers]

    def etcd_servers(self) -> dict[str, int]:
        """Where each serves etcd's protocol, and the id of its process; the leader comes first.

        :raises CommandError: there is none.
        """
        leader = self._leader()
        servers = sorted(self._running.servers, key=lambda server: server.address != leader)
        return {server.address: server.process.pid for server in servers}

    def measure(self, point: Point, seconds: float, clients: int) -> Measurement:
        """Measure one point.

        :raises CommandError: it cannot be.
        """
        running = self._running
        leader = self._leader()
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

    def _leader(self) -> str:
        leader = self._running.leader()
        if leader is None:
            raise CommandError("unreachable", f"{self.name} has no leader any more")
        return leader


@contextlib.contextmanager
def local_nodes(
    count: int = NODES, program: Path | None = None, closed: bool = False, settings: str = ""
) -> Iterator[LocalNodes]:
    """The nodes of a cluster that lives as long as the block; its files stay only if something goes wrong.

    SIGTERM and SIGHUP end the block as Ctrl-C does, and the cluster with it.

    :param program: the directory that holds another version of the package txvbcast.
    :param closed: the nodes demand certificates.
    :param settings: lines that are added to the configuration of each.
    :raises CommandError: it does not start, or what is done with it fails.
    """
    try:
        with contextlib.ExitStack() as undo:
            directory = Path(tempfile.mkdtemp(prefix="vbcast-bench-"))
            undo.callback(shutil.rmtree, directory)
            cluster = LocalCluster(directory, count, name="bench", program=program, closed=closed)
            for node in cluster.nodes.values():
                node.config.write_text(node.config.read_text("utf-8") + settings, "utf-8")
            undo.pop_all()
    except OSError as error:
        raise CommandError("unreachable", f"a cluster cannot be made on this machine: {error}") from error
    went_wrong = False
    with signals_as_interrupt():
        try:
            cluster.start()
            yield LocalNodes(cluster)
        except (TimeoutError, RuntimeError, CommandError) as error:
            went_wrong = True
            raise CommandError("unreachable", f"{error}; the files of the nodes stay in {directory}") from error
        finally:
            cluster.stop()
            if not went_wrong:
                shutil.rmtree(directory)
