"""Flow control for a node that streams its log or a snapshot to a peer.

The sender keeps a window of bytes in flight, and each of the peer's requests acknowledges the responses before its
position. As in TCP BBR, the window follows the measured delivery rate and the shortest round trip. A stream therefore
fills a fast link, but builds no long queue in front of the heartbeats and commits on a slow one.

Time only sets the pace. The receiver checks every response as it would without a stream.

On a slow link, a large message can take longer than the timeout of a fetch, and a second copy would only congest the
link further. A node therefore keeps waiting while its response is arriving, and a source repeats one only after a link
probe has shown that the first copy has arrived.

Under TLS, a frame's header is unreadable until 16 KiB have arrived. On a very thin link, a large write can therefore
still be sent twice.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from itertools import islice, takewhile
from math import inf

import attrs
import msgspec

from txvbcast.core.base.journal import payload_bytes
from txvbcast.wire.messages import Entry, Fetch, FetchSnapshot, SnapshotChunk

#: The limits and the initial size of the window, which are rough choices. The window starts small, because all of it
#: may queue in front of heartbeats on a thin link. The maximum limits the memory per stream, and fills a gigabit link
#: with round trips of up to about 60 ms.
IN_FLIGHT_BYTES_MIN = 8 << 10
IN_FLIGHT_BYTES_MAX = 8 << 20
IN_FLIGHT_BYTES_INITIAL = 32 << 10
#: The maximum number of unacknowledged responses, each of which is a disk write on the receiver.
IN_FLIGHT_RESPONSES_MAX = 64
#: A response takes up this part of the window, so that reading, sending, writing and applying overlap.
RESPONSES_PER_WINDOW = 4
#: The maximum size of a response, unless a single entry is larger. Other messages on the link wait for it.
RESPONSE_BYTES_MAX = 512 << 10
#: The maximum size of one read of the log. A read waits for the source's current write, so it serves several responses.
READ_BYTES_MAX = 4 << 20
#: The size that a stream counts for an entry, besides its payload.
ENTRY_OVERHEAD_BYTES = 128
#: The queueing delay that a stream may cause, or the shortest round trip if that is longer.
QUEUE_DELAY_S = 0.025
#: The highest delivery rate counts for one to two such periods, so that a stall on either node does not slow a stream.
RATE_PERIOD_S = 1.0
#: A period also lasts at least this many of the shortest round trips.
RATE_PERIOD_ROUND_TRIPS = 2
#: A peer may take this many of its shortest round trips, which include a disk write, before it counts as idle.
IDLE_ROUND_TRIPS = 4
#: Acknowledgements that arrive within this part of the shortest round trip are taken to follow the same disk write.
SAME_WRITE_ROUND_TRIPS = 0.05


@attrs.frozen
class InFlight:
    """An unacknowledged response.

    :ivar end: the position after it.
    :ivar total_bytes: the bytes that were in flight once it was sent.
    """

    end: int
    size_bytes: int
    total_bytes: int
    sent_s: float


@attrs.frozen
class Offer:
    """A record of the snapshot whose first chunk answered a request, so that a repeated request gets the same one.

    :ivar seq: the last entry that the snapshot covers.
    """

    request: Fetch | FetchSnapshot
    name: str
    seq: int
    sent_s: float

    def answers(self, request: Fetch | FetchSnapshot, compacted: int) -> bool:
        """Return whether this snapshot is also the response to ``request``, if the log begins after ``compacted``.

        While the first chunk is on its way, late entries from an earlier source can advance the peer's requests.
        """
        if isinstance(request, Fetch) and _is_same_data(request, self.request):
            return request == self.request or request.first <= min(self.seq, compacted)
        return request == self.request


@attrs.define(eq=False)
class Window:
    """The number of bytes that may be in flight to one peer.

    :ivar shortest_s: the shortest time from a response to its acknowledgement, which is the time without queueing.
    :ivar rates: the highest delivery rates of the previous and the current period, in bytes per second.
    :ivar period_s: when the current period began.
    :ivar acknowledged_s: when the latest acknowledgement arrived.
    """

    size_bytes: int = IN_FLIGHT_BYTES_INITIAL
    shortest_s: float = inf
    rates: tuple[float, float] = (0.0, 0.0)
    period_s: float = -inf
    acknowledged_s: float = -inf

    def on_acknowledged(self, response: InFlight, now_s: float) -> None:
        """Adjust the window to an acknowledged response. It at most doubles in one round trip."""
        took_s = max(now_s - response.sent_s, 1e-6)
        # A delay that remains at the minimum window has another cause, and must not starve the stream.
        self.shortest_s = took_s if self.size_bytes <= IN_FLIGHT_BYTES_MIN else min(self.shortest_s, took_s)
        if now_s - self.acknowledged_s < SAME_WRITE_ROUND_TRIPS * self.shortest_s:
            # The response has waited for the receiver's previous write, which is no sign of a full link.
            took_s = max(self.shortest_s, took_s - self.shortest_s)
        self.acknowledged_s = now_s
        if now_s - self.period_s >= max(RATE_PERIOD_S, RATE_PERIOD_ROUND_TRIPS * self.shortest_s):
            self.rates, self.period_s = (self.rates[1], 0.0), now_s
        self.rates = self.rates[0], max(self.rates[1], response.total_bytes / took_s)
        wanted = round(max(self.rates) * (self.shortest_s + max(QUEUE_DELAY_S, self.shortest_s)))
        self.size_bytes = max(
            IN_FLIGHT_BYTES_MIN, min(wanted, self.size_bytes + response.size_bytes, IN_FLIGHT_BYTES_MAX)
        )


@attrs.define(eq=False)
class Stream:
    """The responses that one peer is being sent. A position is a seq, or a byte offset in a snapshot.

    :ivar next: the request that the next response answers. The peer has not sent it yet if responses are in flight.
    :ivar asked_s: when the peer's latest request arrived.
    :ivar acknowledged: the position before the first response in flight.
    :ivar offer: the snapshot that is being sent, until the peer asks for other data or ten timeouts pass.
    :ivar snapshot_bytes: the size of the snapshot that is being sent, once it is known.
    :ivar read_began_s: when the latest read began.
    :ivar read_took_s: how long the read of the latest snapshot chunk took.
    :ivar unsent: the entries that were read ahead of the window, and ``unsent_bytes`` their size.
    :ivar probed_s: when this node last asked the link to confirm a delivery.
    :ivar delivered_s: the peer has handled the responses that were sent up to this time.
    """

    next: Fetch | FetchSnapshot
    asked_s: float
    window: Window
    acknowledged: int
    offer: Offer | None = None
    in_flight: deque[InFlight] = attrs.field(factory=deque)
    snapshot_bytes: int = 0
    read_began_s: float = 0.0
    read_took_s: float = 0.0
    unsent: deque[Entry] = attrs.field(factory=deque)
    unsent_bytes: int = 0
    probed_s: float = -inf
    delivered_s: float = -inf

    @property
    def _limit_bytes(self) -> int:
        return min(self.window.size_bytes, self.next.window_bytes or 0)

    @property
    def _in_flight_bytes(self) -> int:
        return sum(response.size_bytes for response in self.in_flight)

    @property
    def response_bytes(self) -> int:
        """The size limit of the next response."""
        return max(1, min(self._limit_bytes // RESPONSES_PER_WINDOW, RESPONSE_BYTES_MAX))

    @property
    def chunk_bytes(self) -> int:
        """The size limit of the next snapshot chunk. Each takes a read, so slow reads must fill the whole window."""
        is_slow = self.read_took_s > QUEUE_DELAY_S
        return min(self._limit_bytes, RESPONSE_BYTES_MAX) if is_slow else self.response_bytes

    @property
    def _read_bytes(self) -> int:
        return min(2 * self._limit_bytes, READ_BYTES_MAX)

    @property
    def responses_per_read(self) -> int:
        """The number of responses for which to read entries. They fill the window even if it doubles meanwhile."""
        return max(1, self._read_bytes // self.response_bytes)

    @property
    def needs_entries(self) -> bool:
        """Whether to read more of the log, so that an acknowledgement need not wait for the disk."""
        return self.unsent_bytes < self._read_bytes

    @property
    def next_read(self) -> Fetch | FetchSnapshot:
        """The request for the first data that is neither sent nor read."""
        return _at(self.next, self.unsent[-1].seq + 1 if self.unsent else position(self.next))

    @property
    def has_room(self) -> bool:
        """Whether the window allows another response."""
        return self._in_flight_bytes < self._limit_bytes and len(self.in_flight) < IN_FLIGHT_RESPONSES_MAX

    def was_idle(self, now_s: float, timeout_s: float) -> bool:
        """Return whether the peer has been silent for ``timeout_s`` longer than the disks and the link explain."""
        active_s = max(self.asked_s, self.in_flight[-1].sent_s) if self.in_flight else self.asked_s
        return now_s - active_s > timeout_s + IDLE_ROUND_TRIPS * self.window.shortest_s

    def is_repeated_by(self, request: Fetch | FetchSnapshot) -> bool:
        """Return whether ``request`` asks for responses that are in flight, and acknowledges none."""
        return bool(self.in_flight) and _is_same_data(request, self.next) and position(request) <= self.acknowledged

    def acknowledge(self, request: Fetch | FetchSnapshot, now_s: float) -> bool:
        """Release the responses before the position of ``request``.

        :returns: False if the request does not continue this stream, which must then start over from it.
        """
        reached, sent = position(request), position(self.next)
        if not _is_same_data(request, self.next) or not self.acknowledged < reached <= sent:
            return False
        if isinstance(request, FetchSnapshot) and all(response.end != reached for response in self.in_flight):
            return False  # the peer has chunks of an earlier stream, and accepts none that overlap them
        while self.in_flight and self.in_flight[0].end <= reached:
            self.window.on_acknowledged(self.in_flight.popleft(), now_s)
        self.next, self.acknowledged, self.asked_s = _at(request, sent), reached, now_s
        return True

    def on_entries_read(self, entries: Sequence[Entry]) -> None:
        """Keep the entries that answer :attr:`next_read` until the window has room for them."""
        self.unsent += entries
        self.unsent_bytes += sum(map(stream_bytes, entries))

    def take_response(self, count_max: int) -> tuple[Entry, ...]:
        """Remove and return the entries of the next response, if any are read and requested."""
        last = self.next.last if isinstance(self.next, Fetch) else 0
        requested = takewhile(lambda entry: entry.first <= last, self.unsent)
        part = first_entries(islice(requested, count_max), self.response_bytes)
        for _ in part:
            self.unsent_bytes -= stream_bytes(self.unsent.popleft())
        return part

    def on_entries_sent(self, last: int, size_bytes: int, now_s: float) -> None:
        """Record a response with the entries up to seq ``last``."""
        self.next = _at(self.next, last + 1)
        self.in_flight.append(InFlight(last + 1, size_bytes, self._in_flight_bytes + size_bytes, now_s))

    def on_chunk_sent(self, chunk: SnapshotChunk, now_s: float) -> None:
        """Record a response with a snapshot chunk. The first chunk of a snapshot replaces what was being sent."""
        name, size_bytes = chunk.name, len(chunk.data)
        if not chunk.offset:
            self.in_flight.clear()
            self.acknowledged = 0
            if self.offer is None or self.offer.name != name:
                self.offer = Offer(self.next, name, chunk.seq, now_s)
        end, request = chunk.offset + size_bytes, self.next
        self.next = FetchSnapshot(request.epoch, request.log_epoch, name, end, request.window_bytes)
        self.snapshot_bytes, self.read_took_s = chunk.size, now_s - self.read_began_s
        self.in_flight.append(InFlight(end, size_bytes, self._in_flight_bytes + size_bytes, now_s))


def stream_bytes(entry: Entry) -> int:
    """Return the size that a window counts for an entry."""
    return payload_bytes(entry) + ENTRY_OVERHEAD_BYTES


def first_entries(entries: Iterable[Entry], bytes_max: int) -> tuple[Entry, ...]:
    """Return the first of ``entries``, and as many further ones as fit in ``bytes_max``."""
    part: list[Entry] = []
    for entry in entries:
        bytes_max -= stream_bytes(entry)
        if part and bytes_max < 0:
            break
        part.append(entry)
    return tuple(part)


def position(request: Fetch | FetchSnapshot) -> int:
    """Return the seq or the byte offset at which the response to ``request`` begins."""
    return request.first if isinstance(request, Fetch) else request.offset


def _at(request: Fetch | FetchSnapshot, at: int) -> Fetch | FetchSnapshot:
    if isinstance(request, Fetch):
        return msgspec.structs.replace(request, first=at)
    return msgspec.structs.replace(request, offset=at)


def _is_same_data(one: Fetch | FetchSnapshot, other: Fetch | FetchSnapshot) -> bool:
    """Return whether two requests are for the same log, or for the same snapshot."""
    names = [request.name if isinstance(request, FetchSnapshot) else None for request in (one, other)]
    return (one.epoch, one.log_epoch, names[0]) == (other.epoch, other.log_epoch, names[1])
