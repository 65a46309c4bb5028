"""A certificate authority (CA) for one case, and TLS contexts with the certificates that it issues."""

import datetime
import ipaddress
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import SSL, crypto

from txvbcast.conformance.ports import HOST


@attrs.frozen
class Credentials:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


class Authority:
    """A new CA for the cluster with the given ID."""

    def __init__(self, cluster_id: str) -> None:
        self._uri = f"txvbcast://{cluster_id}"
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = _common_name("conformance CA")
        builder = self._builder(self._name, self._key, expired=False)
        builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        self.certificate = builder.sign(self._key, hashes.SHA256())

    def node(self, node_id: int, *, expired: bool = False) -> Credentials:
        """Issue a certificate for a node of the cluster."""
        return self.issue(f"{self._uri}/node/{node_id}", expired=expired)

    def user(self, name: str) -> Credentials:
        """Issue a certificate for a user of the cluster."""
        return self.issue(f"{self._uri}/user/{name}")

    def issue(self, *uris: str, expired: bool = False) -> Credentials:
        """Issue a certificate with any URIs among its subject alternative names."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = [*map(x509.UniformResourceIdentifier, uris), x509.IPAddress(ipaddress.ip_address(HOST))]
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = self._builder(_common_name("conformance"), key, expired)
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        builder = builder.add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        return Credentials(builder.sign(self._key, hashes.SHA256()), key)

    def context(self, credentials: Credentials | None, version: int = SSL.TLS1_3_VERSION) -> SSL.Context:
        """Return a context for one TLS version that presents ``credentials`` and requires a certificate of this CA."""
        context = SSL.Context(SSL.TLS_METHOD)
        context.set_min_proto_version(version)
        context.set_max_proto_version(version)
        context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT)
        context.set_session_id(b"conformance")
        store = context.get_cert_store()
        assert store is not None
        store.add_cert(crypto.X509.from_cryptography(self.certificate))
        if credentials is not None:
            context.use_certificate(credentials.certificate)
            context.use_privatekey(credentials.key)
        return context

    def write_files(self, directory: Path, node_id: int) -> dict[str, str]:
        """Write a node's certificate, its key and the CA, and return the ``security`` section that names the files."""
        credentials, pem = self.node(node_id), serialization.Encoding.PEM
        contents = {
            "ca": self.certificate.public_bytes(pem),
            "cert": credentials.certificate.public_bytes(pem),
            "key": credentials.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        }
        paths = {name: directory / f"{name}.pem" for name in contents}
        for name, path in paths.items():
            path.touch(mode=0o600)
            path.write_bytes(contents[name])
        return {name: str(path) for name, path in paths.items()}

    def _builder(self, subject: x509.Name, key: ec.EllipticCurvePrivateKey, expired: bool) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        return x509.CertificateBuilder(
            issuer_name=self._name,
            subject_name=subject,
            public_key=key.public_key(),
            serial_number=x509.random_serial_number(),
            not_valid_before=now - datetime.timedelta(days=30),
            not_valid_after=now + datetime.timedelta(days=-10 if expired else 365),
        )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
