"""Name this process as the holder of a lock."""

import os
import socket


def describe_holder() -> str:
    """Return a description of this process, to show to other clients that are waiting for a lock that it holds."""
    return f"{socket.gethostname()}, process {os.getpid()}"
