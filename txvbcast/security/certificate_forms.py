"""Recognize the forms of client certificates that OpenSSL rejects, although etcd accepts them."""

from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID

#: Descriptions that complete "the certificate ...".
CANNOT_SIGN: Final = "has a key usage without digitalSignature"
NAMED_LIKE_ISSUER: Final = "has the subject of its issuer and no authority key identifier, so it counts as self-signed"
WRONG_NETSCAPE_TYPE: Final = "has an nsCertType without client"
WEAK_KEY: Final = "has a key that is too short"
WEAK_DIGEST: Final = "is signed with a weak digest, such as SHA-1"

_NETSCAPE_TYPE: Final = x509.ObjectIdentifier("2.16.840.1.113730.1.1")
_RSA_BITS_MIN: Final = 2048


def extension_of[Extension: x509.ExtensionType](
    certificate: x509.Certificate, kind: type[Extension]
) -> Extension | None:
    """Return a certificate's extension of this class, or None."""
    return next((each.value for each in certificate.extensions if isinstance(each.value, kind)), None)


def allows_use(certificate: x509.Certificate, use: x509.ObjectIdentifier = ExtendedKeyUsageOID.CLIENT_AUTH) -> bool:
    """Return whether the extended key usage is absent, or lists ``use``."""
    uses = extension_of(certificate, x509.ExtendedKeyUsage)
    return uses is None or use in uses


def cannot_sign(certificate: x509.Certificate) -> bool:
    """Return whether the key usage has neither of the bits that OpenSSL accepts from a client."""
    usage = extension_of(certificate, x509.KeyUsage)
    return usage is not None and not (usage.digital_signature or usage.key_agreement)


def is_named_like_issuer(certificate: x509.Certificate) -> bool:
    """Return whether only the signature can tell the certificate from a self-signed one."""
    issuer = extension_of(certificate, x509.AuthorityKeyIdentifier)
    has_both_ids = issuer is not None and extension_of(certificate, x509.SubjectKeyIdentifier) is not None
    return certificate.subject == certificate.issuer and not has_both_ids


def has_wrong_netscape_type(certificate: x509.Certificate) -> bool:
    """Return whether the certificate has an ``nsCertType``, a DER bit string, without the first bit."""
    return any(each.oid == _NETSCAPE_TYPE and each.value.value[3:4] < b"\x80" for each in certificate.extensions)


def has_weak_key(certificate: x509.Certificate) -> bool:
    """Return whether the certificate has an RSA key below OpenSSL's default security level."""
    key = certificate.public_key()
    return isinstance(key, RSAPublicKey) and key.key_size < _RSA_BITS_MIN
