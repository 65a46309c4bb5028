"""Read and write private keys and certificates as PEM files."""

import os
import re
import stat
import warnings
from base64 import b64decode
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import cryptography
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.utils import CryptographyDeprecationWarning
from OpenSSL import crypto

from txvbcast.errors import ConfigError
from txvbcast.runtime.files import replacing, sync_directory, unique_draft
from txvbcast.runtime.links import pinned

#: The key types that TLS can use.
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey

#: Larger files are rejected without being parsed.
FILE_BYTES_MAX: Final = 1 << 20

#: The exceptions that parsing a corrupt certificate can raise.
PARSE_ERRORS: Final = (
    ValueError,
    CryptographyDeprecationWarning,  # if the application turns warnings into errors
    UnsupportedAlgorithm,
    crypto.Error,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)

#: The mode bits for group and others.
_OTHERS: Final = 0o077

_PEM_CERTIFICATE: Final = re.compile(rb"-----BEGIN (?:X509 )?CERTIFICATE-----([^-]*)-----END")

# kubeadm's CAs had the serial number 0 until 2023. cryptography warns wherever it meets one, even in a handshake, and
# catch_warnings is not thread-safe.
warnings.filterwarnings("ignore", "Parsed a (negative )?serial number", module=r"(txvbcast|OpenSSL)\.")


class UnsupportedSerialNumber(ValueError):
    """``cryptography`` has refused a certificate whose serial number is not positive, as it has announced to do."""

    def __init__(self, number: int) -> None:
        self.problem = f"has the serial number {number}, which cryptography {cryptography.__version__} refuses"
        super().__init__(
            f"contains a certificate that {self.problem}; reissue it with the same key and subject and a positive "
            "serial number, or install an earlier version of cryptography"
        )


def write_key(path: Path, key: PrivateKey, certificates: Iterable[x509.Certificate] = ()) -> None:
    """Atomically write a private key file that only its owner can access.

    If it replaces a file of root's that the group could read, the group can also read the new file.

    :param certificates: certificates to store after the key; see :func:`certificates_with_key`.
    :raises ConfigError: if the file cannot be written. An existing file is then unchanged.
    """
    _write(path, _encode_key(key) + encode_certificates(certificates).encode(), 0o600)


def certificates_with_key(path: Path) -> tuple[x509.Certificate, ...]:
    """Return the certificates that a key file holds besides the key, if any.

    :raises ConfigError: if the file cannot be read.
    """
    try:
        return decode_certificates(_read(path, "private key"))
    except ValueError:
        return ()


def replace_key(
    certificate_path: Path,
    key_path: Path,
    certificate: x509.Certificate,
    key: PrivateKey,
    intermediates: Iterable[x509.Certificate] = (),
) -> None:
    """Replace a certificate and its key, so that a crash at any point leaves a matching pair.

    Until the certificate file is replaced, the key file also holds the new certificate; see :func:`certificate_file`.

    :raises ConfigError: if a file cannot be written.
    """
    chain = [certificate, *intermediates]
    write_key(key_path, key, chain)
    _sync_name(key_path)
    write_certificates(certificate_path, chain)
    _sync_name(certificate_path)
    write_key(key_path, key)


def certificate_file(certificate_path: Path, key_path: Path) -> Path:
    """Return the file with a key's certificate: the key file itself if :func:`replace_key` was interrupted.

    :raises ConfigError: if a file is unusable.
    """
    old = read_certificates(certificate_path)[0]
    pending = certificates_with_key(key_path)
    if not pending:
        return certificate_path
    new = pending[0]
    is_pending = new.subject == old.subject and old.public_key() != new.public_key() == read_key(key_path).public_key()
    return key_path if is_pending else certificate_path


def _encode_key(key: PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def write_certificates(path: Path, certificates: Iterable[x509.Certificate]) -> None:
    """Atomically write certificates to one file, in the given order.

    :raises ConfigError: if the file cannot be written. An existing file is then unchanged.
    """
    _write(path, encode_certificates(certificates).encode(), 0o644)


def encode_certificates(certificates: Iterable[x509.Certificate]) -> str:
    """Return certificates as PEM text, in the given order."""
    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)


def decode_certificates(content: bytes) -> tuple[x509.Certificate, ...]:
    """Parse PEM certificates.

    :raises ValueError: if there is no certificate, or a corrupt one.
    """
    certificates: tuple[x509.Certificate, ...] = ()
    try:
        certificates = tuple(x509.load_pem_x509_certificates(content))
        for certificate in certificates:
            _parse_fully(certificate)
    except PARSE_ERRORS as error:
        if not certificates and (number := _lowest_serial_number(content)) <= 0:
            raise UnsupportedSerialNumber(number) from error
        raise ValueError("contains no PEM certificate, or a corrupt one") from error
    return certificates


