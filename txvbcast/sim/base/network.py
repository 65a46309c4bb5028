"""A simulated network with ordered links that can break and datagrams that can be lost."""

import hashlib
import struct
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from random import Random
from typing import Any, Protocol

import attrs

from txvbcast.core.base.inputs import Identity, KnownDisk
from txvbcast.node.link_monitor import LinkSample
from txvbcast.sim.base.clock import SimClock
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.datagram import decode_datagram, encode_datagram
from txvbcast.wire.messages import Message

CLUSTER_ID = "simulated"

#: The size of a full packet, and the size above which a path with a wrong MTU drops one.
PACKET_BYTES = 1500
SMALL_PACKET_BYTES = 1200
#: The size of a link probe.
PROBE_BYTES = 20
#: TCP's first retransmission timeout, which doubles with each attempt, and its limit.
RETRANSMIT_S = 0.2
RETRANSMIT_S_MAX = 120.0
#: The longest turn of one connection on a link with a limited inbound bandwidth.
TURN_S = 0.01
#: The size of a full TLS record. A process can read nothing of a record until all of it has arrived.
RECORD_BYTES = 16384

_DIGEST_HEADER = struct.Struct("<dHH?")


@attrs.frozen
class Conditions:
    """The quality of the network. Delays are in seconds, and probabilities range from 0 to 1.

    :ivar datagram_late: the probability that a datagram is delayed, so that later ones overtake it.
    :ivar late_s: the maximum extra delay of such a datagram.
    :ivar link_break: the probability that sending a message breaks its link.
    :ivar reconnect_s: the delay before a broken link is dialled again.
    """

    delay_min_s: float = 0.0001
    delay_max_s: float = 0.001
    datagram_loss: float = 0.0
    datagram_copy: float = 0.0
    datagram_late: float = 0.0
    late_s: float = 0.5
    link_break: float = 0.0
    reconnect_s: float = 0.05


class Host(Protocol):
    """The interface through which the simulated network calls a node."""

    node_id: int
    running: bool
    frozen: bool
    loses_packets: bool

    def deliver(self, handle: Callable[..., None], *args: Any) -> None:
        """Call ``handle`` for incoming data now or, if the process is frozen, when it resumes."""

    def deliver_datagram(self, handle: Callable[..., None], *args: Any) -> None:
        """Call ``handle`` for an incoming datagram.

        If the process is frozen, the call is postponed until it resumes. The process may then discard the datagram.
        """

    def on_message(self, peer: int, message: Message) -> None:
        """Handle a message from a peer."""

    @property
    def is_listening(self) -> bool:
        """Whether the host accepts and opens links, and receives datagrams."""

    def identity(self) -> Identity:
        """Return the identity that this host presents on a new link."""

    def refuses(self, peer: int, identity: Identity) -> bool:
        """Return whether this host rejects a link to the peer with this identity."""

    def conflict(self, peer: int, identity: Identity) -> str | None:
        """Return why the peer's log conflicts with this host's, or None."""

    def on_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        """Handle a link that was rejected because the peer's log conflicts with this host's."""

    def dismisses(self, peer: int) -> bool:
        """Return whether this host would notify ``peer`` that the peer has been removed from the cluster."""

    def on_dismissal(self) -> None:
        """Handle the notice that this host was removed from the cluster."""

    def known_disks(self) -> Mapping[str, KnownDisk]:
        """Return what the peers' disks have reported to this host so far."""

    def on_link(self, peer: int, identity: Identity, known: Mapping[str, KnownDisk]) -> None:
        """Handle a newly opened link, given the result of :meth:`known_disks` from before the peer sent Hello."""

    def on_link_lost(self, peer: int, reason: str) -> None:
        """Handle the loss of a link."""

    def on_refused(self, peer: int) -> None:
        """Handle a refused connection to a peer's address."""


