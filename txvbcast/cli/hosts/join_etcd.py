"""Choose and install the etcd port of a host that runs ``vbcast join`` or ``vbcast restore``."""

from typing import Any

import attrs
from cryptography import x509

from txvbcast.cli.hosts.host import PACKAGE_USER, Host
from txvbcast.cli.hosts.takeover import EtcdSource, describe, settings_text
from txvbcast.config import Config
from txvbcast.config.addresses import is_wildcard
from txvbcast.config.shared import with_shared_etcd
from txvbcast.deploy import etcd_inheritance as inheritance
from txvbcast.deploy.etcd_certificates import COPIES, ETCD_CERTS, make_copies_directory
from txvbcast.deploy.init_files import EtcdPortSpec, NodeSpec
from txvbcast.deploy.takeover import Takeover, port_settings
from txvbcast.security.files import write_certificates
from txvbcast.wire.etcd_offer import EtcdOffer


@attrs.frozen
class JoiningPort:
    """The etcd port of a joining or restored node.

    :ivar port: the addresses and settings, or None for the defaults.
    :ivar takeover: their origin, if that is this host's etcd.
    :ivar authorities: the inherited client CAs.
    :ivar origin: the node from which the port is inherited.
    :ivar offer: the signer's port, with which the node's final configuration is compared.
    """

    port: EtcdPortSpec | None = None
    takeover: Takeover | None = None
    authorities: tuple[x509.Certificate, ...] = ()
    warnings: tuple[str, ...] = ()
    origin: str = inheritance.SIGNER
    offer: EtcdOffer = attrs.field(factory=EtcdOffer)

    @classmethod
    def taken_over(cls, source: EtcdSource, offer: EtcdOffer) -> JoiningPort:
        """Return the port that replaces this host's etcd.

        :raises ConfigError: if it would be more open than etcd was.
        """
        inherits = bool(offer.settings) and not (source.admit_certificates or source.admit_plaintext)
        takeover = attrs.evolve(source, keep_access=source.keep_access or inherits).takeover()
        if inherits and not source.keep_access:
            inheritance.check_not_more_open(takeover, offer)
        if offer.settings:
            takeover = inheritance.with_inherited_limits(takeover, offer)
        may_bypass = offer.had_auth and not takeover.port.settings.has_policy
        takeover = takeover.with_authentication(may_bypass or offer.authentication)
        return cls(takeover.port, takeover, offer=offer)

    @classmethod
    def inherited(
        cls, offer: EtcdOffer, host: Host, node: NodeSpec, has_port: bool, local: str, origin: str = inheritance.SIGNER
    ) -> JoiningPort:
        """Return the port of a host without an etcd; see :func:`~txvbcast.deploy.etcd_inheritance.inherited_port`."""
        if not offer.settings:
            return cls(offer=offer)
        port, warnings = inheritance.inherited_port(offer, node, has_port, local, origin)
        warnings += certificate_advice(offer, host, node, port)
        return cls(port, None, inheritance.client_authorities(offer), tuple(warnings), origin)

    def install(self, host: Host) -> None:
        """Write the port's certificates."""
        if self.takeover is not None and self.takeover.certificates is not None:
            host.copy_certificates(self.takeover.certificates)
        if self.port is not None and (self.authorities or self.port.settings.tls_addresses):
            host.make_directories()
            make_copies_directory(host.home)
            if self.authorities:
                write_certificates(host.home / COPIES["client_ca"], self.authorities)

    def describe(self, config: Config, host: Host) -> tuple[dict[str, Any], str]:
        """Describe the port, as fields of the JSON output and as text. Both are empty for an ordinary one."""
        warnings = (*self.warnings, *inheritance.differences(config.etcd, self.offer))
        if self.takeover is not None:
            return describe(self.takeover.with_warnings(*warnings).within(config), host)
        port = self.port and attrs.evolve(self.port, settings=with_shared_etcd(self.port.settings, config.etcd))
        settings = {} if port is None else port_settings(port)
        text = settings_text(self.origin, settings, warnings)
        return {"etcd": {"settings": settings, "warnings": warnings}} if text else {}, text


def certificate_advice(offer: EtcdOffer, host: Host, node: NodeSpec, port: EtcdPortSpec) -> list[str]:
    """Return how to supply a server certificate, if the offer's port had one and ``port`` lacks it."""
    if port.settings.cert or not port.settings.tls_addresses or offer.compared.get("etcd.cert") != "set":
        return []
    names = {node.host, *(each.host for each in port.settings.tls_addresses if not is_wildcard(each.host))}
    mode = f"group {PACKAGE_USER} and mode 0640" if host.is_packaged else "mode 0600"
    advice = (
        f"etcd's clients do not trust this node's certificate; have their CA issue a server certificate for "
        f"{', '.join(sorted(names))}, as with 'kubeadm init phase certs etcd-server', copy it and its key to "
        f"{host.home / ETCD_CERTS} with {mode}, set etcd.cert and etcd.key to them, and run 'vbcast reload'"
    )
    return [advice]
