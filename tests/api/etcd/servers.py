"""The servers that are compared: etcd itself, and a cluster of ours."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import yaml
from twisted.trial import unittest

from tests.api.etcd.over_json import JsonConnection
from tests.api.etcd.requests import Document
from tests.blackbox.machine import is_reference
from txvbcast.bench import baselines
from txvbcast.cli.local_cluster import LocalCluster, LocalNode
from txvbcast.config import LimitsConfig

#: A member of etcd may take so long to give up its leader.
LEADERLESS_S_MAX = 60.0


@contextlib.contextmanager
def etcd(lost: int = 0) -> Iterator[str]:
    """A member of etcd, on a store of its own, as long as the block lasts; its address.

    It takes requests as large as ours do.

    :param lost: so many other members were killed.
    :raises SkipTest: it is not installed, and this is no machine where nothing may be missing.
    """
    programs = baselines.found(["etcd"])
    if not programs:
        failure = RuntimeError if is_reference() else unittest.SkipTest
        raise failure(f"etcd is not installed: it is in {baselines.WHERE['etcd']}")
    limits = {"ETCD_MAX_REQUEST_BYTES": str(LimitsConfig().payload)}
    with mock.patch.dict(os.environ, limits), baselines.running("etcd", programs["etcd"], nodes=1 + lost) as cluster:
        for server in cluster.servers[1:]:
            server.process.kill()
        address = cluster.servers[0].address
        if lost:
            _wait_without_leader(address)
        yield address


def _wait_without_leader(address: str) -> None:
    """Until a member of etcd has noticed that its leader is gone: before that it says other things."""
    until_s = time.monotonic() + LEADERLESS_S_MAX
    with contextlib.closing(JsonConnection(address)) as connection:
        while time.monotonic() < until_s:
            connection.send("maintenance/status", {})
            if connection.receive().document.get("leader", "0") == "0":
                return
            time.sleep(0.05)
    raise TimeoutError(f"etcd at {address} still has a leader, though the others are dead")


@contextlib.contextmanager
def txvbcast(directory: Path, lost: int = 0) -> Iterator[list[str]]:
    """A cluster of three nodes in ``directory``, as long as the block lasts; where each speaks as etcd does.

    :param lost: so many of them were killed.
    """
    cluster = LocalCluster(directory)
    try:
        cluster.start()
        _wait_until_leases_run(cluster)
        left = list(cluster.nodes.values())[: 3 - lost]
        for node in list(cluster.nodes.values())[3 - lost :]:
            node.kill()
        if lost:
            cluster.wait("who is left knows of no master", lambda: all(map(_has_no_master, left)))
        yield [etcd_address(node) for node in left]
    finally:
        cluster.stop()


def _wait_until_leases_run(cluster: LocalCluster) -> None:
    """Until the master has looked at leases once: those from before get more time, and are listed behind later ones."""
    lease = {"ID": "1"}
    with contextlib.closing(JsonConnection(etcd_address(cluster[1]))) as connection:

        def ask(path: str, **body: object) -> Document:
            connection.send(path, {**lease, **body})
            return connection.receive().document

        ask("lease/grant", TTL=1000)
        cluster.wait("the time of a lease runs", lambda: 0 < int(ask("lease/timetolive").get("TTL", 0)) < 1000)
        ask("lease/revoke")


def _has_no_master(node: LocalNode) -> bool:
    status = node.status()
    return status is not None and status["master"] is None


def etcd_address(node: LocalNode) -> str:
    """Where a node speaks as etcd does."""
    return str(yaml.safe_load(node.config.read_text())["listen"]["etcd"])