@attrs.define(eq=False)
class Flow:
    """One direction of a connection.

    :ivar sent: the number of bytes written.
    :ivar arrived: the number of bytes that have reached the receiver's host, whether or not its process runs.
    :ivar offered: the number of bytes that have reached its inbound bandwidth limit.
    :ivar admitted: the number of bytes that have passed that limit.
    :ivar last_arrival_s: when the last message is due.
    :ivar transmitted_s: when it will have passed the sender's bandwidth limit.
    :ivar lost: the size, handler and arguments of the messages that await retransmission or that limit.
    :ivar pending: the size, class and due time of the messages that have not arrived. A probe has no class.
    :ivar is_dropped: whether a firewall has forgotten the connection, and drops these packets.
    :ivar is_closed: whether the receiver has closed the connection, but its reset was lost.
    """

    sender: int
    receiver: Host
    decoder: FrameDecoder[Message] = attrs.field(factory=FrameDecoder)
    sent: int = 0
    arrived: int = 0
    offered: int = 0
    admitted: int = 0
    last_arrival_s: float = 0.0
    transmitted_s: float = 0.0
    lost: deque[tuple[int, Callable[..., None], tuple[Any, ...]]] = attrs.field(factory=deque)
    pending: deque[tuple[int, type | None, float]] = attrs.field(factory=deque)
    is_dropped: bool = False
    is_closed: bool = False


@attrs.define(eq=False)
class SimLink:
    """The connection between a pair of nodes.

    :ivar flows: the two directions of the latest connection, by the ID of their receiver.
    :ivar unaware: the number of sides that have not yet noticed a break. The link reopens only when this is 0.
    """

    up: bool = False
    unaware: int = 0
    flows: dict[int, Flow] = attrs.field(factory=dict)


