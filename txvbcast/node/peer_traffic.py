"""Count the traffic with each peer, and measure the round-trip time of the master's heartbeats."""

from collections import defaultdict
from collections.abc import Callable
from typing import Final

import attrs
import msgspec

from txvbcast.runtime.histogram import Histogram, doubling
from txvbcast.wire.messages import Heartbeat, HeartbeatReply

#: The number of unanswered heartbeats whose times are kept for each peer.
UNANSWERED_MAX: Final = 64

_BOUNDS_S: Final = doubling(0.0001, 16)


@attrs.define
class PeerCounters:
    """The traffic with one peer, on links and in datagrams.

    :ivar unlinked_heartbeats: the number of heartbeats that were due while there was no link to the peer.
    :ivar unanswered: the time at which each recent heartbeat was sent, by its epoch and number.
    :ivar unreplied: the first heartbeat that has arrived from the peer since this node's last reply.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    unlinked_heartbeats: int = 0
    round_trips: Histogram = attrs.field(factory=lambda: Histogram(_BOUNDS_S))
    unanswered: dict[tuple[int, int], float] = attrs.field(factory=dict)
    unreplied: Heartbeat | None = None


class PeerTraffic:
    """The counters of all peers. A peer's announced absence counts neither as a failure nor as a slow round trip.

    :param seconds: a monotonic clock.
    :param is_absent: returns whether a member is in an announced absence.
    :ivar peers: the counters by node ID.
    """

    def __init__(self, seconds: Callable[[], float], is_absent: Callable[[int], bool] = lambda node_id: False) -> None:
        self.peers: defaultdict[int, PeerCounters] = defaultdict(PeerCounters)
        self._is_absent = is_absent
        self._seconds = seconds

    def on_heartbeat(self, peer: int, heartbeat: Heartbeat, is_linked: bool) -> None:
        """Note a heartbeat that is being sent to ``peer``."""
        counters = self.peers[peer]
        if self._is_absent(peer):
            counters.unanswered.clear()
        elif not is_linked:
            counters.unlinked_heartbeats += 1
        else:
            counters.unanswered[heartbeat.epoch, heartbeat.beat] = self._seconds()
            if len(counters.unanswered) > UNANSWERED_MAX:
                del counters.unanswered[next(iter(counters.unanswered))]

    def on_reply(self, peer: int, reply: HeartbeatReply) -> None:
        """Record the round-trip times of the heartbeats that ``reply`` responds to."""
        counters = self.peers[peer]
        for beat in range(reply.beat - min(reply.skipped or 0, UNANSWERED_MAX), reply.beat + 1):
            sent_s = counters.unanswered.pop((reply.epoch, beat), None)
            if sent_s is not None:
                counters.round_trips.observe(self._seconds() - sent_s)

    def on_heartbeat_received(self, peer: int, heartbeat: Heartbeat) -> None:
        """Note a heartbeat that has arrived from ``peer``."""
        counters = self.peers[peer]
        if counters.unreplied is None or counters.unreplied.epoch != heartbeat.epoch:
            counters.unreplied = heartbeat

    def with_skipped(self, peer: int, reply: HeartbeatReply) -> HeartbeatReply:
        """Return ``reply`` with the number of heartbeats that it also answers, whose delay the master must count."""
        counters = self.peers[peer]
        first, counters.unreplied = counters.unreplied, None
        if first is None or first.epoch != reply.epoch or first.beat >= reply.beat:
            return reply
        return msgspec.structs.replace(reply, skipped=reply.beat - first.beat)
