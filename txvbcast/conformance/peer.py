"""The transport of a simulated member: its ports, its link with the node under test, and its datagrams."""

import abc
import contextlib
import socket
import time
from collections import deque
from functools import partial
from typing import Any, Final

import attrs
import msgspec
from OpenSSL import SSL

from txvbcast.conformance import sealing
from txvbcast.conformance.connection import Connection
from txvbcast.conformance.inbox import Inbox, Via
from txvbcast.conformance.loop import Violation
from txvbcast.conformance.ports import HOST, try_connect
from txvbcast.conformance.setting import Setting
from txvbcast.errors import RemoteProtocolError
from txvbcast.wire.datagram import decode_datagram, encode_datagram
from txvbcast.wire.messages import Hello, HelloRefused, Message, StartTls, StillThere

_REDIAL_S: Final = 0.05
_INCOMING_MAX: Final = 16
_KEYS_MAX: Final = 4


@attrs.define
class Automatic:
    """The things that a simulated member does without being told. Set one to False to do it in the case instead.

    The messages that trigger these responses reach the member's inbox in either case.

    :ivar links: establish a link whenever there is none.
    :ivar still_there: respond to StillThere.
    :ivar fetches: respond to Fetch from the member's log.
    :ivar votes: vote yes on every 2PC and 3PC flight.
    :ivar elections: respond to Probe and Claim. The master counts as lost unless a simulated one sends heartbeats.
    :ivar heartbeats: as master, send heartbeats; as follower, reply to them.
    :ivar stored: as follower, acknowledge every entry. Heartbeat replies report only what has been acknowledged.
    :ivar catch_up: as follower, send WantStart and Fetch for what is missing.
    :ivar reads: as master, respond to Read; as follower, respond to QuorumCheck.
    :ivar starts: as master, send Start on a new link and in response to WantStart.
    :ivar orders: as master, order the node's flights.
    :ivar commits: as master, commit an entry once the node has stored it, or at once if the node is away.
    :ivar standings: as master, record and confirm the node's absences, and make it normal again when it returns.
    """

    links: bool = True
    still_there: bool = True
    fetches: bool = True
    votes: bool = True
    elections: bool = True
    heartbeats: bool = True
    stored: bool = True
    catch_up: bool = True
    reads: bool = True
    starts: bool = True
    orders: bool = True
    commits: bool = True
    standings: bool = True