class SimNetwork:
    """A network that carries frames and datagrams between hosts, using the real codec.

    :param on_delivery: callbacks that receive each delivered message and the time at which it was sent.
    :ivar cut: the (sender, receiver) pairs whose traffic is dropped. Sending a frame there breaks the link.
    :ivar clogged: for each stalled pair, the time until which its traffic is held back.
    :ivar slow_s: the extra delay of each slow pair.
    :ivar bytes_per_s: the bandwidth of each host that has a limit. All that it sends shares one queue.
    :ivar inbound_bytes_per_s: the bandwidth that the connections to a host share in turns. Datagrams do not wait,
        because TCP keeps a backlog at the sender.
    :ivar without_udp: the hosts whose datagrams are dropped, in both directions.
    :ivar refused: the pairs between which a firewall refuses connections.
    :ivar without_tcp: the hosts with which no connection can be opened, while their datagrams pass.
    :ivar throttled: the hosts that run only in slices. They complete a handshake without running at the same instant.
    :ivar small_mtu: the hosts whose large packets are dropped, in both directions.
    """

    def __init__(
        self,
        clock: SimClock,
        random: Random,
        conditions: Conditions,
        on_delivery: Sequence[Callable[[int, int, float, Message, bool], None]] = (),
    ) -> None:
        self.clock = clock
        self.random = random
        self.conditions = conditions
        self.cut: set[tuple[int, int]] = set()
        self.clogged: dict[tuple[int, int], float] = {}
        self.slow_s: dict[tuple[int, int], float] = {}
        self.bytes_per_s: dict[int, float] = {}
        self._busy_until_s: dict[int, float] = {}
        self.inbound_bytes_per_s: dict[int, float] = {}
        self._next_turn_s: dict[int, float] = {}
        self.without_udp: set[int] = set()
        self.refused: set[tuple[int, int]] = set()
        self.without_tcp: set[int] = set()
        self.throttled: set[int] = set()
        self.small_mtu: set[int] = set()
        self.hosts: dict[int, Host] = {}
        self._links: dict[tuple[int, int], SimLink] = {}
        self._on_delivery = on_delivery
        self._is_started = False
        self._digest = hashlib.blake2b(digest_size=16)

    def add(self, host: Host) -> None:
        """Add a host, or replace it with its next incarnation."""
        self.hosts[host.node_id] = host
        for other in self.hosts:
            pair = self._pair(host.node_id, other)
            if other != host.node_id and pair not in self._links:
                self._links[pair] = SimLink()
                if self._is_started:
                    self.clock.post(self._delay(), self._try, pair)

    def reset_stale_link(self, host: Host, peer: int, after_s: float) -> None:
        """Let a reverted host find out later that a link in its memory is gone. Until then, it gets no new one."""
        link = self._links[self._pair(host.node_id, peer)]
        link.unaware += 1
        self.clock.post(after_s, self._report_lost, link, host, peer, "the connection was reset")

    def start(self) -> None:
        """Start opening links between all hosts."""
        self._is_started = True
        for pair in sorted(self._links):
            self.clock.post(self._delay(), self._try, pair)

    def digest(self) -> str:
        """Return a hex hash of every byte sent, with its sender, receiver and time.

        Identical runs have the same hash.
        """
        return self._digest.hexdigest()

    # --- links ---------------------------------------------------------------------------

    @staticmethod
    def _pair(one: int, other: int) -> tuple[int, int]:
        return (one, other) if one < other else (other, one)

    def _delay(self) -> float:
        conditions = self.conditions
        return conditions.delay_min_s + self.random.random() * (conditions.delay_max_s - conditions.delay_min_s)

    def _try(self, pair: tuple[int, int]) -> None:
        link = self._links[pair]
        if link.up and not link.flows[pair[1]].is_closed:  # only the node with the higher ID dials
            return
        one, other = (self.hosts[node_id] for node_id in pair)
        run = all(host.is_listening and (not host.frozen or host.node_id in self.throttled) for host in (one, other))
        able = run and self.without_tcp.isdisjoint(pair)
        if link.up and able and not self._is_cut(pair):
            self.break_link(*pair, "replaced by a newer connection")
            return
        if not able or link.unaware or self._is_cut(pair) or self._is_unwanted(one, other):
            self.clock.post(self.conditions.reconnect_s, self._try, pair)
            return
        link.up = True
        link.flows = {one.node_id: Flow(other.node_id, one), other.node_id: Flow(one.node_id, other)}
        for host, peer in ((one, other), (other, one)):
            self._transmit(
                link, link.flows[host.node_id], 0, host.on_link, peer.node_id, peer.identity(), host.known_disks()
            )

    def _is_unwanted(self, one: Host, other: Host) -> bool:
        """Return whether either node rejects the link.

        If the reason is diverged logs or a removed member, notify the affected nodes.
        """
        sides = ((one, other, other.identity()), (other, one, one.identity()))
        for host, peer, identity in sides:
            if reason := host.conflict(peer.node_id, identity):
                for side, sender, hello in sides:
                    side.on_diverged(sender.node_id, hello, reason)
                return True
        for host, peer, _ in sides:
            if host.dismisses(peer.node_id):
                peer.on_dismissal()
                return True
        return any(host.refuses(peer.node_id, identity) for host, peer, identity in sides)

    def _is_cut(self, pair: tuple[int, int]) -> bool:
        return pair in self.cut or (pair[1], pair[0]) in self.cut

    def _transit_s(self, sender: int, to: int, size_bytes: int, transit_s: float) -> float:
        """Return the delay of a message that is sent now, given its delay on an unimpaired network."""
        if sender in self.bytes_per_s:
            now_s = self.clock.seconds()
            sent_s = max(now_s, self._busy_until_s.get(sender, 0.0)) + size_bytes / self.bytes_per_s[sender]
            self._busy_until_s[sender] = sent_s
            transit_s += sent_s - now_s
        if self.slow_s:
            transit_s += self.slow_s.get((sender, to), 0.0)
        if self.clogged:
            transit_s = max(transit_s, self.clogged.get((sender, to), 0.0) - self.clock.seconds())
        return transit_s

    def _open_link(self, node_id: int, peer: int) -> SimLink | None:
        """Return the link between two nodes, unless it is down or ``node_id`` has closed it."""
        link = self._links.get(self._pair(node_id, peer))
        return link if link is not None and link.up and not link.flows[node_id].is_closed else None

    def _transmit(
        self,
        link: SimLink,
        flow: Flow,
        size_bytes: int,
        handle: Callable[..., None],
        *args: Any,
        jitter: bool = True,
        kind: type | None = None,
    ) -> None:
        """Schedule an in-order delivery on a link. The delivery is dropped if the link breaks first."""
        now_s, delay_s = self.clock.seconds(), self._delay() if jitter else self.conditions.delay_min_s
        transit_s = self._transit_s(flow.sender, flow.receiver.node_id, size_bytes, delay_s)
        flow.sent += size_bytes
        flow.transmitted_s = self._busy_until_s.get(flow.sender, 0.0)
        flow.last_arrival_s = max(now_s + transit_s, flow.last_arrival_s)
        flow.pending.append((size_bytes, kind, flow.last_arrival_s))
        self.clock.post(flow.last_arrival_s - now_s, self._arrive, link, flow, size_bytes, handle, args)

    def _arrive(
        self, link: SimLink, flow: Flow, size_bytes: int, handle: Callable[..., None], args: tuple[Any, ...]
    ) -> None:
        flow.offered += size_bytes
        flow.lost.append((size_bytes, handle, args))
        if len(flow.lost) == 1:
            self._deliver(link, flow, RETRANSMIT_S)

    def _deliver(self, link: SimLink, flow: Flow, retransmit_s: float) -> None:
        """Deliver a flow's messages up to the first that is lost, which is retransmitted with a backoff."""
        host = flow.receiver
        while flow.lost and link.up and link.flows[host.node_id] is flow and self.hosts[host.node_id] is host:
            size_bytes, handle, args = flow.lost[0]
            if size_bytes and self._is_lost(flow, size_bytes):
                self.clock.post(retransmit_s, self._deliver, link, flow, min(2 * retransmit_s, RETRANSMIT_S_MAX))
                return
            if flow.is_closed:
                if not self._is_lost(link.flows[flow.sender], 0):
                    self.break_link(flow.sender, host.node_id, "the connection was reset")
                return
            if host.node_id in self.inbound_bytes_per_s and flow.arrived + size_bytes > max(
                flow.admitted, flow.arrived
            ):
                self._take_turn(link, flow)
                return
            flow.lost.popleft()
            flow.pending.popleft()
            flow.arrived += size_bytes
            host.deliver(handle, *args)

    def _take_turn(self, link: SimLink, flow: Flow) -> None:
        """Pass a flow's next bytes through its receiver's bandwidth limit, after the flows that already wait."""
        to, now_s, passed = flow.receiver.node_id, self.clock.seconds(), max(flow.admitted, flow.arrived)
        bytes_per_s = self.inbound_bytes_per_s[to]
        flow.admitted = min(flow.offered, passed + max(PACKET_BYTES, round(TURN_S * bytes_per_s)))
        self._next_turn_s[to] = max(now_s, self._next_turn_s.get(to, 0.0)) + (flow.admitted - passed) / bytes_per_s
        self.clock.post(self._next_turn_s[to] - now_s, self._deliver, link, flow, RETRANSMIT_S)

    def queued_bytes(self, to: int) -> int:
        """Return the number of bytes that are on their way to a host over its links."""
        flows = [link.flows[to] for pair, link in self._links.items() if link.up and to in pair]
        return sum(flow.sent - flow.arrived for flow in flows)

    def is_throttling(self, to: int, kind: type, since_s: float) -> bool:
        """Return whether a message of this class has waited at a host's inbound bandwidth limit since ``since_s``."""
        flows = [link.flows[to] for pair, link in self._links.items() if link.up and to in pair]
        pending = (each for flow in flows if not self._is_lost(flow, PACKET_BYTES) for each in flow.pending)
        return to in self.inbound_bytes_per_s and any(each is kind and due_s <= since_s for _, each, due_s in pending)

    def _is_lost(self, flow: Flow, size_bytes: int) -> bool:
        if size_bytes > SMALL_PACKET_BYTES and not self.small_mtu.isdisjoint((flow.sender, flow.receiver.node_id)):
            return True
        return flow.is_dropped or flow.receiver.loses_packets

    def send(self, sender: int, to: int, message: Message) -> None:
        """Send a message over the link. The message is lost if the link is down or breaks before delivery."""
        link = self._open_link(sender, to)
        if link is None:
            return
        conditions = self.conditions
        if (sender, to) in self.cut or (conditions.link_break and self.random.random() < conditions.link_break):
            self.break_link(sender, to, "the connection was reset")
            return
        data, flow = encode_frame(message), link.flows[to]
        self.note(sender, to, True, data)
        self._transmit(link, flow, len(data), self._receive, flow, self.clock.seconds(), data, kind=type(message))

    def _receive(self, flow: Flow, sent_s: float, data: bytes) -> None:
        for message in flow.decoder.feed(data):
            for hook in self._on_delivery:
                hook(flow.sender, flow.receiver.node_id, sent_s, message, True)
            flow.receiver.on_message(flow.sender, message)

    def probe_link(self, sender: int, to: int, size_bytes: int, answered: Callable[[], None]) -> None:
        """Send a link probe, which the receiving process echoes. Observers do not see it, and it draws no delay."""

        def send_on(flow: Flow, handle: Callable[..., None], *args: Any) -> None:
            pair = (flow.sender, flow.receiver.node_id)
            link = self._open_link(*pair)
            if link is None or flow not in link.flows.values():
                return
            if pair in self.cut:
                self.break_link(*pair, "the connection was reset")
            else:
                self._transmit(link, flow, size_bytes, handle, *args, jitter=False)

        if link := self._open_link(sender, to):
            send_on(link.flows[to], send_on, link.flows[sender], answered)

    def sample_link(self, node_id: int, peer: int) -> LinkSample | None:
        """Return the counters of a link as the host of ``node_id`` sees them, or None if it has no link."""
        link = self._open_link(node_id, peer)
        if link is None:
            return None
        incoming, outgoing = link.flows[node_id], link.flows[peer]
        acknowledged = 0 if incoming.is_dropped else self._progress(outgoing)
        round_trip_s = self.slow_s.get((node_id, peer), 0.0) + self.slow_s.get((peer, node_id), 0.0)
        awaits_ack = incoming.is_dropped or outgoing.arrived < outgoing.sent
        readable = self._begun_bytes(incoming) // RECORD_BYTES * RECORD_BYTES
        return LinkSample(
            self._progress(incoming),
            outgoing.sent,
            acknowledged,
            awaits_ack,
            round_trip_s,
            read_bytes=incoming.arrived + readable,
            begun=incoming.pending[0][1] if readable else None,
        )

    def _begun_bytes(self, flow: Flow) -> int:
        """Return how much of a flow's next message has passed the bandwidth limits."""
        if not flow.pending:
            return 0
        size_bytes, _, due_s = flow.pending[0]
        if flow.lost or flow.sender not in self.bytes_per_s:
            return max(0, min(flow.admitted - flow.arrived, size_bytes))
        return max(0, size_bytes - round((due_s - self.clock.seconds()) * self.bytes_per_s[flow.sender]))

    def _progress(self, flow: Flow) -> int:
        """Return the bytes that have arrived, plus a number that rises while a message passes a bandwidth limit."""
        if flow.sender not in self.bytes_per_s or flow.lost:
            return max(flow.arrived, flow.admitted)
        return flow.arrived + round(min(self.clock.seconds(), flow.transmitted_s) * self.bytes_per_s[flow.sender])

    def break_link(self, one: int, other: int, reason: str) -> None:
        """Break a link. Each side that is still running notices after its own random delay."""
        pair = self._pair(one, other)
        link = self._links.get(pair)
        if link is None or not link.up:
            return
        link.up = False
        for node_id, peer in ((one, other), (other, one)):
            if not link.flows[node_id].is_closed:
                link.unaware += 1
                self.clock.post(self._delay(), self._report_lost, link, self.hosts[node_id], peer, reason)
        self.clock.post(self.conditions.reconnect_s, self._try, pair)

    def close_link(self, node_id: int, peer: int, reason: str) -> None:
        """Abort one side of a link. If the reset is lost, the peer still takes the link for open."""
        link = self._open_link(node_id, peer)
        if link is None:
            return
        if link.flows[peer].is_closed or not self._is_lost(link.flows[peer], 0):
            self.break_link(node_id, peer, reason)
            return
        link.flows[node_id].is_closed = True
        link.unaware += 1
        self.clock.post(0.0, self._report_lost, link, self.hosts[node_id], peer, reason)
        self.clock.post(self.conditions.reconnect_s, self._try, self._pair(node_id, peer))

    def drop_flow(self, sender: int, to: int) -> None:
        """Silently drop one direction of an established connection for good. A new connection is not affected."""
        if link := self._open_link(sender, to):
            link.flows[to].is_dropped = True

    def is_dropped(self, sender: int, to: int) -> bool:
        """Return whether an open connection is silently dropped in this direction, which :meth:`heal` does not end."""
        link = self._open_link(sender, to)
        return link is not None and link.flows[to].is_dropped

    def _report_lost(self, link: SimLink, host: Host, peer: int, reason: str) -> None:
        link.unaware -= 1
        if host.running:
            host.deliver(host.on_link_lost, peer, reason)
            self.clock.post(2 * self._delay(), self._probe, host, peer)

    def _probe(self, host: Host, peer: int) -> None:
        """Simulate a node's check whether a peer still listens after a lost link.

        A crashed peer refuses the connection.
        """
        pair = (host.node_id, peer)
        is_dead = not self.hosts[peer].running and not self._is_cut(pair)
        if host.running and (is_dead or pair in self.refused):
            host.deliver(host.on_refused, peer)

    # --- datagrams --------------------------------------------------------------------------

    def send_datagram(self, sender: int, to: int, message: Message) -> None:
        """Send a datagram, which may be lost, duplicated or reordered."""
        random, conditions = self.random, self.conditions
        if sender in self.without_udp or to in self.without_udp:
            return
        if (sender, to) in self.cut or (conditions.datagram_loss and random.random() < conditions.datagram_loss):
            return
        data = encode_datagram(sender, CLUSTER_ID, message)
        self.note(sender, to, False, data)
        copies = 2 if conditions.datagram_copy and random.random() < conditions.datagram_copy else 1
        for _ in range(copies):
            late = conditions.datagram_late and random.random() < conditions.datagram_late
            late_s = random.random() * conditions.late_s if late else 0.0
            transit_s = self._transit_s(sender, to, len(data), self._delay())
            self.clock.post(transit_s + late_s, self._datagram, self.clock.seconds(), to, data)

    def _datagram(self, sent_s: float, to: int, data: bytes) -> None:
        host = self.hosts.get(to)
        if host is not None and host.is_listening and not host.loses_packets:
            host.deliver_datagram(self._read_datagram, sent_s, host, data)

    def _read_datagram(self, sent_s: float, host: Host, data: bytes) -> None:
        sender, message = decode_datagram(data, CLUSTER_ID)
        for hook in self._on_delivery:
            hook(sender, host.node_id, sent_s, message, False)
        host.on_message(sender, message)

    def note(self, sender: int, to: int, by_link: bool, data: bytes) -> None:
        """Add sent data to the hash of all traffic, which is used to verify that a run is deterministic."""
        self._digest.update(_DIGEST_HEADER.pack(self.clock.seconds(), sender, to, by_link))
        self._digest.update(data)

    # --- partitions ----------------------------------------------------------------------------

    def cut_off(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Drop all traffic for these (sender, receiver) pairs until :meth:`heal`."""
        for pair in pairs:
            self.cut.add(pair)

    def isolate(self, node_id: int) -> None:
        """Drop all traffic to and from a node, and break its links."""
        self.part({node_id}, set(self.hosts) - {node_id})

    def part(self, ones: Iterable[int], others: Iterable[int]) -> None:
        """Drop all traffic between ``ones`` and ``others``, and break their links."""
        others = sorted(others)
        for one in sorted(ones):
            for other in others:
                self.cut |= {(one, other), (other, one)}
                self.break_link(one, other, "cut off")

    def clog(self, one: int, other: int, until_s: float) -> None:
        """Hold back new traffic between two nodes, in both directions, until ``until_s``."""
        for pair in ((one, other), (other, one)):
            self.clogged[pair] = max(until_s, self.clogged.get(pair, 0.0))

    def heal(self) -> None:
        """Remove all partitions and delays. Messages that are already held back keep their delivery time."""
        self.cut.clear()
        self.refused.clear()
        self.without_tcp.clear()
        self.without_udp.clear()
        self.small_mtu.clear()
        self.slow_s.clear()
        self.clogged.clear()
