"""The time at which a user's certificate was issued, which decides whether a removal of that user has withdrawn it.

A validity period has only whole seconds, so the serial number holds a marker, the Unix time in microseconds, and random
bits. Unlike a new extension, that needs nothing from a client's TLS library.
"""

import datetime
import secrets
from typing import Final

from cryptography import x509
from cryptography.x509.oid import ExtensionOID

_MARKER: Final = int.from_bytes(b"vbc1")
_TIME_BITS: Final = 56
_RANDOM_BITS: Final = 72
_EPOCH: Final = datetime.datetime.fromtimestamp(0, datetime.UTC)

#: The extensions of a certificate from txvbcast 0.13.0 and earlier, in order, and the time by which it is backdated.
_EARLIER_EXTENSIONS: Final = (
    ExtensionOID.SUBJECT_KEY_IDENTIFIER,
    ExtensionOID.BASIC_CONSTRAINTS,
    ExtensionOID.KEY_USAGE,
    ExtensionOID.EXTENDED_KEY_USAGE,
    ExtensionOID.SUBJECT_ALTERNATIVE_NAME,
    ExtensionOID.AUTHORITY_KEY_IDENTIFIER,
)
_EARLIER_BACKDATED: Final = datetime.timedelta(days=2)


def unix_us(time: datetime.datetime) -> int:
    """Convert a timezone-aware time to microseconds since the Unix epoch."""
    return (time - _EPOCH) // datetime.timedelta(microseconds=1)


def serial_number(issued_us: int) -> int:
    """Return a random serial number that records a time of issue."""
    return (_MARKER << _TIME_BITS | issued_us) << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)


def issued_us_of(certificate: x509.Certificate) -> int:
    """Return when txvbcast issued a user's certificate, or 0 if another program did, whose backdating is unknown."""
    marker, issued_us = divmod(certificate.serial_number >> _RANDOM_BITS, 1 << _TIME_BITS)
    if marker == _MARKER:
        return issued_us
    if tuple(each.oid for each in certificate.extensions) == _EARLIER_EXTENSIONS:
        return max(0, unix_us(certificate.not_valid_before_utc + _EARLIER_BACKDATED))
    return 0
