"""Derive a new node's etcd port from one with etcd's access policy: the signer's, or the one saved in a backup."""

import socket
from collections.abc import Iterable
from typing import Final

import attrs
from cryptography import x509

from txvbcast.config import Address, EtcdConfig
from txvbcast.config.addresses import is_loopback, is_wildcard, parse_address
from txvbcast.config.etcd import reach_of
from txvbcast.config.file import parse_section
from txvbcast.deploy.etcd_certificates import COPIES, EtcdCertificates
from txvbcast.deploy.init_files import EtcdPortSpec, NodeSpec
from txvbcast.deploy.takeover import Takeover, open_warnings
from txvbcast.errors import ConfigError
from txvbcast.security.files import decode_certificates
from txvbcast.wire.etcd_offer import EtcdOffer

#: The node that an offer describes, for messages.
SIGNER: Final = "the signer"
BACKED_UP: Final = "the backed-up node"


def client_authorities(offer: EtcdOffer) -> tuple[x509.Certificate, ...]:
    """Return the CAs of the signer's etcd clients, or raise ConfigError."""
    try:
        return decode_certificates(offer.client_ca.encode()) if offer.client_ca else ()
    except ValueError as error:
        raise ConfigError(f"the inherited etcd.client_ca {error}") from error


def _settings(offer: EtcdOffer) -> EtcdConfig:
    settings = parse_section(EtcdConfig, offer.settings, "the inherited etcd settings")
    client_ca = COPIES["client_ca"] if offer.client_ca else None
    return attrs.evolve(settings, client_ca=client_ca)


def inherited_port(
    offer: EtcdOffer, node: NodeSpec, has_port: bool, local: str, origin: str = SIGNER
) -> tuple[EtcdPortSpec, list[str]]:
    """Return the etcd port of a host that has no etcd of its own, and warnings.

    Loopback and wildcard addresses stay as they are. Of the signer's other hosts, only one has a counterpart, because
    another network may have had another transport. A restore at the backed-up node's address keeps them all.

    :param has_port: whether the user has chosen the node's ports.
    :param local: an address of this host, for the case that the wildcard of ``--listen`` is too wide.
    :raises ConfigError: if the counterpart of an address that needs no credentials is uncertain.
    """
    settings, advertised = _settings(offer), parse_address(offer.advertised)
    addresses = settings.tls_addresses + settings.plaintext_addresses
    if origin == BACKED_UP and _replaces(node, offer):
        listen = tuple(sorted(dict.fromkeys(addresses), key=lambda at: at != advertised))
        metrics = parse_address(offer.metrics) if offer.metrics else None
        port = EtcdPortSpec(listen, None if is_wildcard(advertised.host) else advertised, metrics, settings)
        return port, open_warnings(port)
    main = max(
        addresses,
        key=lambda at: (
            not is_loopback(at.host),
            at.host == offer.peer_host,
            at == advertised,
            at.port == advertised.port,
        ),
    )
    own = node.listen or node.host
    is_open = any(settings.policy_at(each).is_open for each in addresses if each.host == main.host)
    if is_open and not (is_loopback(main.host) or is_wildcard(main.host) or main.host in _resolved(offer.peer_host)):
        raise ConfigError(
            f"{origin} serves clients without credentials at {main.host}, which may be in another network than its "
            f"own address {offer.peer_host}; give --from-etcd a file with this host's listen-client-urls"
        )
    if is_wildcard(own) and (is_open or any(each.port == main.port for each in addresses if each != main)):
        own = local

    def counterpart(address: Address) -> Address | None:
        port = parse_address(node.address(3)).port if has_port and address.port == main.port else address.port
        if is_wildcard(address.host):
            return Address(node.listen or address.host, port)
        if is_loopback(address.host):
            return Address(own if address.host == offer.peer_host and is_loopback(own) else address.host, port)
        return Address(own, port) if address.host == main.host else None

    def counterparts(some: Iterable[Address]) -> tuple[Address, ...]:
        return tuple(dict.fromkeys(filter(None, map(counterpart, some))))

    settings = attrs.evolve(
        settings,
        tls_addresses=counterparts(settings.tls_addresses),
        plaintext_addresses=counterparts(settings.plaintext_addresses),
    )
    listen = counterparts((main, *addresses))
    advertise = None if is_loopback(listen[0].host) else Address(node.host, listen[0].port)
    metrics = counterpart(parse_address(offer.metrics)) if offer.metrics and not has_port else None
    port = EtcdPortSpec(listen, advertise, metrics, settings)
    warnings = [
        f"{origin}'s address {each} has no counterpart on this host; if it needs one, add it to listen.etcd"
        for each in addresses
        if counterpart(each) is None
    ]
    return port, warnings + open_warnings(port)


def _peer_host(node: NodeSpec) -> str:
    return node.listen if node.listen and not is_wildcard(node.listen) else node.host


def _replaces(node: NodeSpec, offer: EtcdOffer) -> bool:
    return _peer_host(node) == offer.peer_host


