"""What one client may ask of the port of the etcd interface."""

from __future__ import annotations

import attrs


@attrs.frozen
class Limits:
    """Bounds, each for what its name says.

    :ivar message_bytes_max: of a request.  As in etcd, there are 512 KiB beyond what a write may have, so that one
        that is a little too large is told so.
    :ivar streams_max: calls that may be under way on one connection.
    :ivar connections_max: that calls may be under way on; some more may be there besides.
    """

    message_bytes_max: int = 5 << 19
    streams_max: int = 1000
    connections_max: int = 1024
