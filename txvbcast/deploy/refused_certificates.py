"""Find the client certificates that etcd accepts and its successor would refuse, among the files beside etcd's own."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise, starmap
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from txvbcast.config.etcd import AddressPolicy, EtcdConfig
from txvbcast.deploy.etcd_certificates import EtcdCertificates
from txvbcast.errors import ConfigError
from txvbcast.runtime.paths import is_file
from txvbcast.security import certificate_forms as forms
from txvbcast.security.ca import is_issued_by
from txvbcast.security.credentials import is_authority
from txvbcast.security.etcd_chains import is_supported_ca
from txvbcast.security.expiry import now
from txvbcast.security.files import PARSE_ERRORS, read_unparsed_certificates
from txvbcast.security.trial_handshake import TrialPort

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
    if not all(map(is_supported_ca, authorities)):
        yield (
            f"a certificate in {ca} is not an X.509 v3 CA with an RSA or ECDSA key; reissue any of its client "
            f"certificates that has the CA's subject or {forms.CANNOT_SIGN}, or that client may be refused"
        )
    paths = [cert]
    for directory in dict.fromkeys((cert.parent, ca.parent)):
        found = _files_in(directory)
        paths += found[:_FILES_MAX]
        if len(found) > _FILES_MAX:
            yield f"only the first {_FILES_MAX} of {len(found)} certificate files in {directory} were checked"
    yield from _file_warnings(dict.fromkeys(paths), authorities, has_policy)


def _file_warnings(paths: Iterable[Path], authorities: Sequence[x509.Certificate], has_policy: bool) -> Iterator[str]:
    with_policy = TrialPort(authorities, AddressPolicy(certified="named"))
    port = with_policy if has_policy else TrialPort(authorities, EtcdConfig().policy_at(None))
    refused: dict[str, list[Path]] = {}
    for path in paths:
        try:
            chain = read_unparsed_certificates(path)
        except ConfigError as error:
            yield f"a file was not checked: {error}"
            continue
        if chain and _may_be_for_client(chain, authorities) and (refusal := port.refusal(chain)):
            problem = refusal.lacks_issuer and _why_issuer_is_missed(chain, authorities) or refusal.problem
            if not has_policy and not with_policy.refusal(chain):
                problem += ", which needs --keep-access"
            refused.setdefault(problem, []).append(path)
    for problem, (first, *others) in refused.items():
        also = f" (also {', '.join(each.name for each in others)})" if others else ""
        yield f"the certificate {first}{also} {problem}; clients with such certificates are refused, so reissue them"


def _why_issuer_is_missed(chain: Sequence[bytes], authorities: Sequence[x509.Certificate]) -> str:
    """Return why OpenSSL overlooks a trusted CA that has signed a chain, or an empty string if none has."""
    with suppress(*PARSE_ERRORS):
        presented = [each for each in map(x509.load_der_x509_certificate, chain) if not is_issued_by(each, each)]
        is_linked = presented and all(starmap(is_issued_by, pairwise(presented)))
        if is_linked and any(is_issued_by(presented[-1], each) for each in authorities):
            if forms.extension_of(presented[-1], x509.AuthorityKeyIdentifier):
                return "has an authority key identifier with the serial number or key ID of an earlier CA certificate"
            return "has no authority key identifier to choose between CAs of the same name"
    return ""


def _files_in(directory: Path) -> list[Path]:
    try:
        return sorted(each for each in directory.iterdir() if each.suffix in _SUFFIXES and is_file(each))
    except OSError:
        return []


def _may_be_for_client(encoded: Sequence[bytes], authorities: Sequence[x509.Certificate]) -> bool:
    """Return False if a chain is evidently not a current one of a client of these CAs. This verifies nothing."""
    try:
        leaf, *_ = chain = [*map(x509.load_der_x509_certificate, encoded)]
        return (
            any(each.issuer == ca.subject or each == ca for each in chain for ca in authorities)
            and leaf.not_valid_after_utc > now()
            and not (
                is_authority(leaf) and (forms.cannot_sign(leaf) or is_issued_by(leaf, leaf) or leaf in authorities)
            )
            and (forms.allows_use(leaf) or forms.allows_use(leaf, ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE))
        )
    except PARSE_ERRORS:
        return True
