"""The files that ``vbcast init`` writes."""

import datetime
import json
import os
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import attrs
import yaml

from txvbcast.config import Address, EtcdConfig, KvConfig, LimitsConfig
from txvbcast.config.addresses import check_host, check_peer_listener, is_wildcard
from txvbcast.config.comments import commented_settings
from txvbcast.config.file import parse, parse_section
from txvbcast.config.names import check_name
from txvbcast.config.permit import PERMIT
from txvbcast.config.schema import COPIED
from txvbcast.config.shared import MANAGERS, with_shared_etcd
from txvbcast.deploy.config_mode import make_private, may_have_secrets
from txvbcast.deploy.unit import unit, unit_name
from txvbcast.errors import ConfigError
from txvbcast.runtime.links import make_directories, pinned
from txvbcast.runtime.paths import exists
from txvbcast.store.directory import node_files
from txvbcast.store.private_files import open_private

DEFAULT_HOST: Final = "127.0.0.1"
DEFAULT_NAME: Final = "vbcast"
DEFAULT_PORT: Final = 8400

#: Distance between the first ports of two consecutive nodes.
PORTS_PER_NODE: Final = 10

#: Maximum number of nodes in a generated cluster.
NODES_MAX: Final = 1000

#: The quota of a new cluster's key-value store.
QUOTA_BYTES: Final = 2 << 30

#: Name of the certificate directory, next to the configuration files.
CERTS: Final = "certs"

#: The text of a bootstrap permit.
PERMIT_TEXT: Final = (
    "This file allows the node to start a new, empty cluster. The node deletes it once it has joined one.\n"
)
#: This is the default, which the key and its comment make known.
_PERMIT_KEY: Final = """\
  # Without data, this node starts a new cluster only if this file exists. It is deleted after the first start.
  bootstrap_permit: {path}
"""

_GENERATION_KEY: Final = """\
  # Distinguishes this cluster from the one whose data it was recovered from. The same on every node.
  generation: {generation}
"""

#: The security section of a configuration, for each ``mode`` that a node's status can report.
_MODES: Final[Mapping[str, str]] = {
    "tls": """\
# The trusted CA, this node's certificate and its private key. Paths are relative to this file.
# Clients need a certificate, a token or a password. Commands on this machine need no credentials.
{security}
""",
    "both": """\
# The trusted CA, this node's certificate and its private key. Paths are relative to this file.
{security}

# Also accept plaintext connections, with full access. Use this only while migrating the cluster to TLS.
insecure: true
""",
    "plain": """\
# No TLS and no authentication. Use this only on a network where every machine is trusted.
insecure: true
""",
}


@attrs.frozen
class EtcdPortSpec:
    """The addresses and settings of an etcd port that replaces an etcd member's."""

    listen: tuple[Address, ...]
    advertise: Address | None
    metrics: Address | None
    settings: EtcdConfig


@attrs.frozen
class NodeSpec:
    """The settings that differ between the nodes of a generated cluster.

    :ivar number: the node id, starting at 1.
    :ivar witness: whether the node is a witness, which votes but serves no data.
    :ivar same_ports: whether the node uses the ports of node 1, whatever its id.
    :ivar is_signer: whether the node gets the CA key, and issues the certificates of joining nodes.
    :ivar listen: the host on which the node listens, if that is not ``host``.
    :ivar etcd: the etcd port, if that is not the node's fourth port with default settings.
    :ivar former_name: the node's name in the member list, if it has one from a restored backup.
    """

    number: int
    host: str
    base_port: int
    witness: bool = False
    same_ports: bool = False
    is_signer: bool = False
    listen: str = ""
    etcd: EtcdPortSpec | None = None
    former_name: str = ""

    def __attrs_post_init__(self) -> None:
        try:
            check_peer_listener(self.listen or self.host)
        except ValueError as error:
            raise ConfigError(str(error)) from error

    @property
    def name(self) -> str:
        """The name of the node's configuration file, data directory and certificate, and its default member name."""
        return f"node{self.number}"

    def address(self, offset: int) -> str:
        """Return HOST:PORT for one of the node's ports. The offsets are 0 for peer, 1 client, 2 http and 3 etcd."""
        slot = 1 if self.same_ports else self.number
        return str(Address(self.host, self.base_port + PORTS_PER_NODE * slot + offset))

    def listen_address(self, offset: int) -> str:
        """Return the HOST:PORT on which the node listens for connections to :meth:`address`."""
        return attrs.evolve(self, host=self.listen or self.host).address(offset)

    @property
    def member(self) -> MemberSpec:
        """The node's entry in ``members``."""
        return MemberSpec(self.number, self.former_name or self.name, self.address(0))


