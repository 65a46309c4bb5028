"""Decide which etcd clients a restored node serves, and report how they differ from the backed-up node's."""

from collections.abc import Iterator
from typing import Final

import attrs
import click

from txvbcast.cli.backups.backup_origin import LACKS_POLICY, BackupOrigin
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.join_etcd import JoiningPort, certificate_advice
from txvbcast.config import Config
from txvbcast.config.addresses import is_wildcard
from txvbcast.deploy import etcd_inheritance as inheritance
from txvbcast.deploy.etcd_inheritance import BACKED_UP
from txvbcast.deploy.init_files import NodeSpec
from txvbcast.deploy.init_join import own_address
from txvbcast.deploy.takeover import Takeover, open_warnings
from txvbcast.wire.etcd_offer import EtcdOffer

KEEP_ACCESS: Final = "restore with --keep-access"


def restored_port(
    origin: BackupOrigin, host: Host, node: NodeSpec, takeover: Takeover | None, keep_access: bool
) -> JoiningPort:
    """Choose the etcd port of a restored cluster's first node.

    :raises ConfigError: if an option would bypass authentication, or an open address would move to another network.
    """
    offer = origin.offer
    if keep_access and offer.settings:
        local = own_address(f"https://{node.address(2)}") if node.listen and is_wildcard(node.listen) else node.host
        if takeover is None:
            return JoiningPort.inherited(offer, host, node, False, local, BACKED_UP)
        return _overridden(takeover, offer, host, node, local)
    if takeover is None:
        if keep_access:
            raise click.UsageError("this file holds no etcd access policy, so --keep-access needs --from-etcd")
        return JoiningPort()
    takeover = origin.applied_to(takeover)
    if offer.settings:
        takeover = inheritance.without_refused_clients(takeover, offer)
    return JoiningPort(takeover.port, takeover)


def _overridden(takeover: Takeover, offer: EtcdOffer, host: Host, node: NodeSpec, local: str) -> JoiningPort:
    """Combine the saved policy with the server certificate, the limits and any matching addresses of etcd's file."""
    port = inheritance.at_own_addresses(offer, node, takeover.port)
    if port is None:
        port, warnings = inheritance.inherited_port(offer, node, False, local, BACKED_UP)
        warnings.append(f"the addresses in {takeover.file} do not match the saved policy, and are ignored")
    else:
        warnings = open_warnings(port)
    own, certificates = takeover.port.settings, takeover.certificates
    port = attrs.evolve(port, settings=attrs.evolve(port.settings, cert=own.cert, key=own.key))
    authorities = inheritance.client_authorities(offer)
    if certificates is not None and certificates.authorities and set(certificates.authorities) != set(authorities):
        warnings.append(
            f"the saved client CAs override {certificates.sources['client_ca']}; update that file before you run "
            "'vbcast cert import-etcd', which copies it"
        )
        certificates = inheritance.without_client_ca(certificates)
    warnings += certificate_advice(offer, host, node, port)
    takeover = attrs.evolve(takeover, port=port, certificates=certificates)
    return JoiningPort(port, takeover.with_warnings(*warnings), authorities)


def is_policy_in_doubt(origin: BackupOrigin, keep_access: bool) -> bool:
    """Return whether a restore takes its access policy from etcd's file, which may admit clients that were shut out."""
    return keep_access and origin.is_from_node and not origin.offer.settings


def restore_warnings(origin: BackupOrigin, config: Config, keep_access: bool, remedy: str) -> Iterator[str]:
    """Yield the differences between the clients of a restored node and those of the backup's cluster.

    :param remedy: how to repeat the restore with etcd's access policy.
    """
    saved = origin.offer.settings
    if origin.is_from_node and not saved and (origin.kept_access or keep_access):
        when = " before you start the node" if is_policy_in_doubt(origin, keep_access) else ""
        yield f"{LACKS_POLICY}; check the section 'etcd' of {config.file}{when}"
    if origin.kept_access and not config.etcd.has_policy:
        urls = [f"https://{each}" for each in saved.get("tls_addresses", ())]
        urls += [f"http://{each}" for each in saved.get("plaintext_addresses", ())]
        clients = f"the etcd clients of {', '.join(urls)}" if urls else "etcd's clients"
        is_partial = config.etcd.client_ca or config.etcd.admit_plaintext
        yield (
            f"{clients} {'may' if is_partial else 'will'} not be served, and etcd's passwords work on no port; "
            f"to serve them, {remedy}{'' if saved else ', giving --from-etcd too'}"
        )
    elif not keep_access or not origin.kept_access:
        yield from inheritance.differences(config.etcd, origin.offer, BACKED_UP)
