"""The files that ``vbcast init`` writes."""

from __future__ import annotations

import datetime
import json
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from txvbcast.cli.unit import unit, unit_name
from txvbcast.config import Address
from txvbcast.config.addresses import check_host, is_wildcard
from txvbcast.config.validation import check_name
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory

DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_NAME: Final = "vbcast"
DEFAULT_PORT: Final = 8400

#: The numbers of one node's ports are this far from those of the next.
PORTS_PER_NODE: Final = 10

#: The most nodes: as many as have ports above the lowest base port.
NODES_MAX: Final = 1000

#: The folder with the certificates, beside the configurations.
CERTS: Final = "certs"

#: The bootstrap permit in a data directory, and its text.
PERMIT: Final = "bootstrap-permit"
_PERMIT_TEXT: Final = (
    "This file allows the node to start a new, empty cluster. The node deletes it once it has joined one.\n"
)
_PERMIT_KEY: Final = """\
  # Without data, this node starts a new cluster only if this file exists. It is deleted after the first start.
  bootstrap_permit: {path}
"""

#: Who may connect to a node, by the ``mode`` that its status shows, and what its configuration says of that.
_MODES: Final[Mapping[str, str]] = {
    "tls": """\
# The authority that this node believes, its certificate, and the key of that. Relative to this file.
# Whoever connects needs a certificate, a token or a password; commands on this machine need nothing.
{security}
""",
    "both": """\
# The authority that this node believes, its certificate, and the key of that. Relative to this file.
{security}

# Whoever comes without TLS is let in, and may do everything: only while the cluster changes over.
insecure: true
""",
    "plain": """\
# Neither TLS nor any authentication: only for a network where every machine is trusted.
insecure: true
""",
}


@attrs.frozen
class NodeSpec:
    """What differs between the files of one cluster.

    :ivar number: 1 for the first; also its node id; witness: it has a vote, and no data.
    """

    number: int
    host: str
    base_port: int
    witness: bool = False

    @property
    def name(self) -> str:
        """Of the node, its file and its data directory."""
        return f"node{self.number}"

    def address(self, place: int) -> str:
        """HOST:PORT; the places are 0 peer, 1 client, 2 http, 3 etcd."""
        return str(Address(self.host, self.base_port + PORTS_PER_NODE * self.number + place))


class MemberSpec(NamedTuple):
    """A line of ``members``."""

    node_id: int
    name: str
    peer: str


DEFAULT_HEARTBEAT: Final = """\
#heartbeat:
#  preset: lan
#  interval: 50ms
#  timeout: 400ms
"""


@attrs.frozen
class ClusterSpec:
    """What the files of all nodes of one cluster say alike.

    :ivar mode: one of :data:`_MODES`; heartbeat: that part of the files.
    :ivar is_new: whether the cluster has yet to be bootstrapped.
    """

    name: str
    cluster_id: str
    members: Sequence[MemberSpec]
    mode: str
    heartbeat: str = DEFAULT_HEARTBEAT
    is_new: bool = False


def write_cluster(
    directory: Path,
    nodes: int,
    hosts: Sequence[str],
    base_port: int,
    name: str,
    insecure: bool,
    systemd: bool = False,
    witness: bool = False,
    data: Path | None = None,
) -> list[Path]:
    """Write ``node1.yaml`` ... and a data directory for each node into ``directory``, which is made if need be.

    Node k listens on ports ``base_port + 10 k`` (peers, TCP and UDP), ``+ 1`` (clients) and ``+ 2`` (HTTP).  The folder
    ``certs`` gets the cluster's authority, and certificates for the nodes and the user ``admin``.

    :param hosts: one for all nodes or one for each: names, or IPv4 or IPv6 addresses.
    :param insecure: without TLS and authentication, and so without certificates.
    :param systemd: write a unit for each node, too.
    :param witness: the last node is one.
    :param data: each node makes its data directory there when it starts; None: they are made now, in ``directory``.
    :return: the configurations, in the order of the nodes.
    :raises ConfigError: something given cannot be used, a file is there already, or cannot be written; nothing that
        was there is changed.
    """
    try:
        check_name(name)
    except ValueError as error:
        raise ConfigError(f"the cluster's name cannot be used: {error}") from error
    if directory.parts[:1] == ("~",):
        raise ConfigError(f"{directory}: ~ is not replaced by your home folder here: write the path out")
    placed = _nodes(nodes, [bare(host) for host in hosts], base_port, witness)
    members = [MemberSpec(node.number, node.name, node.address(0)) for node in placed]
    cluster = ClusterSpec(name, secrets.token_hex(16), members, "plain" if insecure else "tls", is_new=True)
    if insecure:
        return write_nodes(directory, placed, cluster, systemd, data)
    _refuse_what_is_there([directory / CERTS])
    paths = write_nodes(directory, placed, cluster, systemd, data)
    certify(directory, placed, cluster)
    return paths