class MemberSpec(NamedTuple):
    """An entry in a configuration's ``members`` list."""

    node_id: int
    name: str
    peer: str


@attrs.frozen
class ClusterSpec:
    """The settings that all nodes of a generated cluster share.

    :ivar mode: the security mode: ``tls``, ``plain`` (no TLS) or ``both``.
    :ivar is_new: whether the cluster has yet to be bootstrapped.
    :ivar kv: the limits of the key-value store.
    :ivar generation: the cluster's generation, which is 0 unless it was restored.
    :ivar settings: further settings, by top-level YAML key.
    :ivar limits: the size limits, unless ``settings`` has them.
    """

    name: str
    cluster_id: str
    members: Sequence[MemberSpec]
    mode: str
    is_new: bool = False
    kv: KvConfig = KvConfig(quota_bytes=QUOTA_BYTES)
    generation: int = 0
    settings: Mapping[str, object] = attrs.field(factory=dict)
    limits: LimitsConfig = attrs.field(factory=LimitsConfig)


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
    same_ports: bool = False,
) -> list[Path]:
    """Write a configuration file and a data directory for each node of a new cluster. Create ``directory`` if needed.

    Node k listens on ports ``base_port + 10 k`` (peers, TCP and UDP), ``+ 1`` (clients), ``+ 2`` (HTTP) and ``+ 3``
    (etcd API). The ``certs`` subdirectory gets the cluster's CA, and certificates for the nodes and the user ``admin``.

    :param hosts: host names or IP addresses, either one for all nodes or one per node.
    :param insecure: disable TLS and authentication, and create no certificates.
    :param systemd: also write a systemd unit for each node.
    :param witness: make the last node a witness.
    :param data: the directory in which each node creates its data directory on startup. The operator must then
        create a bootstrap permit. If None, the data directories are created now, in ``directory``, each with a permit.
    :param same_ports: give every node the ports of node 1.
    :return: the paths of the configuration files, in node order.
    :raises ConfigError: if an argument is invalid, or a file already exists or cannot be written. Existing files are
        never changed.
    """
    try:
        check_name(name)
    except ValueError as error:
        raise ConfigError(f"invalid cluster name: {error}") from error
    if directory.parts[:1] == ("~",):
        raise ConfigError(f"{directory}: ~ is not expanded here; specify the full path")
    specs = _nodes(nodes, [bare(host) for host in hosts], base_port, witness, same_ports)
    members = [node.member for node in specs]
    cluster = ClusterSpec(name, secrets.token_hex(16), members, "plain" if insecure else "tls", is_new=True)
    if insecure:
        return write_nodes(directory, specs, cluster, systemd, data)
    _reject_existing([directory / CERTS])
    paths = write_nodes(directory, specs, cluster, systemd, data)
    certify(directory, specs, cluster)
    return paths


def certify(directory: Path, nodes: Iterable[NodeSpec], cluster: ClusterSpec) -> None:
    """Issue certificates for the nodes that have none, and create the cluster's CA if there is none yet.

    :raises ConfigError: if a file cannot be written or belongs to another cluster.
    """
    from txvbcast.security.cert_dir import CertDirectory  # imported late: slow to load

    hosts = {node.number: node.host for node in nodes}
    now = datetime.datetime.now(datetime.UTC)
    CertDirectory(directory / CERTS).provide(cluster.name, cluster.cluster_id, hosts, now)


