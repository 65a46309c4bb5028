"""Read and write private keys and certificates as PEM files."""

from __future__ import annotations

import contextlib
import os
import uuid
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from OpenSSL import crypto

from txvbcast.errors import ConfigError

#: The key types that TLS can use.
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey

#: Larger files are rejected without being parsed.
FILE_BYTES_MAX: Final = 1 << 20

#: The exceptions that parsing a corrupt certificate can raise.
_PARSE_ERRORS: Final = (
    ValueError,
    UnsupportedAlgorithm,
    crypto.Error,
    x509.DuplicateExtension,
    x509.InvalidVersion,
    x509.UnsupportedGeneralNameType,
)

#: The mode bits for group and others.
_OTHERS: Final = 0o077


def write_key(path: Path, key: PrivateKey) -> None:
    """Atomically write a private key file that only its owner can access.

    :raises ConfigError: if the file cannot be written. An existing file is then unchanged.
    """
    _write(path, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600)


def write_certificates(path: Path, certificates: Iterable[x509.Certificate]) -> None:
    """Atomically write certificates to one file, in the given order.

    :raises ConfigError: if the file cannot be written. An existing file is then unchanged.
    """
    _write(path, b"".join(certificate.public_bytes(Encoding.PEM) for certificate in certificates), 0o644)


def read_key(path: Path) -> PrivateKey:
    """Read a private key from a file that only its owner can access.

    :raises ConfigError: if the file is unusable. The message says why, and how to fix it.
    """
    content = _read(path, "private key", _OTHERS)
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
        certificates = tuple(x509.load_pem_x509_certificates(content))
        for certificate in certificates:
            _parse_fully(certificate)
    except _PARSE_ERRORS as error:
        raise ConfigError(
            f"{path}: contains no PEM certificate, or a corrupt one; specify the certificate file"
        ) from error
    return certificates


def _parse_fully(certificate: x509.Certificate) -> None:
    """Parse the certificate fields that ``cryptography`` parses lazily, so that a corrupt certificate fails now.

    OpenSSL has its own parser, so it checks the certificate too.
    """
    certificate.public_key()
    certificate.extensions  # noqa: B018 - raises
    crypto.X509.from_cryptography(certificate)


def _read(path: Path, what: str, forbidden: int = 0) -> bytes:
    """Read a key or certificate file.

    :param what: the kind of content, for error messages.
    :param forbidden: mode bits that must not be set on the file.
    """
    try:
        with path.open("rb") as file:
            mode = os.fstat(file.fileno()).st_mode
            if mode & forbidden:
                raise ConfigError(f"{path}: the {what} is accessible to other users; run chmod 600 {path}")
            content = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        raise ConfigError(f"{path}: no such file; correct the path, or put the {what} there") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot read the {what}: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"{path}: is larger than {FILE_BYTES_MAX} bytes, too large for a {what}")
    return content


def _write(path: Path, content: bytes, mode: int) -> None:
    """Replace a file atomically, and preserve its owner and group."""
    temporary = path.with_name(f"vbcast-{uuid.uuid4().hex}.part")
    try:
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
        with open(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            _keep_owner(descriptor, path)
            os.fsync(descriptor)
        temporary.replace(path)
    except OSError as error:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise ConfigError(f"{path}: cannot be written: {error.strerror}") from error


def _keep_owner(descriptor: int, path: Path) -> None:
    """Copy the owner and group of the file being replaced, so that the node can read files that root renews."""
    try:
        before = path.stat()
    except FileNotFoundError:
        return
    now = os.fstat(descriptor)
    if (before.st_uid, before.st_gid) != (now.st_uid, now.st_gid):
        os.fchown(descriptor, before.st_uid, before.st_gid)
