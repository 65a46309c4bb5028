"""A CA like kubeadm's for etcd, whose certificates have a common name and no txvbcast URI."""

from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import NameOID

from tests.security.samples import DAY
from txvbcast.security.ca import new_authority, new_key
from txvbcast.security.credentials import CredentialFiles
from txvbcast.security.expiry import now
from txvbcast.security.files import write_certificates, write_key

#: The key usage of the openssl recipe in Kubernetes' manual: keyEncipherment and dataEncipherment.
NO_SIGNING = x509.KeyUsage(False, False, True, True, False, False, False, False, False)


def addresses(*hosts: str) -> x509.SubjectAlternativeName:
    return x509.SubjectAlternativeName([x509.IPAddress(ip_address(host)) for host in hosts])


class EtcdCa:
    """A CA that writes its certificate, and those that it issues, to ``folder``."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self._authority = new_authority("etcd-ca", "etcd", now())
        self.path = folder / "ca.crt"
        write_certificates(self.path, [self._authority.certificate])

    def issue(
        self, name: str, *extensions: x509.ExtensionType, days: int = 365, is_named_like_ca: bool = False
    ) -> CredentialFiles:
        """Issue ``NAME.crt`` and ``NAME.key``. Without a name, the certificate has no common name."""
        key, kind = new_key(), NameOID.COMMON_NAME if name else NameOID.ORGANIZATION_NAME
        name = name or "nameless"
        builder = x509.CertificateBuilder(
            self._authority.certificate.subject,
            self._authority.certificate.subject if is_named_like_ca else x509.Name([x509.NameAttribute(kind, name)]),
            key.public_key(),
            x509.random_serial_number(),
            now() - 2 * DAY,
            now() + days * DAY,
        )
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        files = CredentialFiles(self.path, self.path.with_name(f"{name}.crt"), self.path.with_name(f"{name}.key"))
        write_key(files.key, key)
        write_certificates(files.certificate, [builder.sign(self._authority.key, SHA256())])
        return files
