"""Create files that only their owner can read."""

import os


def open_private(path: str, flags: int) -> int:
    """Open ``path``, creating it with mode 0600.  Pass this function as the ``opener`` of :func:`open`."""
    return os.open(path, flags, 0o600)