class Peer(Inbox, abc.ABC):
    """The sockets of a simulated member. Its inbox receives the datagrams and the messages of all its links.

    :ivar link: the latest established link, which may have been closed since, or None.
    :ivar keys: the datagram keys of the latest link if it used TLS, otherwise None.
    """

    def __init__(self, setting: Setting, node_id: int) -> None:
        super().__init__(setting.loop, f"member {node_id}")
        self.id = node_id
        self.auto = Automatic()
        self.link: Connection | None = None
        self.keys: sealing.DatagramKeys | None = None
        self._setting = setting
        self._recent_keys: deque[sealing.DatagramKeys] = deque(maxlen=_KEYS_MAX)
        self._incoming: deque[Connection] = deque()
        self._dialled: Connection | None = None
        self._dialled_s = 0.0
        self._listener: socket.socket | None = None
        self._listen()
        self._udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._loop.watch(self._udp, self._read_datagram)
        self._udp.bind((HOST, setting.ports.peer(node_id)))
        self._udp.setblocking(False)
        self._loop.tickers.append(self._on_tick)

    @abc.abstractmethod
    def hello(self, **changes: Any) -> Hello:
        """Return this member's Hello, with the given fields replaced."""

    @abc.abstractmethod
    def _on_link(self) -> None:
        """Handle a newly established link."""

    @abc.abstractmethod
    def _on_message(self, message: Message) -> None:
        """Respond automatically to a message from the node."""

    # --- sending ---------------------------------------------------------------------

    @property
    def is_linked(self) -> bool:
        """Whether this member has an open link with the node."""
        return self.link is not None and not self.link.is_closed

    def send(self, *messages: Message | bytes) -> None:
        """Send messages, or raw bytes, over the link. They are lost if there is no link."""
        if self.link is not None:
            self.link.send(*messages)

    def datagram(self, message: Message) -> bytes:
        """Encode ``message`` as a datagram from this member, which is sealed if the latest link used TLS."""
        data = encode_datagram(self.id, self._setting.cluster_id, message)
        return data if self.keys is None else self.keys.seal(data)

    def send_datagram(self, message: Message | bytes) -> None:
        """Send a message, or raw bytes, to the node's UDP port."""
        self._loop.transcript.message(f"{self.name} -> node (UDP)", message)
        data = message if isinstance(message, bytes) else self.datagram(message)
        with contextlib.suppress(BlockingIOError, ConnectionError):
            self._udp.sendto(data, (HOST, self._setting.ports.peer(self._setting.node_id)))

    def sync(self) -> None:
        """Wait until the node has read everything that was sent over the link, by exchanging StillThere.

        Responses that wait for the node's disk or for a timer may still follow.
        """
        self.send(StillThere(answer=False))
        self.expect(StillThere, answer=True)

    def silence(self) -> None:
        """Stop all automatic messages, as if this member were frozen. Its link stays open."""
        self.auto = Automatic(**dict.fromkeys(attrs.fields_dict(Automatic), False))

    def wake(self) -> None:
        """Switch all automatic behaviour on again."""
        self.auto = Automatic()

    # --- links -----------------------------------------------------------------------

    def connect(self) -> None:
        """Switch automatic links on, and wait until there is a link."""
        self.auto.links = True
        self._listen()
        self._loop.wait_until(f"a link between the node and {self.name}", lambda: self.is_linked)

    def disconnect(self) -> None:
        """Close the link, and establish no other until :meth:`connect`. The TCP port stays open."""
        self.auto.links = False
        for connection in filter(None, (self.link, self._dialled)):
            connection.close()

    def crash(self) -> None:
        """Fall silent, close the link and refuse connections. Use :meth:`wake` and :meth:`connect` to come back."""
        self.silence()
        if self._listener is not None:
            self._loop.discard(self._listener)
            self._listener = None
        self.disconnect()
        while self._incoming:
            self._incoming.pop().close()

    def expect_closed(self) -> None:
        """Wait until the node closes the current link. Call this before any other wait, which might relink."""
        assert self.link is not None
        self.link.expect_closed()

    def tls_context(self) -> SSL.Context:
        """Return a TLS context with a valid certificate for this member."""
        authority = self._setting.authority
        assert authority is not None, "the cluster does not use TLS"
        return authority.context(authority.node(self.id))

    # --- handshakes that the case performs ---------------------------------------------

    def dial(self) -> Connection:
        """Open a new connection to the node's peer port, on which nothing is automatic."""
        port = self._setting.ports.peer(self._setting.node_id)
        connected = self._loop.wait_until("the node to accept a connection at listen.peer", partial(try_connect, port))
        self._loop.transcript.note(f"{self.name} connected to the node")
        return Connection(self._loop, self.name, connected)

    def accept(self, greeting: Message | None = None, delay_s: float = 0.0) -> Connection:
        """Wait for a connection from the node, on which nothing is automatic. ``auto.links`` must be off.

        :param greeting: a message to send first. The result is then the first connection on which the node responds,
            which skips connect probes and the attempts that the node gives up.
        :param delay_s: how long to wait before each greeting. The node must not send anything in that time.
        """
        greeted: list[Connection] = []

        def find() -> Connection | None:
            greeted[:] = [each for each in greeted if not each.is_closed or each.has_messages]
            for _ in range(len(self._incoming)):  # more may arrive during the delay
                connection = self._incoming.popleft()
                if delay_s:
                    connection.expect_none(msgspec.Struct, quiet_s=delay_s)
                if connection.is_closed:
                    continue
                if greeting is None:
                    return connection
                connection.send(greeting)
                greeted.append(connection)
            return next((each for each in greeted if each.has_messages), None)

        return self._loop.wait_until(f"the node to dial {self.name}" + (" and respond" if greeting else ""), find)

    def handshake(self, **changes: Any) -> Connection:
        """Send a plaintext Hello with the given fields replaced, on a new connection in the proper direction.

        The node's Hello or HelloRefused is in the inbox of the returned connection. ``auto.links`` must be off.
        """
        if self.id < self._setting.node_id:
            return self.accept(self.hello(**changes))
        connection = self.dial()
        self._loop.wait_until(f"Hello at {self.name}", lambda: connection.has_messages)
        connection.send(self.hello(**changes))
        return connection

    def use_link(self, connection: Connection, hello: Hello) -> None:
        """Make ``connection`` this member's link, after both sides have sent Hello. ``hello`` is the node's."""
        self.link, self._setting.hello = connection, hello
        self.keys = None
        if connection.tls is not None:
            self.keys = sealing.DatagramKeys(connection.tls, dialled=self.id > self._setting.node_id)
            self._recent_keys.append(self.keys)
        self._on_link()
        connection.forward(self._receive)

    # --- automatic handshakes ------------------------------------------------------------

    def _listen(self) -> None:
        if self._listener is None:
            self._listener = listener = socket.create_server((HOST, self._setting.ports.peer(self.id)))
            listener.setblocking(False)
            self._loop.watch(listener, partial(self._on_incoming, listener))

    def _on_incoming(self, listener: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionError):
            self._incoming.append(Connection(self._loop, self.name, listener.accept()[0]))
            self._setting.has_dialled = True
            self._loop.transcript.note(f"the node connected to {self.name}")
        if len(self._incoming) > _INCOMING_MAX:
            self._incoming.popleft().close()

    def _on_tick(self) -> None:
        if not self.auto.links:
            return
        if self.id > self._setting.node_id:
            self._redial()
            return
        while self._incoming:
            connection = self._incoming.popleft()
            connection.handler = partial(self._on_accepted_message, connection)
            connection.send(self.hello(tls=self._setting.authority is not None))

    def _redial(self) -> None:
        is_dialling = self._dialled is not None and not self._dialled.is_closed
        if self.is_linked or is_dialling or time.monotonic() < self._dialled_s + _REDIAL_S:
            return
        self._dialled_s = time.monotonic()
        connected = try_connect(self._setting.ports.peer(self._setting.node_id))
        if connected is not None:
            self._loop.transcript.note(f"{self.name} connected to the node")
            self._dialled = Connection(self._loop, self.name, connected)
            self._dialled.handler = partial(self._on_dialled_message, self._dialled)

    def _on_accepted_message(self, connection: Connection, message: Message) -> None:
        if isinstance(message, StartTls) and self._lacks_tls(connection):
            connection.start_tls(self.tls_context(), server=True)
            connection.send(self.hello())
        elif isinstance(message, Hello):
            self.use_link(connection, message)
        else:
            self._deliver(message)

    def _on_dialled_message(self, connection: Connection, message: Message) -> None:
        if isinstance(message, Hello | HelloRefused) and message.tls and self._lacks_tls(connection):
            connection.send(StartTls(self.id))
            connection.start_tls(self.tls_context())
        elif isinstance(message, Hello):
            connection.send(self.hello())
            self.use_link(connection, message)
        else:
            self._deliver(message)

    def _lacks_tls(self, connection: Connection) -> bool:
        return self._setting.authority is not None and connection.tls is None

    # --- receiving -------------------------------------------------------------------

    def _receive(self, message: Message, via: Via = "link", data: bytes = b"") -> None:
        self._deliver(message, via, data)
        if isinstance(message, StillThere) and not message.answer and self.auto.still_there:
            self.send(StillThere(True, message.padding))
        self._on_message(message)

    def _read_datagram(self) -> None:
        try:
            data = self._udp.recv(1 << 16)
        except BlockingIOError, ConnectionError:
            return
        is_sealed = data.startswith(sealing.MAGIC)
        plaintext = next(filter(None, (keys.open(data) for keys in self._recent_keys)), None) if is_sealed else data
        route = f"node -> {self.name} ({'sealed ' if is_sealed else ''}UDP)"
        if plaintext is None:  # it may have overtaken the node's Hello
            self._loop.transcript.note(f"{route}: dropped a datagram with the unknown key ID {data[2:8].hex()}")
            return
        try:
            sender, message = decode_datagram(plaintext, self._setting.cluster_id)
        except RemoteProtocolError as error:
            self._loop.transcript.message(route, plaintext)
            raise Violation(f"the node sent an invalid datagram to {self.name}: {error}") from None
        self._loop.transcript.message(route, message)
        if sender != self._setting.node_id:
            raise Violation(f"the node sent a datagram with the sender ID {sender}")
        self._receive(message, "sealed" if is_sealed else "datagram", data)
