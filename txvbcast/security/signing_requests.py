"""Certificate signing requests (PKCS #10), by which a host proves that it has the key for a new certificate.

Only the public key of a request is used. The signer decides which node and which hosts the certificate names.
"""

from hashlib import sha256
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from txvbcast.security.ca import digest_for
from txvbcast.security.files import PrivateKey
from txvbcast.wire.users import KEY_ID_BYTES

_RSA_BITS_MIN: Final = 2048
_CURVES: Final = (ec.SECP256R1, ec.SECP384R1, ec.SECP521R1)


def signing_request(key: PrivateKey) -> str:
    """Return a PEM signing request for ``key``."""
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, digest_for(key))
    return request.public_bytes(Encoding.PEM).decode()


def requested_key(text: str) -> CertificatePublicKeyTypes:
    """Return the public key of an untrusted PEM signing request.

    :raises ValueError: if the request is malformed, is not signed with its own key, or has an unsuitable key.
    """
    try:
        request = x509.load_pem_x509_csr(text.encode())
        key, is_signed = request.public_key(), request.is_signature_valid
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        raise ValueError("expected a certificate signing request in PEM format") from None
    if not is_signed:
        raise ValueError("the signing request is not signed with its own key")
    if not _is_suitable(key):
        raise ValueError(
            f"expected an ECDSA key on a NIST curve, an EdDSA key, or RSA with {_RSA_BITS_MIN} bits or more"
        )
    return key


def key_digest(key: CertificatePublicKeyTypes) -> bytes:
    """Return the SHA-256 digest of a public key."""
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()


def key_id(key: CertificatePublicKeyTypes) -> bytes:
    """Return the ID by which a public key is logged and revoked."""
    return key_digest(key)[:KEY_ID_BYTES]


def _is_suitable(key: CertificatePublicKeyTypes) -> bool:
    if isinstance(key, rsa.RSAPublicKey):
        return key.key_size >= _RSA_BITS_MIN
    if isinstance(key, ec.EllipticCurvePublicKey):
        return isinstance(key.curve, _CURVES)
    return isinstance(key, ed25519.Ed25519PublicKey | ed448.Ed448PublicKey)
