"""Verify the certificate of a management API as the platforms' own clients do.

Twisted's ``optionsForClientTLS`` does not fit. It trusts only root CAs, and it skips the check of the host name if the
certificate has no alternative name, or an unusual one.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from cryptography import x509
from OpenSSL import SSL, crypto
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.interfaces import IOpenSSLClientConnectionCreator
from twisted.web.iweb import IPolicyForHTTPS
from zope.interface import implementer

from txvbcast.security.tls_errors import CertificateRefused, parsed, refusal


@implementer(IPolicyForHTTPS, IOpenSSLClientConnectionCreator)
class ManagementTls:
    """The TLS policy for one host. Its connections share a context, so that the CAs are loaded only once.

    A handshake with an untrusted server fails with :class:`CertificateRefused`.

    :param authorities: the trusted certificates, which need not be roots.
    """

    def __init__(self, host: str, authorities: Iterable[crypto.X509]) -> None:
        self._host = _normalized(host)
        self._is_address = isIPAddress(self._host) or isIPv6Address(self._host)
        self._context = SSL.Context(SSL.TLS_CLIENT_METHOD)
        self._context.set_min_proto_version(SSL.TLS1_2_VERSION)
        self._context.set_verify(SSL.VERIFY_PEER, self._verify)
        store: Any = self._context.get_cert_store()
        store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
        for authority in authorities:
            store.add_cert(authority)

    def creatorForNetloc(self, hostname: bytes, port: int) -> Any:
        """Return this object, because no request is redirected to another host."""
        return self

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Create the client side of a connection."""
        connection = SSL.Connection(self._context, None)
        if not self._is_address:
            connection.set_tlsext_host_name(self._host.encode())
        return connection

    def _verify(self, _: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int) -> bool:
        if not is_valid:
            raise refusal(error, depth, certificate)
        if depth == 0 and self._matching_names().isdisjoint(map(_normalized, _names_in(parsed(certificate)))):
            raise CertificateRefused(f"the other end's certificate is not valid for {self._host}")
        return True

    def _matching_names(self) -> set[str]:
        if self._is_address:
            return {str(ip_address(self._host))}
        domain = self._host.partition(".")[2]
        return {self._host, f"*.{domain}"} if domain else {self._host}


def _normalized(name: str) -> str:
    return name.lower().removesuffix(".")


def _names_in(certificate: x509.Certificate) -> list[str]:
    """Return the DNS names and IP addresses of a certificate. Its common name counts only if it lists no others."""
    with suppress(x509.ExtensionNotFound):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        if hosts := [str(each.value) for each in names if isinstance(each, x509.DNSName | x509.IPAddress)]:
            return hosts
    return [str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
