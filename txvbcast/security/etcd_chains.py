"""Verify client certificates in two common forms that etcd accepts and OpenSSL does not.

One has a key usage without ``digitalSignature``. The other has the subject of its CA and no authority key identifier,
so that OpenSSL takes it for self-signed. ``cryptography`` verifies their whole chain, independently of OpenSSL.

This applies only under etcd's access policy, and against ``etcd.client_ca`` alone. Every certificate in the chain must
be X.509 v3, and the CAs must have RSA or ECDSA keys.
"""

import datetime
from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID
from cryptography.x509.verification import Criticality, ExtensionPolicy, PolicyBuilder, Store, VerificationError

from txvbcast.runtime.text import printable
from txvbcast.security.credentials import is_authority

_REASON_CHARS_MAX: Final = 300


def _check_client_use(policy: object, certificate: x509.Certificate, uses: x509.ExtendedKeyUsage | None) -> None:
    if uses is not None and ExtendedKeyUsageOID.CLIENT_AUTH not in uses:
        raise ValueError("the extended key usage lacks clientAuth")


def _check_may_issue(policy: object, certificate: x509.Certificate, usage: x509.KeyUsage | None) -> None:
    if usage is not None and not usage.key_cert_sign:
        raise ValueError("the issuer's key usage lacks keyCertSign")


# The library's rules for public CAs, without the extensions and critical flags that private CAs often omit.
_CA_POLICY: Final = (
    ExtensionPolicy.webpki_defaults_ca()
    .require_present(x509.BasicConstraints, Criticality.AGNOSTIC, None)  # the library checks cA and the path length
    .may_be_present(x509.KeyUsage, Criticality.AGNOSTIC, _check_may_issue)
    .may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, _check_client_use)
    .may_be_present(x509.AuthorityKeyIdentifier, Criticality.NON_CRITICAL, None)
)
_LEAF_POLICY: Final = (
    ExtensionPolicy.webpki_defaults_ee()
    .may_be_present(x509.SubjectAlternativeName, Criticality.AGNOSTIC, None)
    .may_be_present(x509.ExtendedKeyUsage, Criticality.AGNOSTIC, _check_client_use)
    .may_be_present(x509.AuthorityKeyIdentifier, Criticality.NON_CRITICAL, None)
)


def is_supported_ca(authority: x509.Certificate) -> bool:
    """Return whether a CA has the extension and the kind of key that :func:`verify_client` needs."""
    return is_authority(authority) and isinstance(authority.public_key(), rsa.RSAPublicKey | ec.EllipticCurvePublicKey)


def verify_client(
    presented: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate], now: datetime.datetime
) -> list[x509.Certificate]:
    """Return the verified path from a client's certificate, the first of ``presented``, to one of ``authorities``.

    :raises ValueError: if there is none. The message completes "the certificate ...".
    """
    builder = PolicyBuilder().store(Store(list(authorities))).time(now)
    verifier = builder.extension_policies(ca_policy=_CA_POLICY, ee_policy=_LEAF_POLICY).build_client_verifier()
    # With several candidates for each issuer, a client could make the search for a path exponential.
    intermediates = {each.subject: each for each in reversed(presented[1:])}
    try:
        return verifier.verify(presented[0], list(intermediates.values())).chain
    except (VerificationError, ValueError, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(f"cannot be verified with etcd.client_ca: {_reason(error)}") from error


def _reason(error: Exception) -> str:
    """Return the cause from the library's nested message."""
    text = str(error).partition(" (encountered processing")[0].partition(": AlgorithmIdentifier")[0]
    for wrapper in ("validation failed: ", "candidates exhausted: ", "Python extension validator failed: ValueError: "):
        text = text.replace(wrapper, "")
    return "another CA has issued it" if "no interior errors" in text else printable(text[:_REASON_CHARS_MAX])
