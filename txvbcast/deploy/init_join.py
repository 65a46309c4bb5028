"""``vbcast init --join``: add a new node to a running cluster."""

import datetime
import os
import shutil
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import attrs

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import CHANGE_S, Api, ApiResponse
from txvbcast.admin_client.status_fields import read_status
from txvbcast.config.file import load
from txvbcast.core.base.former_members import FormerMember
from txvbcast.deploy.init_files import CERTS, PORTS_PER_NODE, NodeSpec, bare, certify, write_nodes
from txvbcast.deploy.join_settings import fetch_settings, joined_cluster
from txvbcast.deploy.unit import unit_name
from txvbcast.errors import ConfigError
from txvbcast.runtime.links import pinned
from txvbcast.runtime.paths import exists
from txvbcast.security.cert_dir import CertDirectory

#: Time to wait for a master, for example right after bootstrap, and the polling interval.
MASTER_S: Final = 15.0
POLL_INTERVAL_S: Final = 0.1


@attrs.frozen
class JoinRequest:
    """The options of ``vbcast init --join``.

    :ivar api: a client for a node of the cluster.
    :ivar host: the address at which peers reach the new node. If empty, the address from which this machine reaches
        ``api``.
    :ivar node_id: the new node's id, or 0 for the next free one.
    :ivar insecure: whether the node runs without a certificate.
    :ivar data: the directory in which the node creates its data directory on startup, or None to follow the other
        nodes in ``directory``.
    :ivar same_ports: whether the node uses the ports of node 1.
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
    same_ports: bool = False

    def node(self, node_id: int, host: str) -> NodeSpec:
        """Return the new node's settings for the given id and host."""
        return NodeSpec(node_id, host, self.base_port, self.role == "witness", self.same_ports)


def join(request: JoinRequest, on_recovered: Callable[[], None] = lambda: None) -> Path:
    """Write the configuration of a new node, and add the node to the cluster.

    The node also gets a certificate if the cluster's CA key is in the same directory.

    :param on_recovered: called if the cluster was recovered.
    :return: the path of the configuration file.
    :raises ConfigError: if the files cannot be written.
    :raises CommandError: if the cluster does not accept the node. The written files are then removed.
    """
    mode = _mode(request.api, request.insecure)
    _wait_for_master(request.api)
    response = request.api.get("/v1/members")
    host = bare(request.host) if request.host else own_address(request.api.url)
    node = _node(request, host, response)
    line = node.member
    cluster = joined_cluster(response, node, mode, fetch_settings(request.api))
    certs = CertDirectory(request.directory / CERTS)
    has_ca = mode != "plain" and exists(certs.ca_key)
    if has_ca:
        certs.check_cluster(cluster.cluster_id)
        certs.authority().check_valid(datetime.datetime.now(datetime.UTC))
    data = request.data or _data_of_others(request.directory)
    (path,) = write_nodes(request.directory, [node], cluster, request.systemd, data)
    body = {"node_id": line.node_id, "name": line.name, "peer": line.peer, "role": request.role}
    try:
        added = request.api.send("POST", "/v1/members", body=body, wait_s=CHANGE_S)
    except CommandError:
        _clear(request.directory, node)
        raise
    if added.to_json().get("recovered"):
        on_recovered()
    if has_ca:
        certify(request.directory, [node], cluster)
    return path


def _data_of_others(directory: Path) -> Path | None:
    """Return the ``--data`` with which the first node in ``directory`` was written, or None if there was none."""
    with suppress(ConfigError):
        for path in sorted(directory.glob("node*.yaml"))[:1]:
            data_dir = load(path).data_dir
            if data_dir.name == path.stem and data_dir.parent != directory.absolute():
                return data_dir.parent
    return None


def _mode(api: Api, insecure: bool) -> str:
    """Return the new node's security mode: ``plain`` with ``--insecure``, otherwise the contacted node's mode."""
    security = read_status(api)["security"]
    mode = security["mode"] if security else "plain"
    if insecure and mode == "tls":
        raise ConfigError(f"{api.url} is TLS-only: omit --insecure")
    if not insecure and mode == "plain":
        raise ConfigError(
            f"cannot join with TLS, because {api.url} has no certificate; to join without TLS on a trusted network, "
            "pass --insecure"
        )
    return "plain" if insecure else mode


def _wait_for_master(api: Api) -> None:
    """Wait for the cluster to elect a master. If it does not, the membership request will report the reason."""
    until_s = time.monotonic() + MASTER_S
    while read_status(api)["master"] is None and time.monotonic() < until_s:
        time.sleep(POLL_INTERVAL_S)


def _node(request: JoinRequest, host: str, listed: ApiResponse) -> NodeSpec:
    if request.node_id:
        return request.node(request.node_id, host)
    members, is_restored = listed.objects("members"), "awaited" in listed.to_json()
    used = [*(member["node_id"] for member in members), *listed.field("removed", list)]
    for member in members:  # reuse the member that an earlier attempt added
        node = request.node(member["node_id"], host)
        if not member.get("has_joined") and (member["name"], member["peer"]) == (node.name, node.address(0)):
            return node
    for each in listed.objects("awaited") if is_restored else ():
        former, node = FormerMember(each["node_id"], each["name"], each["peer"]), request.node(each["node_id"], host)
        if former.is_at(node.address(0)) and former.node_id not in used:
            return attrs.evolve(node, former_name=former.name)
    return request.node(1 + max(used + (listed.field("reserved", list) if is_restored else [])), host)


def own_address(url: str) -> str:
    """Return the local address from which this machine reaches the node at ``url``."""
    parts = urlsplit(url)
    try:
        for family, kind, protocol, _, address in socket.getaddrinfo(
            parts.hostname, parts.port or PORTS_PER_NODE, type=socket.SOCK_DGRAM
        ):
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(address)  # connecting a UDP socket sends nothing
                return str(probe.getsockname()[0])
    except OSError as error:
        raise ConfigError(
            f"cannot determine this machine's address: {error.strerror}; specify it with --host"
        ) from error
    raise ConfigError("cannot determine this machine's address; specify it with --host")


def _clear(directory: Path, node: NodeSpec) -> None:
    """Remove the files of a node that the cluster did not accept."""
    with pinned(directory) as parent:
        if not os.path.ismount(parent / node.name):
            shutil.rmtree(parent / node.name, ignore_errors=True)
        for name in (f"{node.name}.yaml", unit_name(node.name)):
            (parent / name).unlink(missing_ok=True)
