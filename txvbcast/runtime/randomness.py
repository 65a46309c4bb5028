"""Random numbers that differ between two resumptions of the same VM snapshot."""

from __future__ import annotations

import os
import time


def fresh_random() -> int:
    """Return 63 random bits.

    Without a VM generation ID, the kernel's generator repeats its output after a revert until it is next reseeded.
    The time in nanoseconds is therefore mixed in.
    """
    return int.from_bytes(os.urandom(8), "big") >> 1 ^ time.monotonic_ns()
