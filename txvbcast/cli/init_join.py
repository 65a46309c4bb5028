"""``vbcast init --join``: a new node for a cluster that runs."""

from __future__ import annotations

import shutil
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import attrs

from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import Api, ApiResponse
from txvbcast.cli.init_files import (
    CERTS,
    DEFAULT_HEARTBEAT,
    PORTS_PER_NODE,
    ClusterSpec,
    MemberSpec,
    NodeSpec,
    bare,
    certify,
    write_nodes,
)
from txvbcast.cli.unit import unit_name
from txvbcast.config import HEARTBEAT_PRESETS
from txvbcast.config.units import format_duration
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory

#: How long the cluster may take over a change of its members; it gives up by itself before this.
CHANGE_S: Final = 150.0

#: How long a cluster may take to find a master, as right after its first start, and how often that is looked at.
MASTER_S: Final = 15.0
POLL_INTERVAL_S: Final = 0.1


@attrs.frozen
class JoinRequest:
    """What an operator wants.

    :ivar api: a node of the cluster.
    :ivar host: where the others reach this machine; empty: the address by which it reaches that node.
    :ivar node_id: 0: the next one that is free.
    :ivar insecure: the node is to have no certificate.
    :ivar data: it makes its data directory there when it starts; None: that is in ``directory``.
    """

    api: Api
    directory: Path
    host: str
    base_port: int
    node_id: int
    role: str
    systemd: bool
    insecure: bool
    data: Path | None = None

    def node(self, node_id: int, host: str) -> NodeSpec:
        """The new one, with that id."""
        return NodeSpec(node_id, host, self.base_port, self.role == "witness")


def join(wanted: JoinRequest) -> Path:
    """Write the configuration of a new node, and have the cluster take it for a member.

    It gets a certificate if the cluster's authority is in the same directory.

    :return: the configuration.
    :raises ConfigError: it cannot be written; Failed: the cluster does not take it, and nothing is left written.
    """
    mode = _mode(wanted.api, wanted.insecure)
    _wait_for_master(wanted.api)
    answer = wanted.api.get("/v1/members")
    members = answer.objects("members")
    host = bare(wanted.host) if wanted.host else _own_address(wanted.api.url)
    node = _node(wanted, host, members, answer.field("removed", list))
    line = MemberSpec(node.number, node.name, node.address(0))
    others = [
        MemberSpec(each["node_id"], each["name"], each["peer"]) for each in members if each["node_id"] != node.number
    ]
    lines = sorted([*others, line])
    cluster = ClusterSpec(
        answer.field("cluster", str), answer.field("cluster_id", str), lines, mode, _heartbeat(answer)
    )
    certs = CertDirectory(wanted.directory / CERTS)
    has_authority = mode != "plain" and certs.ca_key.exists()
    if has_authority:
        certs.check_cluster(cluster.cluster_id)
    (path,) = write_nodes(wanted.directory, [node], cluster, wanted.systemd, wanted.data)
    body = {"node_id": line.node_id, "name": line.name, "peer": line.peer, "role": wanted.role}
    try:
        wanted.api.send("POST", "/v1/members", body=body, wait_s=CHANGE_S)
    except CommandError:
        _clear(wanted.directory, node)
        raise
    if has_authority:
        certify(wanted.directory, [node], cluster)
    return path


def _mode(api: Api, insecure: bool) -> str:
    """Who may connect to the new node: the same as to the one that is asked, unless it is to have no certificate."""
    security = api.get("/v1/status").to_json().get("security")  # a program of before says nothing of it
    mode = str(security["mode"]) if isinstance(security, dict) else "plain"
    if insecure and mode == "tls":
        raise ConfigError(f"{api.url} has links with TLS alone: leave out --insecure")
    if not insecure and mode == "plain":
        raise ConfigError(
            f"{api.url} has no certificate, and neither would the new node: if every machine in its network is "
            "trusted, give --insecure"
        )
    return "plain" if insecure else mode


def _wait_for_master(api: Api) -> None:
    """Give the cluster time to find one; if there is none then, whoever is asked for a change says why."""
    until_s = time.monotonic() + MASTER_S
    while api.get("/v1/status").to_json().get("master") is None and time.monotonic() < until_s:
        time.sleep(POLL_INTERVAL_S)


def _node(wanted: JoinRequest, host: str, members: Sequence[Mapping[str, Any]], removed: Sequence[int]) -> NodeSpec:
    if wanted.node_id:
        return wanted.node(wanted.node_id, host)
    for member in members:  # an earlier attempt may have got so far
        node = wanted.node(member["node_id"], host)
        if not member.get("has_joined") and (member["name"], member["peer"]) == (node.name, node.address(0)):
            return node
    return wanted.node(1 + max([*(member["node_id"] for member in members), *removed]), host)


def _heartbeat(answer: ApiResponse) -> str:
    """As the others have it: members that differ in it take each other for failed too early, or too late."""
    interval_s, timeout_s = (answer.field(f"heartbeat_{name}_ms", int) / 1000 for name in ("interval", "timeout"))
    usual = HEARTBEAT_PRESETS["lan"]
    if (interval_s, timeout_s) == (usual.interval_s, usual.timeout_s):
        return DEFAULT_HEARTBEAT
    return f"heartbeat:\n  interval: {format_duration(interval_s)}\n  timeout: {format_duration(timeout_s)}\n"


def _own_address(url: str) -> str:
    """The address by which this machine reaches a node."""
    parts = urlsplit(url)
    try:
        for family, kind, protocol, _, address in socket.getaddrinfo(
            parts.hostname, parts.port or PORTS_PER_NODE, type=socket.SOCK_DGRAM
        ):
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(address)  # of a socket for datagrams: nothing is sent
                return str(probe.getsockname()[0])
    except OSError as error:
        raise ConfigError(f"this machine's own address is not known: {error.strerror}; give it with --host") from error
    raise ConfigError("this machine's own address is not known: give it with --host")


def _clear(directory: Path, node: NodeSpec) -> None:
    """Take away what was written for a node that is none."""
    shutil.rmtree(directory / node.name, ignore_errors=True)
    for name in (f"{node.name}.yaml", unit_name(node.name)):
        (directory / name).unlink(missing_ok=True)
