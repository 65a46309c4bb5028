"""Find the client certificates that etcd accepts and its successor would refuse, among the files beside etcd's own."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from txvbcast.deploy.etcd_certificates import EtcdCertificates
from txvbcast.errors import ConfigError
from txvbcast.security import certificate_forms as forms
from txvbcast.security.etcd_chains import verify_client
from txvbcast.security.expiry import now
from txvbcast.security.files import read_certificates

_SUFFIXES: Final = (".crt", ".pem", ".cer", ".cert")
#: The maximum number of files that are examined in a directory.
_FILES_MAX: Final = 1000


def certificate_warnings(certificates: EtcdCertificates, has_policy: bool) -> Iterator[str]:
    """Yield one warning for each reason for which the node would refuse certificates of etcd's client CA.

    :param has_policy: whether the node takes over etcd's access policy.
    """
    authorities = certificates.authorities
    if not authorities:
        return
    cert, ca = certificates.sources["cert"], certificates.sources["client_ca"]
    if any(map(forms.has_weak_key, authorities)):
        yield f"the client certificates of a CA in {ca} are refused, because it {forms.WEAK_KEY}; replace that CA first"
    refused: dict[str, list[Path]] = {}
    for path in dict.fromkeys([cert, *_files_in(cert.parent), *_files_in(ca.parent)]):
        with suppress(ConfigError):  # a key, or another user's file
            chain = read_certificates(path)
            if _is_for_client(chain, authorities) and (problem := problem_of(chain, authorities, has_policy)):
                refused.setdefault(problem, []).append(path)
    for problem, (first, *others) in refused.items():
        also = f" (also {', '.join(each.name for each in others)})" if others else ""
        yield f"the certificate {first}{also} {problem}; clients with such certificates are refused, so reissue them"


def problem_of(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate], has_policy: bool) -> str:
    """Return why the etcd port would refuse a chain that etcd accepts, or an empty string."""
    leaf = chain[0]
    for each in (each for each in chain if each not in authorities):
        weakness = forms.WEAK_KEY if forms.has_weak_key(each) else forms.has_weak_digest(each) and forms.WEAK_DIGEST
        if weakness:
            return weakness if each is leaf else f"has an intermediate CA that {weakness}"
    if not forms.allows_use(leaf):
        return "has an extended key usage without clientAuth"
    if forms.has_wrong_netscape_type(leaf):
        return forms.WRONG_NETSCAPE_TYPE
    if not forms.cannot_sign(leaf) and (leaf in authorities or not forms.is_named_like_issuer(leaf)):
        return ""
    form = forms.CANNOT_SIGN if forms.cannot_sign(leaf) else forms.NAMED_LIKE_ISSUER
    try:
        verify_client(chain, authorities, now())
    except ValueError as error:
        return f"{form}, and {error}"
    return "" if has_policy else f"{form}, which needs --keep-access"


def _files_in(directory: Path) -> list[Path]:
    try:
        return sorted(each for each in directory.iterdir() if each.suffix in _SUFFIXES and each.is_file())[:_FILES_MAX]
    except OSError:
        return []


def _is_for_client(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Return whether a chain appears to be a current one of a client of these CAs. This verifies nothing."""
    leaf, constraints = chain[0], forms.extension_of(chain[0], x509.BasicConstraints)
    return (
        any(each.issuer == authority.subject for each in chain for authority in authorities)
        and not (constraints and constraints.ca)
        and (forms.allows_use(leaf) or forms.allows_use(leaf, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE))
        and leaf.not_valid_after_utc > now()
    )
