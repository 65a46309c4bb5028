"""Start the servers to compare: real etcd, and a txvbcast cluster."""

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import yaml

from tests.api.etcd.over_json import JsonConnection
from tests.api.etcd.requests import Document
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls
from tests.tools import tool
from txvbcast.bench import baselines
from txvbcast.config import LimitsConfig
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode

#: How long an etcd member may take to notice that its leader is gone.
LEADERLESS_S_MAX = 60.0


@contextlib.contextmanager
def etcd(lost: int = 0) -> Iterator[str]:
    """Run etcd with an empty store and txvbcast's request size limit, and yield its address.

    :param lost: the number of additional members to start and then kill.
    :raises SkipTest: if etcd is not installed.
    """
    limits = {"ETCD_MAX_REQUEST_BYTES": str(LimitsConfig().payload)}
    with mock.patch.dict(os.environ, limits), baselines.running("etcd", tool("etcd"), nodes=1 + lost) as cluster:
        for server in cluster.servers[1:]:
            server.process.kill()
        address = cluster.servers[0].address
        if lost:
            _wait_without_leader(address)
        yield address


def _wait_without_leader(address: str) -> None:
    """Wait until an etcd member has noticed the loss of its leader, because its errors differ until then."""
    until_s = time.monotonic() + LEADERLESS_S_MAX
    with contextlib.closing(JsonConnection(address)) as connection:
        while time.monotonic() < until_s:
            connection.send("maintenance/status", {})
            if connection.receive().document.get("leader", "0") == "0":
                return
            time.sleep(0.05)
    raise TimeoutError(f"etcd at {address} still has a leader, although the other members were killed")


@contextlib.contextmanager
def txvbcast(directory: Path, lost: int = 0) -> Iterator[list[str]]:
    """Run a three-node cluster in ``directory``, and yield the etcd API addresses of the running nodes.

    :param lost: the number of nodes to kill.
    """
    cluster = ForkedCluster(directory)
    try:
        tolerate_stalls(cluster)
        cluster.start()
        _wait_until_leases_run(cluster)
        left = list(cluster.nodes.values())[: 3 - lost]
        for node in list(cluster.nodes.values())[3 - lost :]:
            node.kill()
        if lost:
            cluster.wait("the remaining nodes have no master", lambda: all(map(_has_no_master, left)))
        yield [etcd_address(node) for node in left]
    finally:
        cluster.stop()


def _wait_until_leases_run(cluster: LocalCluster) -> None:
    """Wait for the master's first lease check. Earlier leases get extra time, which would change their list order."""
    lease = {"ID": "1"}
    with contextlib.closing(JsonConnection(etcd_address(cluster[1]))) as connection:

        def call(path: str, **body: object) -> Document:
            connection.send(path, {**lease, **body})
            return connection.receive().document

        call("lease/grant", TTL=1000)
        cluster.wait("a lease's TTL counts down", lambda: 0 < int(call("lease/timetolive").get("TTL", 0)) < 1000)
        call("lease/revoke")


def _has_no_master(node: LocalNode) -> bool:
    status = node.status()
    return status is not None and status["master"] is None


def etcd_address(node: LocalNode) -> str:
    """Return the address of a node's etcd API."""
    return str(yaml.safe_load(node.config.read_text())["listen"]["etcd"])