def _lowest_serial_number(content: bytes) -> int:
    """Return the lowest serial number of PEM certificates according to OpenSSL, or 1 if it cannot parse them either."""
    with suppress(ValueError, crypto.Error):
        return min(crypto.load_certificate(crypto.FILETYPE_ASN1, each).get_serial_number() for each in _split(content))
    return 1


def _split(content: bytes) -> list[bytes]:
    return [b64decode(each) for each in _PEM_CERTIFICATE.findall(content)]


def read_unparsed_certificates(path: Path) -> list[bytes]:
    """Return the DER encoding of each PEM certificate in a file, even if it is malformed.

    :raises ConfigError: if the file cannot be read.
    """
    try:
        return _split(_read(path, "certificate"))
    except ValueError as error:
        raise ConfigError(f"{path}: contains invalid base64") from error


def read_key(path: Path, checks_access: bool = True) -> PrivateKey:
    """Read a private key from a file that only its owner can access.

    If root owns the file, its group may also read it. That is how a service account gets a key that it cannot modify.

    :param checks_access: False for another program's file, which may have any mode.
    :raises ConfigError: if the file is unusable. The message says why, and how to fix it.
    """
    content = _read(path, "private key", is_secret=checks_access)
    try:
        key = load_pem_private_key(content, password=None)
    except TypeError as error:
        raise ConfigError(
            f"{path}: the key is encrypted, but a node cannot prompt for a password; save the key unencrypted"
        ) from error
    except (ValueError, UnsupportedAlgorithm) as error:
        raise ConfigError(f"{path}: contains no readable PEM private key; specify the key file") from error
    if not isinstance(key, PrivateKey):
        raise ConfigError(f"{path}: TLS does not support this key type; use an ECDSA, RSA or Ed25519 key")
    return key


def read_certificates(path: Path) -> tuple[x509.Certificate, ...]:
    """Read the certificates in a file, which must contain at least one.

    :raises ConfigError: if the file is unusable. The message says why, and how to fix it.
    """
    content = _read(path, "certificate")
    try:
        return decode_certificates(content)
    except UnsupportedSerialNumber as error:
        raise ConfigError(f"{path}: {error}") from error
    except ValueError as error:
        raise ConfigError(f"{path}: {error}; specify the certificate file") from error


def check_complete(path: Path) -> None:
    """Check that a certificate file does not end in the middle of a certificate, which the parser would skip.

    :raises ConfigError: if it does, or cannot be read.
    """
    content = _read(path, "certificate")
    if content.count(b"-----BEGIN") != content.count(b"-----END"):
        raise ConfigError(f"{path}: ends in the middle of a certificate; copy the file again")


def _parse_fully(certificate: x509.Certificate) -> None:
    """Parse the certificate fields that ``cryptography`` parses lazily, so that a corrupt certificate fails now.

    OpenSSL has its own parser, so it checks the certificate too.
    """
    certificate.public_key()
    certificate.extensions  # noqa: B018 - raises
    crypto.X509.from_cryptography(certificate)


def _read(path: Path, what: str, is_secret: bool = False) -> bytes:
    """Read a key or certificate file.

    :param what: the kind of content, for error messages.
    :param is_secret: whether to reject a file that other users can access.
    """
    try:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            if is_secret and found.st_mode & _OTHERS & ~_group_access(found):
                raise ConfigError(f"{path}: the {what} is accessible to other users; run chmod 600 {path}")
            content = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file; correct the path, or put the {what} there") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the {what}: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"{path}: is larger than {FILE_BYTES_MAX} bytes, too large for a {what}")
    return content


def _group_access(found: os.stat_result) -> int:
    """Return the mode bit by which the group of a file that root owns can read it, or 0."""
    return found.st_mode & stat.S_IRGRP if found.st_uid == 0 else 0


def _write(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically, and preserve its owner and group. The umask does not apply."""
    try:
        with pinned(path.parent) as at, replacing(at / path.name, unique_draft(at / path.name), mode) as file:
            file.write(content)
            os.fchmod(file.fileno(), mode)
            _keep_owner(file.fileno(), at / path.name)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be written: {error.strerror}") from error


def _sync_name(path: Path) -> None:
    """Make the replacement of a file durable."""
    try:
        sync_directory(path.parent)
    except OSError as error:
        raise ConfigError(f"{path.parent}: cannot be synced to disk: {error.strerror}") from error


def _keep_owner(descriptor: int, path: Path) -> None:
    """Copy the owner and group of the file being replaced, so that the node can read files that root renews."""
    try:
        before = path.stat()
    except FileNotFoundError:
        return
    now = os.fstat(descriptor)
    if (before.st_uid, before.st_gid) != (now.st_uid, now.st_gid):
        os.fchown(descriptor, before.st_uid, before.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(now.st_mode) | _group_access(before))
