"""Keep TCP segments small enough for a tunnel that drops larger packets without an ICMP error."""

import socket
from contextlib import suppress
from typing import Final

#: The largest TCP segment between hosts of a cluster. With its headers it fits 1,280 bytes, IPv6's minimum MTU, which
#: every usual tunnel passes. A smaller value would only cost more packets.
SEGMENT_BYTES_MAX: Final = 1220


def limit_segments(handle: socket.socket) -> None:
    """Limit the segments of a socket that has not connected yet, or of all connections that a listener accepts.

    TCP's handshake announces the limit, so it applies in both directions, whatever runs at the other end.
    """
    with suppress(OSError):  # systems other than Linux may reject this before a connection exists
        handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES_MAX)