def at_own_addresses(offer: EtcdOffer, node: NodeSpec, own: EtcdPortSpec) -> EtcdPortSpec | None:
    """Return the offer's policy at the addresses of this host's etcd, or None if they differ in transport or reach."""
    settings = _settings(offer)

    def networks(addresses: Iterable[Address | None], peer_host: str) -> list[str]:
        def network(host: str) -> str:
            if is_loopback(host):
                return "loopback"
            if is_wildcard(host) or _replaces(node, offer):
                return host
            return "peers" if _resolved(host) & _resolved(peer_host) else "other"

        return sorted(network(each.host) for each in addresses if each)

    def match(ours: Iterable[Address | None], theirs: Iterable[Address | None]) -> bool:
        return networks(ours, _peer_host(node)) == networks(theirs, offer.peer_host)

    tls, plain = own.settings.tls_addresses, own.settings.plaintext_addresses
    if not (match(tls, settings.tls_addresses) and match(plain, settings.plaintext_addresses)):
        return None
    metrics = parse_address(offer.metrics) if offer.metrics else None
    if match([own.metrics], [metrics]):
        metrics = own.metrics
    elif metrics and not (is_loopback(metrics.host) or is_wildcard(metrics.host) or _replaces(node, offer)):
        metrics = None
    settings = attrs.evolve(settings, tls_addresses=tls, plaintext_addresses=plain)
    return attrs.evolve(own, metrics=metrics, settings=settings)


def _resolved(host: str) -> set[str]:
    try:
        return {host, *(str(each[4][0]) for each in socket.getaddrinfo(host, None))}
    except OSError:
        return {host}


def check_not_more_open(takeover: Takeover, offer: EtcdOffer) -> None:
    """Raise ConfigError if a host's own etcd settings accept clients that the cluster's policy refuses."""
    if clients := _refused_clients(takeover, offer):
        raise ConfigError(
            f"{takeover.file}: accepts {clients} that the cluster refuses; omit --from-etcd to inherit the cluster's "
            "policy, or add --keep-access if these are all of this etcd's settings"
        )


def without_refused_clients(takeover: Takeover, offer: EtcdOffer) -> Takeover:
    """Drop the client CA and the admission of a takeover without etcd's policy, if a saved policy is stricter."""
    clients, certificates = _refused_clients(takeover, offer), takeover.certificates
    if not clients:
        return takeover
    dropped = "--admit-plaintext" if takeover.port.settings.admit_plaintext else f"the client CA of {takeover.file}"
    takeover = attrs.evolve(takeover, certificates=certificates and without_client_ca(certificates))
    takeover = takeover.with_settings(client_ca=None, admit_certificates=False, admit_plaintext=False)
    return takeover.with_warnings(f"{dropped} is ignored, because it would accept {clients} that {BACKED_UP} refused")


def without_client_ca(certificates: EtcdCertificates) -> EtcdCertificates:
    """Return only the server certificate and its key."""
    sources = {name: path for name, path in certificates.sources.items() if name != "client_ca"}
    return attrs.evolve(certificates, sources=sources, authorities=())


def _refused_clients(takeover: Takeover, offer: EtcdOffer) -> str:
    """Name a kind of client that the takeover accepts and the offer's policy refuses, or return an empty string."""
    own, cluster = takeover.port.settings, _settings(offer)
    if not own.has_policy:  # its admissions and its client CA count at every address
        own = attrs.evolve(
            own,
            plaintext_addresses=takeover.port.listen if own.admit_plaintext else (),
            tls_addresses=takeover.port.listen if own.client_ca else (),
            client_certificates="users" if cluster.authentication else "required",
        )
    authorities = set(takeover.certificates.authorities if takeover.certificates else ())
    has_other_certificates = own.client_certificates not in (cluster.client_certificates, "required") or (
        cluster.client_certificates != "ignored" and not authorities <= set(client_authorities(offer))
    )
    for what, is_more_open in (
        ("plaintext clients", reach_of(own.plaintext_addresses) > reach_of(cluster.plaintext_addresses)),
        ("TLS clients", reach_of(own.tls_addresses) > reach_of(cluster.tls_addresses)),
        ("TLS clients", own.tls_addresses and has_other_certificates),
    ):
        if is_more_open:
            return what
    return ""


def with_inherited_limits(takeover: Takeover, offer: EtcdOffer) -> Takeover:
    """Return a takeover whose transaction limit and minimum TLS version are at least the cluster's."""
    own, cluster = takeover.port.settings, _settings(offer)
    return takeover.with_settings(
        max_txn_ops=max(own.max_txn_ops, cluster.max_txn_ops),
        tls_min_version=max(own.tls_min_version, cluster.tls_min_version),
    )


def differences(settings: EtcdConfig, offer: EtcdOffer, origin: str = SIGNER) -> list[str]:
    """Return a warning if a node with these settings serves other etcd clients than the offer's."""
    found = ", ".join(
        f"{key} is {value} instead of {offer.compared[key]}"
        for key, value in settings.compared().items()
        if offer.compared.get(key, value) != value
    )
    remedy = "correct the section 'etcd' of this node's configuration"
    return [f"this node's etcd port serves other clients than {origin}'s: {found}; {remedy}"] if found else []
