"""Why a TLS connection did not come about, in words for both ends.

The end that refuses knows the reason; the other one gets an alert of one byte.
"""

from __future__ import annotations

import ssl
from typing import Final

from cryptography import x509
from OpenSSL import SSL, crypto

from txvbcast.errors import reason_of
from txvbcast.security.identity import NodeIdentity, principal_of

#: What either library raises: OpenSSL's for Twisted, and that of Python itself.
TLS_ERRORS: Final = (SSL.Error, ssl.SSLError)


class CertificateRefused(SSL.Error):
    """This end does not accept the certificate that the other one showed; the text says why."""

    def __init__(self, text: str) -> None:
        super().__init__([("txvbcast", "", text)])  # the form of OpenSSL's own errors, which Twisted looks into
        self._text = text

    def __str__(self) -> str:
        return self._text


_OTHER_AUTHORITY: Final = "is not of an authority that this end believes: compare the ca files of both ends"

#: OpenSSL's numbers for what is wrong with a certificate (openssl-verification-options(1), x509_vfy.h).
_PROBLEMS: Final = {
    2: _OTHER_AUTHORITY,
    9: "is not valid yet: compare the clocks of both ends",
    10: "has expired: renew it",
    18: _OTHER_AUTHORITY,
    19: _OTHER_AUTHORITY,
    20: _OTHER_AUTHORITY,
    21: _OTHER_AUTHORITY,
    26: "is not for this use: a node needs one for serverAuth and clientAuth, a user one for clientAuth",
}

#: Parts of OpenSSL's reasons, and what they mean; the first that fits counts.
_REASONS: Final = {
    "alert unknown ca": "the other end does not believe this end's authority: compare the ca files of both",
    "alert certificate expired": "the other end found this end's certificate expired: renew it",
    "alert bad certificate": "the other end does not accept this end's certificate: compare their clocks, or renew it",
    "alert unsupported certificate": "the other end found that this end's certificate is not for this use",
    "alert certificate required": "the other end wants a certificate, and this end has none",
    "alert internal error": "the other end refused this end's certificate, for a reason that stands in its log",
    "alert protocol version": "the other end speaks no version of TLS that this end does",
    "unsupported protocol": "the other end speaks no version of TLS that this end does",
    "did not return a certificate": "the other end showed no certificate",
    "http request": "the other end speaks HTTP without TLS, and here only TLS is spoken: use https",
    "wrong version number": "the other end does not speak TLS",
    "packet length too long": "the other end does not speak TLS",
}


def problem(error_number: int) -> str:
    """What is wrong with a certificate, as the end of a sentence that begins with it."""
    return _PROBLEMS.get(error_number, f"cannot be verified (OpenSSL's error {error_number})")


def refusal(error_number: int, depth: int) -> CertificateRefused:
    """The same as an error.

    :param depth: by how many authorities the certificate is above the other end's own; it may show them, too.
    """
    words = problem(error_number)
    whose = "the other end's certificate"
    if depth and words != _OTHER_AUTHORITY:
        whose = f"an authority of {whose}"
    return CertificateRefused(f"{whose} {words}")


def check_peer(certificate: x509.Certificate | crypto.X509, cluster_id: str | None, nodes_only: bool) -> None:
    """Whether the other end is somebody here: an authority has vouched for its certificate.

    :param cluster_id: it must be of this cluster, if this is known; nodes_only: and a node.
    :raises CertificateRefused: it is not.
    """
    try:
        peer = principal_of(certificate)
    except ValueError as error:
        raise CertificateRefused(f"the other end is nobody here: {error}") from error
    if cluster_id not in (None, peer.cluster_id):
        raise CertificateRefused(f"the other end is {peer}, and this is cluster {cluster_id}")
    if nodes_only and not isinstance(peer, NodeIdentity):
        raise CertificateRefused(f"the other end is {peer}, and not a node")


def explain(error: BaseException) -> str:
    """Why a connection was lost: what TLS says in plain words, and anything else as it is."""
    if isinstance(error, ssl.SSLCertVerificationError):
        number = getattr(error, "verify_code", 0)  # OpenSSL's; an error that this package raises has none
        return f"the other end's certificate {problem(number)}" if number else str(error.strerror)
    if not isinstance(error, TLS_ERRORS) or isinstance(error, CertificateRefused):
        return reason_of(error)
    said = str(error)
    return next((words for part, words in _REASONS.items() if part in said), f"TLS failed: {said}")
