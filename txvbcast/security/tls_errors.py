"""Readable explanations of TLS handshake failures, for both ends of a connection.

The end that rejects the handshake knows the reason. The other end receives only a one-byte alert code.
"""

import ssl
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from OpenSSL import SSL, crypto

from txvbcast.errors import reason_of
from txvbcast.security import certificate_forms as forms
from txvbcast.security.files import UnsupportedSerialNumber, decode_certificates
from txvbcast.security.identity import NodeIdentity, principal_of

#: The TLS exceptions of pyOpenSSL, which Twisted uses, and of the standard library.
TLS_ERRORS: Final = (SSL.Error, ssl.SSLError)


class CertificateRefused(SSL.Error):
    """This end rejected the certificate that the other end presented. The message gives the reason.

    :ivar problem: the reason without a remedy, as a phrase that completes "the certificate ...".
    :ivar lacks_issuer: whether OpenSSL found no CA that has signed the certificate.
    """

    def __init__(self, text: str, problem: str = "", lacks_issuer: bool = False) -> None:
        super().__init__([("txvbcast", "", text)])  # mimics OpenSSL's own errors, which Twisted inspects
        self._text = text
        self.problem = problem or f"cannot be verified ({text})"
        self.lacks_issuer = lacks_issuer

    def __str__(self) -> str:
        return self._text


_UNTRUSTED_CA: Final = "was not issued by a trusted CA; compare the CA files on both ends"

_WRONG_SIGNATURE: Final = 7
_SELF_SIGNED: Final = 18
_WRONG_PURPOSE: Final = 26

#: OpenSSL's certificate verification error codes (openssl-verification-options(1), x509_vfy.h).
_PROBLEMS: Final = {
    2: _UNTRUSTED_CA,
    _WRONG_SIGNATURE: "has a signature that is not its CA's; compare the CA files on both ends",
    9: "is not valid yet; compare the clocks on both ends",
    10: "has expired; renew it",
    _SELF_SIGNED: _UNTRUSTED_CA,
    19: _UNTRUSTED_CA,
    20: _UNTRUSTED_CA,
    21: _UNTRUSTED_CA,
    25: "has a path length limit that the chain exceeds",
    _WRONG_PURPOSE: "has the wrong extended key usage; a node needs serverAuth and clientAuth, a user needs clientAuth",
    34: "has an unknown critical extension; have it reissued",
    47: "violates a name constraint of its CA",
    48: "violates a name constraint of its CA",
    66: f"{forms.WEAK_KEY}; have it reissued",
    67: f"{forms.WEAK_KEY}; replace that CA",
    68: f"{forms.WEAK_DIGEST}; have it reissued",
    79: "may not issue certificates",
}

#: Substrings of OpenSSL's error messages, and their explanations. The first match is used.
_REASONS: Final = {
    "alert unknown ca": "the other end does not trust this end's CA; compare the CA files on both ends",
    "alert certificate expired": "the other end rejected this end's certificate as expired; renew it",
    "alert bad certificate": "the other end rejected this end's certificate; compare the clocks, or renew it",
    "alert unsupported certificate": "the other end rejected this end's certificate for its (extended) key usage",
    "alert certificate required": "the other end requires a certificate, but this end has none",
    "alert internal error": "the other end rejected this end's certificate; see its log for the reason",
    "alert protocol version": "the two ends have no TLS version in common",
    "unsupported protocol": "the two ends have no TLS version in common",
    "did not return a certificate": "the other end presented no certificate",
    "http request": "the other end sent plaintext HTTP to a TLS-only port; use https",
    "wrong version number": "the other end does not speak TLS",
    "packet length too long": "the other end does not speak TLS",
}


def problem(error_number: int) -> str:
    """Describe an OpenSSL verification error as a phrase that completes "the certificate ..."."""
    return _PROBLEMS.get(error_number, f"cannot be verified (OpenSSL error {error_number})")


def parsed(certificate: crypto.X509) -> x509.Certificate:
    """Parse all of a certificate that the other end has presented, or raise CertificateRefused."""
    try:
        return decode_certificates(crypto.dump_certificate(crypto.FILETYPE_PEM, certificate))[0]
    except ValueError as error:
        found = error.problem if isinstance(error, UnsupportedSerialNumber) else "is malformed"
        raise CertificateRefused(f"the other end's certificate {found}; have it reissued", found) from error


def form_behind(error_number: int, depth: int, certificate: crypto.X509) -> str:
    """Return the form of a leaf certificate that explains an ambiguous error of OpenSSL, or an empty string."""
    if depth or error_number not in (_SELF_SIGNED, _WRONG_PURPOSE):
        return ""
    leaf = parsed(certificate)
    if error_number == _SELF_SIGNED:
        return forms.NAMED_LIKE_ISSUER if forms.is_named_like_issuer(leaf) and not _is_self_signed(leaf) else ""
    if not forms.allows_use(leaf):
        return ""
    if forms.has_wrong_netscape_type(leaf):
        return forms.WRONG_NETSCAPE_TYPE
    return forms.CANNOT_SIGN if forms.cannot_sign(leaf) else ""


def _is_self_signed(certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(certificate)
    except InvalidSignature, UnsupportedAlgorithm, TypeError, ValueError:
        return False
    return True


def refusal(error_number: int, depth: int, certificate: crypto.X509) -> CertificateRefused:
    """Return the exception for a certificate that failed OpenSSL's verification.

    :param depth: the certificate's position in the other end's chain: 0 for the leaf, higher for its CAs.
    """
    form = form_behind(error_number, depth, certificate)
    explanation = f"{form}; have it reissued" if form else problem(error_number)
    subject, found = "the other end's certificate", explanation.partition(";")[0]
    if depth and explanation != _UNTRUSTED_CA:
        subject, found = f"a CA in the chain of {subject}", f"has a CA that {found}"
    lacks_issuer = error_number == _WRONG_SIGNATURE or explanation == _UNTRUSTED_CA
    return CertificateRefused(f"{subject} {explanation}", found, lacks_issuer)


def check_peer(certificate: x509.Certificate | crypto.X509, cluster_id: str | None, nodes_only: bool) -> None:
    """Check the identity in the other end's certificate, whose chain has already been verified.

    :param cluster_id: the cluster that the certificate must belong to, or None for any cluster.
    :param nodes_only: whether the certificate must identify a node.
    :raises CertificateRefused: if the identity is missing or unacceptable.
    """
    try:
        peer = principal_of(certificate)
    except ValueError as error:
        raise CertificateRefused(f"cannot identify the other end: {error}") from error
    if cluster_id not in (None, peer.cluster_id):
        raise CertificateRefused(f"the other end is {peer}, but this is cluster {cluster_id}")
    if nodes_only and not isinstance(peer, NodeIdentity):
        raise CertificateRefused(f"the other end is {peer}, not a node")


def explain(error: BaseException) -> str:
    """Describe why a connection failed. TLS errors are translated into plain language; others keep their message."""
    if isinstance(error, ssl.SSLCertVerificationError):
        number = getattr(error, "verify_code", 0)  # set by OpenSSL; absent from errors that this package raises
        return f"the other end's certificate {problem(number)}" if number else str(error.strerror)
    if not isinstance(error, TLS_ERRORS) or isinstance(error, CertificateRefused):
        return reason_of(error)
    message = str(error)
    return next((explanation for part, explanation in _REASONS.items() if part in message), f"TLS failed: {message}")