def certify(directory: Path, nodes: Iterable[NodeSpec], cluster: ClusterSpec) -> None:
    """Make certificates for those nodes that have none; the first time the cluster's authority, too.

    :raises ConfigError: a file cannot be written, or is of another cluster.
    """
    hosts = {node.number: node.host for node in nodes}
    now = datetime.datetime.now(datetime.UTC)
    CertDirectory(directory / CERTS).provide(cluster.name, cluster.cluster_id, hosts, now)


def write_nodes(
    directory: Path, nodes: Sequence[NodeSpec], cluster: ClusterSpec, systemd: bool = False, data: Path | None = None
) -> list[Path]:
    """Write the configurations and data directories of some nodes.

    :param data: as for :func:`write_cluster`.
    :return: the configurations.
    :raises ConfigError: as :func:`write_cluster`.
    """
    if data is not None and not data.is_absolute():
        raise ConfigError(f"the folder for data must be an absolute path, such as /var/lib/txvbcast, got {data}")
    configs = {directory / f"{node.name}.yaml": _yaml(node, cluster, data) for node in nodes}
    units = _units(directory.absolute(), nodes, cluster.mode, data) if systemd else {}
    folders = [directory / node.name for node in nodes] if data is None else []
    permits = {folder / PERMIT: _PERMIT_TEXT for folder in folders if cluster.is_new}
    try:
        _refuse_what_is_there([*configs, *folders, *units])
        directory.mkdir(parents=True, exist_ok=True)
        for folder in folders:
            folder.mkdir(mode=0o700)
        for path, text in (configs | units | permits).items():
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise ConfigError(f"{error.filename or directory}: cannot be written: {error.strerror}") from error
    return list(configs)


def _units(directory: Path, nodes: Sequence[NodeSpec], mode: str, data: Path | None) -> dict[Path, str]:
    certs = CertDirectory(directory / CERTS)
    return {
        directory / unit_name(node.name): unit(
            directory / f"{node.name}.yaml",
            (data or directory) / node.name,
            [] if mode == "plain" else [certs.files(node.name).key],
            node.name,
        )
        for node in nodes
    }


def _nodes(nodes: int, hosts: Sequence[str], base_port: int, witness: bool) -> list[NodeSpec]:
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"the number of nodes must be from 1 to {NODES_MAX}, got {nodes}")
    if witness and nodes < 3:
        raise ConfigError(f"a witness stands by two other nodes at least: give --nodes 3 or more, got {nodes}")
    if len(hosts) not in (1, nodes):
        raise ConfigError(f"give one host for all nodes or one for each of the {nodes}, got {len(hosts)}")
    last_port = base_port + PORTS_PER_NODE * nodes + 3
    if base_port + PORTS_PER_NODE < 1 or last_port > 65535:
        raise ConfigError(
            f"from base port {base_port} on, {nodes} nodes need the ports {base_port + PORTS_PER_NODE} to {last_port}: "
            "choose it so that they are from 1 to 65535"
        )
    each = list(hosts) * (nodes if len(hosts) == 1 else 1)
    return [NodeSpec(number, host, base_port, witness and number == nodes) for number, host in enumerate(each, 1)]


def bare(host: str) -> str:
    """``host`` without the brackets that an IPv6 address may have, if peers could connect to it."""
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") and ":" in host else host
    if bare == "*" or is_wildcard(bare):
        raise ConfigError(f"the host {host!r} cannot be used: peers cannot connect to it; name the node's own address")
    try:
        check_host(bare)
    except ValueError as error:
        advice = "give a name or an address alone, and --host once for each node"
        raise ConfigError(f"the host {host!r} cannot be used: {error}; {advice}") from error
    return bare


def _refuse_what_is_there(paths: Sequence[Path]) -> None:
    there = [str(path) for path in paths if path.exists() or path.is_symlink()]
    if there:
        raise ConfigError(f"{', '.join(there)}: there already; name another directory, or remove what is not needed")


