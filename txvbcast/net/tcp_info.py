"""Read the counters of a TCP connection from Linux's ``TCP_INFO``."""

import socket
import struct
import sys
from typing import Final, NamedTuple

#: The fields of :class:`TcpInfo` within ``struct tcp_info`` of ``linux/tcp.h``, which only ever grows at its end.
_FIELDS: Final = struct.Struct("=3xB12xI4xI40xII24xI16xQQ16xI36xI28xII")


class TcpInfo(NamedTuple):
    """Fields of ``struct tcp_info``, under the kernel's names. Times are in microseconds."""

    probes: int
    snd_mss: int
    unacked: int
    rtt: int
    rttvar: int
    total_retrans: int
    bytes_acked: int
    bytes_received: int
    data_segs_in: int
    delivered: int
    rcv_ooopack: int
    snd_wnd: int

    @property
    def awaits_ack(self) -> bool:
        """Whether the other host owes an acknowledgement. One whose process does not read has closed its window."""
        return self.probes > 1 or (self.snd_wnd > 0 and (self.unacked > 0 or self.probes > 0))

    @property
    def round_trip_s(self) -> float:
        """The smoothed round-trip time plus its mean deviation, in seconds."""
        return (self.rtt + self.rttvar) / 1e6


def tcp_info(connection: socket.socket | None) -> TcpInfo | None:
    """Return the counters of a connection, or None if it is closed or the system is not Linux 5.4 or later."""
    if connection is None or sys.platform != "linux":
        return None
    try:
        info = TcpInfo._make(_FIELDS.unpack(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _FIELDS.size)))
    except OSError, struct.error:
        return None
    return info if info.data_segs_in else None  # sandboxes that imitate Linux may leave the counters at zero
