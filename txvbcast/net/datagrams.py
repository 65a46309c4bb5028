"""Exchange UDP datagrams between members, for heartbeats and urgent absence announcements.

Datagrams use the same address and port as the TCP links. If a link uses TLS, datagrams are sealed (encrypted and
authenticated) with keys derived from it. A datagram that cannot be sent or decoded is dropped, which the protocol
tolerates.
"""

import socket
from collections.abc import Callable
from typing import Any, Final, override

from twisted.internet import udp
from twisted.internet.defer import Deferred, DeferredList, maybeDeferred
from twisted.internet.error import MessageLengthError
from twisted.internet.protocol import DatagramProtocol
from twisted.logger import Logger

from txvbcast.config import Address, Config
from txvbcast.config.addresses import parse_address
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.resolver import is_literal, resolve
from txvbcast.net.tls import Encryption
from txvbcast.node.peer_traffic import PeerTraffic
from txvbcast.runtime.callbacks import periodic
from txvbcast.security.sealing import UnknownKey
from txvbcast.wire.datagram import decode_datagram, encode_datagram
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, MemberLine, Message

#: Host names are resolved again this often.
RESOLVE_INTERVAL_S: Final = 30.0

#: The size of each read. A longer datagram would be truncated, and would then look corrupt.
READ_BYTES_MAX: Final = 65536

#: The maximum number of datagrams that are discarded at once; more than a typical socket buffer holds.
DROPPED_MAX: Final = 10_000

_MAPPED: Final = "::ffff:"


class ErrorCounter:
    """Counts a recurring error, and logs it the first time and whenever the count doubles."""

    log = Logger()

    def __init__(self, what: str) -> None:
        self.what = what
        self.count = 0

    def note(self, reason: str) -> None:
        """Count one occurrence of the error."""
        self.count += 1
        if self.count & (self.count - 1) == 0:
            self.log.warn("{what} ({count} so far): {reason}", what=self.what, count=self.count, reason=reason)


class _Socket(DatagramProtocol):
    """A UDP socket that is bound to one address."""

    noisy = False

    def __init__(self, received: Callable[[bytes, str], None], host: str) -> None:
        self.host = host
        self.port: Any = None  # provides IUDPTransport and ISystemHandle
        self._received = received

    @override
    def startProtocol(self) -> None:
        self.port = self.transport

    def send_to(self, data: bytes, address: tuple[str, int]) -> None:
        """Send to a resolved address. The ``write`` of Twisted's port would parse that address three times."""
        write = self.port.getHandle().sendto if isinstance(self.port, udp.Port) else self.port.write
        try:
            write(data, address)
        except ConnectionRefusedError:
            return  # this reports an earlier datagram

    @override
    def datagramReceived(self, datagram: bytes, addr: Any) -> None:
        self._received(datagram, addr[0])

    def target(self, host: str) -> str | None:
        """Return the IP address ``host`` in the form that this socket needs, or None if the socket cannot reach it."""
        if (":" in host) == (":" in self.host):  # both are IPv4, or both are IPv6
            return host
        return f"{_MAPPED}{host}" if self.host == "::" else None