def _yaml(node: NodeSpec, cluster: ClusterSpec, data: Path | None) -> str:
    lines = "\n".join(
        f"  - id: {member.node_id}\n    name: {_text(member.name)}\n    peer: {json.dumps(member.peer)}"
        for member in cluster.members
    )
    files = {"ca": "ca.pem", "cert": f"{node.name}.pem", "key": f"{node.name}-key.pem"}
    security = ", ".join(f"{key}: {CERTS}/{file}" for key, file in files.items())
    return _TEMPLATE.format(
        node=node,
        peer=json.dumps(node.address(0)),
        client=json.dumps(node.address(1)),
        http=json.dumps(node.address(2)),
        etcd=json.dumps(node.address(3)),
        is_served="#" if node.witness else "",
        members=lines,
        access=_MODES[cluster.mode].format(security=f"security: {{{security}}}"),
        heartbeat=cluster.heartbeat,
        witness="witness: true" if node.witness else "#witness: false",
        cluster_name=json.dumps(cluster.name, ensure_ascii=False),
        cluster_id=json.dumps(cluster.cluster_id),
        permit=_PERMIT_KEY.format(path=f"{node.name}/{PERMIT}") if cluster.is_new and data is None else "",
        data_dir=node.name if data is None else json.dumps(str(data / node.name), ensure_ascii=False),
    )


def _text(name: str) -> str:
    """A name as YAML; in quotes unless it is a plain word."""
    return name if re.fullmatch("node[0-9]+", name) else json.dumps(name, ensure_ascii=False)


_TEMPLATE: Final = """\
# Node {node.number} of a txvbcast cluster. Start it with: twistd -n vbcast --config {node.name}.yaml
# Lines that begin with '#key: value' show the defaults.

# Name and id are the same on every node; nodes with another id are refused.
cluster:
  name: {cluster_name}
  id: {cluster_id}
{permit}
node:
  id: {node.number}
  name: {node.name}
  #vms: []    # the virtual machines on this host, by name
  {witness}    # a witness has a vote and keeps the log; it has no data for clients, and is never master

# Where this node listens; 0.0.0.0 or "[::]" means all addresses of the machine.
listen:
  peer: {peer}      # the other nodes, TCP and UDP
  client: {client}    # programs
  http: {http}      # status, transactions, key-value store
  {is_served}etcd: {etcd}      # programs that speak etcd's protocol

# With which nodes the cluster begins, this one too, and where the others reach it. The same on every node.
# The lowest id is the preferred master. Once the cluster is there, 'vbcast members' changes its members.
members:
{members}

# Relative to this file, or absolute.
data_dir: {data_dir}

{access}
# How fast a silent member is noticed. Presets: lan (50ms, 400ms), wan (500ms, 5s), test (50ms, 400ms).
{heartbeat}
# How long a member's vote is waited for: one that is normal, one that has announced an absence.
#response_timeout:
#  normal: 1s
#  inactive: 0s

# An announced absence is believed for its expected time x margin, and never longer than max.
#inactivity:
#  margin: 1.5
#  max: 1h

# Announced absences never leave fewer voters than planned_floor. last_man_standing lets unannounced ones shrink
# the voters too.
#quorum:
#  planned_floor: 1
#  last_man_standing: false

# Whether the lowest id becomes master again when it is back, and how long after.
#master:
#  handback: true
#  handback_delay: 1s

# What is kept for absent members.
#queue:
#  max_bytes: 1GiB
#  max_age: 24h

# After so much in the log the state goes to disk; the same on all nodes.
#state_every: 64MiB

# Time between two comparisons of all nodes' data; off disables them.
#corruption_check_interval: 1h

# So long leases stand still, at most, while a member is away by announcement.
#leases:
#  hold_max: 1m

# The applications that perform transactions.
#resource_managers:
#  - name: kv
#    plugin: kv

# Commands that this node runs when something happens, such as
# - {{event: node_inactive, command: [/usr/local/bin/pause-jobs]}}
#hooks: []

# How long a change of a kind takes, where nothing better is known.
#estimates:
#  migrate_out: 5s
#  snapshot: 2s

# How grave a line of the log must be: debug, info, warn or error. 'file: PATH' says where the log goes; without it, it
# is beside this file, or on the terminal in the foreground.
#log:
#  level: info

# Transactions that wait here, bytes of those, how long; bytes of one, bytes of a batch, batches under way; clients.
#limits:
#  pending: 10000
#  pending_bytes: 64MiB
#  wait: 12ms
#  payload: 2MiB
#  flight_bytes: 2MiB
#  flights: 8
#  clients: 512
"""
