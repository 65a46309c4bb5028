"""Resource limits of the etcd API port."""

import attrs

from txvbcast.config import LimitsConfig


def request_bytes_max(payload_bytes_max: int) -> int:
    """Return the maximum size of a request on a node with the given ``limits.payload``.

    As in etcd, it is 512 KiB above the limit for a write, so that a slightly oversized write gets the specific "request
    is too large" error. A limit below the default does not lower it, because it also applies to reads.
    """
    return max(payload_bytes_max, LimitsConfig().payload) + (512 << 10)


@attrs.frozen
class Limits:
    """Limits on request size, concurrent calls and connections.

    :ivar message_bytes_max: the maximum size of a request.
    :ivar streams_max: the maximum number of concurrent calls on one connection.
    :ivar connections_max: the maximum number of connections with calls in progress. A few more are allowed for probes
        and short calls.
    """

    message_bytes_max: int = request_bytes_max(LimitsConfig().payload)
    streams_max: int = 1000
    connections_max: int = 1024
