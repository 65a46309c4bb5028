"""Random numbers that differ between two resumptions of the same VM snapshot."""

import os
import time
from base64 import urlsafe_b64encode
from typing import Final

#: The largest generated lease ID. Every JSON parser can represent integers up to this value exactly.
GENERATED_LEASE_ID_MAX: Final = (1 << 53) - 1


def fresh_random() -> int:
    """Return 63 random bits.

    Without a VM generation ID, the kernel's generator repeats its output after a revert until it is next reseeded.
    The time in nanoseconds is therefore mixed in.
    """
    return int.from_bytes(os.urandom(8), "big") >> 1 ^ time.monotonic_ns()


def new_lease_id() -> int:
    """Return a lease ID that is almost certainly unused. A counter would repeat IDs after a VM revert."""
    return fresh_random() % GENERATED_LEASE_ID_MAX + 1


def fresh_bytes(count: int) -> bytes:
    """Return ``count`` random bytes, with the time mixed in as by :func:`fresh_random`."""
    return (int.from_bytes(os.urandom(count), "big") ^ time.monotonic_ns() % (1 << 8 * count)).to_bytes(count, "big")


def fresh_token(count: int) -> str:
    """Return :func:`fresh_bytes` as a URL-safe string."""
    return urlsafe_b64encode(fresh_bytes(count)).rstrip(b"=").decode()
