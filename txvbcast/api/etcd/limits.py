"""Resource limits of the etcd API port."""

from __future__ import annotations

import attrs


@attrs.frozen
class Limits:
    """Limits on request size, concurrent calls and connections.

    :ivar message_bytes_max: the maximum size of a request. As in etcd, this is 512 KiB above the limit for a write, so
        that a slightly oversized write gets the specific "request is too large" error.
    :ivar streams_max: the maximum number of concurrent calls on one connection.
    :ivar connections_max: the maximum number of connections with calls in progress. A few idle connections are allowed
        in addition.
    """

    message_bytes_max: int = 5 << 19
    streams_max: int = 1000
    connections_max: int = 1024