class Datagrams:
    """Sends and receives the datagrams of one node.

    :param reactor: provides IReactorUDP, IReactorTime and IReactorPluggableNameResolver.
    :param encryption: the node's TLS state; None means plaintext.
    """

    log = Logger()

    def __init__(self, config: Config, reactor: Any, encryption: Encryption | None = None) -> None:
        self.malformed = ErrorCounter("a datagram was dropped")
        self.unsent = ErrorCounter("a datagram could not be sent")
        self.traffic = PeerTraffic(reactor.seconds)
        self._reactor = reactor
        self._encryption = encryption or Encryption(config.node_id)
        self._own_id = config.node_id
        self._cluster_id = config.qualified_cluster_id
        self._peers: dict[int, Address] = {m.id: m.peer for m in config.members if m.id != config.node_id}
        self._hosts: dict[int, tuple[str, ...]] = {}  # by peer; empty if the host name does not resolve
        self._linked_hosts: dict[int, str] = {}
        self._resolving: set[int] = set()
        self._sockets: list[_Socket] = []
        self._received: Callable[[int, Message], None] | None = None
        self._resolve_loop = periodic(reactor, self._resolve_all)

    # --- lifecycle ---------------------------------------------------------------------

    def listen(self, host: str, port: int) -> None:
        """Bind a socket to the IP address ``host``.

        :raises twisted.internet.error.CannotListenError: the address cannot be bound.
        """
        bound = _Socket(self._on_datagram, host)
        self._reactor.listenUDP(port, bound, interface=host, maxPacketSize=READ_BYTES_MAX)
        self._sockets.append(bound)

    def start(self, received: Callable[[int, Message], None]) -> None:
        """Start passing incoming messages to ``received``, and resolving the peers' addresses periodically."""
        self._received = received
        self._resolve_loop.start(RESOLVE_INTERVAL_S)

    def stop(self) -> Deferred[None]:
        """Close the sockets."""
        if self._resolve_loop.running:
            self._resolve_loop.stop()
        sockets, self._sockets = self._sockets, []
        closing: list[Deferred[Any]] = [maybeDeferred(bound.port.stopListening) for bound in sockets]
        return DeferredList(closing).addCallback(lambda _: None)

    # --- addresses ---------------------------------------------------------------------

    def set_members(self, members: tuple[MemberLine, ...]) -> None:
        """Replace the member list."""
        before = self._peers
        self._peers = {member.id: parse_address(member.peer) for member in members if member.id != self._own_id}
        for peer in before:
            if self._peers.get(peer) != before[peer]:
                self._hosts.pop(peer, None)
                self._linked_hosts.pop(peer, None)
        if self._resolve_loop.running:
            self._resolve_all()

    def linked(self, peer: int, host: str) -> None:
        """Prefer the IP address ``host`` for datagrams to ``peer``, because a TCP link to it has succeeded."""
        self._linked_hosts[peer] = host.removeprefix(_MAPPED)
        self._resolve(peer)

    def hosts_of(self, peer: int) -> tuple[str, ...]:
        """Return the IP addresses to which the listed address of ``peer`` last resolved."""
        return self._hosts.get(peer, ())

    def _resolve_all(self) -> None:
        for peer in self._peers:
            self._resolve(peer)

    def _resolve(self, peer: int) -> None:
        address = self._peers[peer]
        if peer in self._resolving or (peer in self._hosts and is_literal(address.host)):
            return
        self._resolving.add(peer)
        resolve(self._reactor, address.host, address.port).addCallback(self._resolved, peer, address)

    def _resolved(self, hosts: tuple[str, ...], peer: int, address: Address) -> None:
        self._resolving.discard(peer)
        if self._peers.get(peer) != address:  # the peer's address has changed in the meantime
            if peer in self._peers:
                self._resolve(peer)
        elif hosts:
            self._hosts[peer] = hosts
        elif peer not in self._hosts:
            self._hosts[peer] = ()
            self.log.warn(
                "cannot send datagrams to node {peer}: its peer address {address} does not resolve",
                peer=peer,
                address=str(self._peers[peer]),
            )

    def _route(self, peer: int) -> tuple[_Socket, str] | None:
        """Return the socket and the IP address by which to reach ``peer``, or None if there are none."""
        hosts = self._hosts[peer]
        linked = self._linked_hosts.get(peer)
        if linked in hosts:
            hosts = (linked, *hosts)
        for host in hosts:
            for bound in self._sockets:
                target = bound.target(host)
                if target is not None:
                    return bound, target
        return None

    # --- sending and receiving ---------------------------------------------------------

    def send(self, to: int, message: Message) -> None:
        """Send ``message`` to node ``to``, on a best-effort basis.

        The message is dropped if the peer's address or datagram keys are not known yet, or if this node has stopped.

        :raises LocalProtocolError: the message cannot be sent as a datagram.
        """
        if to not in self._hosts or not self._sockets:
            return
        data = self._encryption.seal(to, encode_datagram(self._own_id, self._cluster_id, message))
        if data is None:
            return
        route = self._route(to)
        if route is None:
            self.unsent.note(f"node {to} has no address that this node's sockets can reach")
            return
        bound, target = route
        try:
            bound.send_to(data, (target, self._peers[to].port))
        except (OSError, MessageLengthError) as error:
            self.unsent.note(f"to node {to} at {target}: {error}")
        else:
            self.traffic.peers[to].sent_bytes += len(data)

    def drop(self) -> None:
        """Discard the datagrams that are waiting in the sockets' receive buffers."""
        for bound in self._sockets:
            _drain(bound.port.getHandle())

    def _on_datagram(self, data: bytes, host: str) -> None:
        try:
            sealer, datagram = self._encryption.open(data)
            sender, message = decode_datagram(datagram, self._cluster_id)
        except UnknownKey:
            return
        except RemoteProtocolError as error:
            self.malformed.note(f"from {host}: {error}")
            return
        if sealer not in (0, sender):
            self.malformed.note(f"from {host}: the sender claims to be node {sender}, but node {sealer} sealed it")
            return
        if sender not in self._peers:
            what = "this node itself" if sender == self._own_id else f"node {sender}, which is not a member"
            self.malformed.note(f"from {host}: the sender claims to be {what}")
            return
        self.traffic.peers[sender].received_bytes += len(data)
        if type(message) is HeartbeatReply:
            self.traffic.on_reply(sender, message)
        elif type(message) is Heartbeat:
            self.traffic.on_heartbeat_received(sender, message)
        if self._received is not None:
            self._received(sender, message)


def _drain(handle: socket.socket) -> None:
    for _ in range(DROPPED_MAX):
        try:
            handle.recv(1)  # this discards the rest of the datagram too
        except BlockingIOError:
            return
        except OSError:  # a delayed error from an earlier send; datagrams may follow it
            continue