def write_nodes(
    directory: Path, nodes: Sequence[NodeSpec], cluster: ClusterSpec, systemd: bool = False, data: Path | None = None
) -> list[Path]:
    """Write the configuration files and data directories of the given nodes.

    :param data: the directory in which each node creates its data directory on startup, or None to create the data
        directories now, in ``directory``.
    :return: the paths of the configuration files.
    :raises ConfigError: if ``data`` is a relative path, or a file already exists or cannot be written.
    """
    if data is not None and not data.is_absolute():
        raise ConfigError(f"--data must be an absolute path, such as /var/lib/txvbcast, got {data}")
    configs = {directory / f"{node.name}.yaml": config_text(node, cluster, data) for node in nodes}
    copied = {path: parse(text, str(path)) for path, text in configs.items() if MANAGERS in cluster.settings}
    private = {path: config for path, config in copied.items() if may_have_secrets(config)}
    units = _units(directory.absolute(), nodes, cluster.mode, data, bool(private)) if systemd else {}
    folders = [directory / node.name for node in nodes] if data is None else []
    permits = {folder / PERMIT: PERMIT_TEXT for folder in folders if cluster.is_new}
    try:
        _reject_existing(
            [*configs, *(each for each in folders if not os.path.ismount(each) or node_files(each)), *units]
        )
        make_directories(directory)
        for folder in folders:
            make_directories(folder, 0o700)
        for path, text in (configs | units | permits).items():
            opener = open_private if path in private else None
            with pinned(path.parent) as parent, open(parent / path.name, "xb", opener=opener) as file:
                file.write(text.encode())
                if path in private:
                    make_private(file, private[path])
    except OSError as error:
        raise ConfigError(f"{error.filename or directory}: cannot be written: {error.strerror}") from error
    return list(configs)


def _units(directory: Path, nodes: Sequence[NodeSpec], mode: str, data: Path | None, private: bool) -> dict[Path, str]:
    from txvbcast.security.cert_dir import CertDirectory  # imported late: slow to load

    certs = CertDirectory(directory / CERTS)
    return {
        directory / unit_name(node.name): unit(
            directory / f"{node.name}.yaml",
            (data or directory) / node.name,
            [] if mode == "plain" else [certs.files(node.name).key],
            node.name,
            private,
        )
        for node in nodes
    }


def _nodes(nodes: int, hosts: Sequence[str], base_port: int, witness: bool, same_ports: bool) -> list[NodeSpec]:
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigError(f"the number of nodes must be from 1 to {NODES_MAX}, got {nodes}")
    if witness and nodes < 3:
        raise ConfigError(f"a witness needs at least two other nodes: --nodes must be 3 or more, got {nodes}")
    if len(hosts) not in (1, nodes):
        raise ConfigError(
            f"got {len(hosts)} hosts for {nodes} nodes: specify --host once for all nodes, or once per node"
        )
    if same_ports and len(set(hosts)) < nodes:
        raise ConfigError(f"--same-ports needs a different --host for each of the {nodes} nodes")
    last_port = base_port + PORTS_PER_NODE * (1 if same_ports else nodes) + 3
    if base_port + PORTS_PER_NODE < 1 or last_port > 65535:
        raise ConfigError(
            f"with base port {base_port}, {nodes} nodes need the ports {base_port + PORTS_PER_NODE} to {last_port}: "
            "choose a base port that keeps them between 1 and 65535"
        )
    each = list(hosts) * (nodes if len(hosts) == 1 else 1)
    return [
        NodeSpec(number, host, base_port, witness and number == nodes, same_ports)
        for number, host in enumerate(each, 1)
    ]


def bare(host: str) -> str:
    """Validate a host that peers will connect to, and return it without the brackets of an IPv6 address.

    :raises ConfigError: if ``host`` is malformed or a wildcard address.
    """
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") and ":" in host else host
    if bare == "*" or is_wildcard(bare):
        raise ConfigError(
            f"the host {host!r} cannot be used: peers cannot connect to it; specify the node's own address"
        )
    try:
        check_host(bare)
    except ValueError as error:
        advice = "give each --host a single name or address, without a port"
        raise ConfigError(f"the host {host!r} cannot be used: {error}; {advice}") from error
    return bare


def _reject_existing(paths: Sequence[Path]) -> None:
    existing = [str(path) for path in paths if exists(path) or path.is_symlink()]
    if existing:
        raise ConfigError(f"{', '.join(existing)}: already exists; choose another directory, or remove the old files")


