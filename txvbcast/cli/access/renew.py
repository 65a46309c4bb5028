"""Renew the certificate of this host's node, for ``vbcast cert renew`` without a directory."""

import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cryptography import x509

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.admin_client.status_fields import read_status
from txvbcast.cli.access.invite import WAIT_S
from txvbcast.cli.connection.signer import certificates_in, find_signer, http_addresses
from txvbcast.config import Address, Config, SecurityConfig
from txvbcast.errors import ConfigError
from txvbcast.security import renewal
from txvbcast.security.ca import format_time, hosts_of, new_key
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.credentials import load_authority, read_authorities
from txvbcast.security.expiry import client_hosts, new_key_advice, now
from txvbcast.security.files import (
    PrivateKey,
    certificate_file,
    read_certificates,
    read_key,
    replace_key,
    write_certificates,
)
from txvbcast.security.identity import NodeIdentity
from txvbcast.security.signing_requests import signing_request


def renew_node(config: Config, hosts: Sequence[str], with_new_key: bool, signer: str | None) -> list[Path]:
    """Replace a node's certificate: with the node's own CA key if it has one, and otherwise through the signer.

    :param hosts: the host names and addresses for the certificate, besides those in the configuration. If empty, those
        of the current certificate are kept.
    :param signer: the signer's HTTP address, or None to look for it among the members.
    :return: the files that were written.
    :raises ConfigError: if a file is unusable.
    :raises CommandError: if no signer responds, or it rejects the request.
    """
    files = config.security
    if files is None:
        raise ConfigError(f"{config.file}: this node has no certificate; see docs/operations/security.md")
    names = list(dict.fromkeys([*client_hosts(config), *(hosts or hosts_of(_current(files)))]))
    key = new_key() if with_new_key else read_key(files.key)
    written = [files.cert]
    if files.ca_key is not None:
        node = NodeIdentity(config.cluster_id, config.node_id)
        issuer = load_authority(files.ca, files.ca_key)
        previous = None
        with suppress(ConfigError):  # with --host, this also replaces a lost certificate
            previous = _current(files)
        leaf = issuer.certify_node(node, key.public_key(), now(), names, files.cert_lifetime, previous)
        chain = issuer.chain_of(leaf)
    else:
        chain, authorities = _from_signer(config, files, key, names, signer)
        if authorities != read_authorities(files.ca):
            write_certificates(files.ca, authorities)
            written.append(files.ca)
    if with_new_key:
        replace_key(files.cert, files.key, chain[0], key, chain[1:])
        written.append(files.key)
    else:
        write_certificates(files.cert, chain)
    return written


def renew_if_due(config: Config) -> list[Path]:
    """Renew a node's certificate under the same conditions as the node itself would. Return the replaced files.

    :raises ConfigError: if a file is unusable, or the certificate is due and cannot be renewed.
    """
    files, credentials = config.security, renewal.load_renewable(config)
    if files is None or credentials is None or not renewal.is_due(config, credentials):
        return []
    if not renewal.renew(config, credentials, _known_addresses(config) or _guessed_addresses(config)):
        return []
    return [files.cert] if read_authorities(files.ca) == credentials.authorities else [files.cert, files.ca]


def local_api(config: Config) -> Api:
    """Return a client for the local socket of the node that has this configuration."""
    http, host = config.listen.http, "127.0.0.1"
    with suppress(ValueError):
        host = http.host if ipaddress.ip_address(http.host).is_loopback else host
    return Api(f"http://{Address(host, http.port)}", checks_owner=True)


def _current(files: SecurityConfig) -> x509.Certificate:
    return read_certificates(certificate_file(files.cert, files.key))[0]


def _from_signer(
    config: Config, files: SecurityConfig, key: PrivateKey, hosts: Sequence[str], signer: str | None
) -> tuple[tuple[x509.Certificate, ...], Sequence[x509.Certificate]]:
    """Get a new certificate chain and the cluster's current CAs, authenticated by the current certificate."""
    end = _current(files).not_valid_after_utc
    if end < now():
        raise ConfigError(
            f"{files.cert} expired on {format_time(end)}, so the signer cannot identify this node; see 'Expired "
            "certificates' in docs/operations/certificates.md"
        )
    credentials = ClientCredentials(files.ca, files.cert, files.key)
    signer = signer or find_signer(_known_addresses(config) + _guessed_addresses(config), read_authorities(files.ca))
    api = Api(f"https://{signer}", credentials)
    body = {"csr": signing_request(key), "hosts": hosts}
    try:
        response = api.send("POST", "/v1/certificates", body=body, wait_s=WAIT_S, changes=False)
    except CommandError as failed:
        if failed.kind != "unauthenticated":
            raise
        raise failed.with_detail(
            f"node {config.node_id} is not a member of the signer's cluster, or its key is revoked; "
            f"if it was removed, run 'vbcast reset' and 'vbcast join'; otherwise {new_key_advice(config.node_id)}"
        ) from failed
    return certificates_in(response, "certificate"), certificates_in(response, "ca")


def _known_addresses(config: Config) -> list[str]:
    """Return the other members' HTTP addresses as the running node knows them, those of linked members first."""
    try:
        members = sorted(read_status(local_api(config))["members"], key=lambda each: not each["linked"])
    except CommandError:
        return []
    return list(http_addresses(each for each in members if each["node_id"] != config.node_id))


def _guessed_addresses(config: Config) -> list[str]:
    """Return the other members' HTTP addresses as the node's configuration suggests them."""
    hosts = [member.peer.host for member in config.members if member.id != config.node_id]
    return [str(Address(host, config.listen.http.port)) for host in hosts]
