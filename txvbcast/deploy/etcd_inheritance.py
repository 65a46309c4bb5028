"""Derive a joining node's etcd port from the signer's, if that has etcd's access policy."""

from __future__ import annotations

import socket
from collections.abc import Iterable

import attrs
from cryptography import x509

from txvbcast.config import Address, EtcdConfig
from txvbcast.config.addresses import is_loopback, is_wildcard, parse_address
from txvbcast.config.etcd import reach_of
from txvbcast.config.file import parse_section
from txvbcast.deploy.etcd_certificates import COPIES
from txvbcast.deploy.init_files import EtcdPortSpec, NodeSpec
from txvbcast.deploy.takeover import Takeover, open_warnings
from txvbcast.errors import ConfigError
from txvbcast.security.files import decode_certificates
from txvbcast.wire.etcd_offer import EtcdOffer


def client_authorities(offer: EtcdOffer) -> tuple[x509.Certificate, ...]:
    """Return the CAs of the signer's etcd clients."""
    return decode_certificates(offer.client_ca.encode()) if offer.client_ca else ()


def _settings(offer: EtcdOffer) -> EtcdConfig:
    settings = parse_section(EtcdConfig, offer.settings, "the signer's etcd settings")
    client_ca = COPIES["client_ca"] if offer.client_ca else None
    return attrs.evolve(settings, authentication=offer.authentication, client_ca=client_ca)


def inherited_port(offer: EtcdOffer, node: NodeSpec, has_port: bool, local: str) -> tuple[EtcdPortSpec, list[str]]:
    """Return the etcd port of a host that has no etcd of its own, and warnings.

    Loopback and wildcard addresses stay as they are. Of the signer's other hosts, only one has a counterpart, because
    another network may have had another transport.

    :param has_port: whether the user has chosen the node's ports.
    :param local: an address of this host, for the case that the wildcard of ``--listen`` is too wide.
    :raises ConfigError: if the counterpart of an address that needs no credentials is uncertain.
    """
    settings, advertised = _settings(offer), parse_address(offer.advertised)
    addresses = settings.tls_addresses + settings.plaintext_addresses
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
            f"the signer serves clients without credentials at {main.host}, which may be in another network than its "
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
        f"the signer's address {each} has no counterpart on this host; if it needs one, add it to listen.etcd"
        for each in addresses
        if counterpart(each) is None
    ]
    return port, warnings + open_warnings(port)


def _resolved(host: str) -> set[str]:
    try:
        return {host, *(str(each[4][0]) for each in socket.getaddrinfo(host, None))}
    except OSError:
        return {host}


def check_not_more_open(takeover: Takeover, offer: EtcdOffer) -> None:
    """Raise ConfigError if a host's own etcd settings accept clients that the cluster's policy refuses."""
    own, cluster = takeover.port.settings, _settings(offer)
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
            raise ConfigError(
                f"{takeover.file}: accepts {what} that the cluster refuses; omit --from-etcd to inherit the cluster's "
                "policy, or add --keep-access if these are all of this etcd's settings"
            )


def with_inherited_limits(takeover: Takeover, offer: EtcdOffer) -> Takeover:
    """Return a takeover whose transaction limit and minimum TLS version are at least the cluster's."""
    own, cluster = takeover.port.settings, _settings(offer)
    return takeover.with_settings(
        max_txn_ops=max(own.max_txn_ops, cluster.max_txn_ops),
        tls_min_version=max(own.tls_min_version, cluster.tls_min_version),
    )


def differences(settings: EtcdConfig, offer: EtcdOffer) -> list[str]:
    """Return a warning if a node with these settings serves other etcd clients than the signer."""
    found = ", ".join(
        f"{key} is {value} instead of {offer.compared[key]}"
        for key, value in settings.compared().items()
        if offer.compared.get(key, value) != value
    )
    remedy = "correct the section 'etcd' of this node's configuration"
    return [f"this node's etcd port serves other clients than the signer's: {found}; {remedy}"] if found else []