def config_text(node: NodeSpec, cluster: ClusterSpec, data: Path | None) -> str:
    """Return the text of a node's configuration file.

    :param data: the parent of the data directory, or None for the directory of the configuration file.
    """

    def path(relative: str) -> str:
        return relative if data is None else json.dumps(str(data / relative), ensure_ascii=False)

    lines = "\n".join(
        f"  - id: {member.node_id}\n    name: {_text(member.name)}\n    peer: {json.dumps(member.peer)}"
        for member in cluster.members
    )
    files = {"ca": "ca.pem", "cert": f"{node.name}.pem", "key": f"{node.name}-key.pem"}
    if node.is_signer:
        files["ca_key"] = "ca-key.pem"
    security = ", ".join(f"{key}: {CERTS}/{file}" for key, file in files.items())
    advertise = _advertise(node)
    sections: dict[str, object] = {"kv": cluster.kv, "limits": cluster.limits}
    etcd, metrics = json.dumps(node.listen_address(3)), ""
    copied: dict[str, Any] = dict(cluster.settings)
    if node.etcd is not None:
        if node.etcd.settings != EtcdConfig():  # the file's own section would replace a copied one
            shared = parse_section(EtcdConfig, copied.pop("etcd", {}), "the cluster's etcd settings")
            sections["etcd"] = with_shared_etcd(node.etcd.settings, shared)
        etcd = json.dumps([str(address) for address in node.etcd.listen])
        if node.etcd.metrics is not None:
            metrics = f"  etcd_metrics: {json.dumps(str(node.etcd.metrics))}      # etcd's metrics and health\n"
    text = _TEMPLATE.format(
        node=node,
        member_name=_text(node.member.name),
        peer=json.dumps(node.listen_address(0)),
        client=json.dumps(node.listen_address(1)),
        http=json.dumps(node.listen_address(2)),
        etcd=etcd,
        metrics=metrics,
        is_served="#" if node.witness else "",
        advertise=advertise,
        members=lines,
        access=_MODES[cluster.mode].format(security=f"security: {{{security}}}"),
        optional=commented_settings((*_IN_TEMPLATE, "advertise") if advertise else _IN_TEMPLATE, sections),
        witness="witness: true" if node.witness else "#witness: false",
        cluster_name=json.dumps(cluster.name, ensure_ascii=False),
        cluster_id=json.dumps(cluster.cluster_id),
        generation=_GENERATION_KEY.format(generation=cluster.generation) if cluster.generation else "",
        permit=_PERMIT_KEY.format(path=path(f"{node.name}/{PERMIT}")),
        data_dir=path(node.name),
    )
    for key, value in copied.items():
        text += f"\n{COPIED}\n{yaml.safe_dump({key: value}, allow_unicode=True, sort_keys=False)}"
    return text


def _advertise(node: NodeSpec) -> str:
    """Return the ``advertise`` section, or an empty string if the member list implies the node's addresses."""
    addresses = {}
    if node.listen not in ("", node.host) and not is_wildcard(node.listen):
        ports = ("client", "http") if node.witness or node.etcd else ("client", "http", "etcd")
        addresses = {port: node.address(offset) for offset, port in enumerate(ports, 1)}
    if node.etcd is not None and node.etcd.advertise is not None:
        addresses["etcd"] = str(node.etcd.advertise)
    lines = "".join(f"  {port}: {json.dumps(address)}\n" for port, address in addresses.items())
    return lines and f"\n# The addresses at which clients reach those ports.\nadvertise:\n{lines}"


def _text(name: str) -> str:
    """Format a node name for YAML, quoting it unless it has the form ``nodeN``."""
    return name if re.fullmatch("node[0-9]+", name) else json.dumps(name, ensure_ascii=False)


#: The top-level keys that the template writes. The text of all others follows from their declarations.
_IN_TEMPLATE: Final = ("cluster", "node", "listen", "members", "data_dir", "security", "insecure")

_TEMPLATE: Final = """\
# Node {node.number} of a txvbcast cluster. Start it with: twistd vbcast --config {node.name}.yaml
# Lines that begin with '#key: value' show the defaults.

# The name and id are the same on every node. Nodes with a different id are rejected.
cluster:
  name: {cluster_name}
  id: {cluster_id}
{generation}{permit}
node:
  id: {node.number}
  name: {member_name}
  #vms: []    # names of the virtual machines on this host
  {witness}    # a witness votes and stores the log, but serves no data and is never master

# Listen addresses. Use 0.0.0.0 or "[::]" to listen on all interfaces.
listen:
  peer: {peer}      # other nodes, TCP and UDP
  client: {client}    # clients of the native protocol
  http: {http}      # status, transactions, key-value store
  {is_served}etcd: {etcd}      # etcd clients
{metrics}{advertise}
# The members when this file was written, including this node, and their peer addresses.
# The lowest id is the preferred master. After bootstrap, change the membership with 'vbcast members'.
members:
{members}

# The data directory: an absolute path, or relative to this file.
data_dir: {data_dir}

{access}
{optional}"""
