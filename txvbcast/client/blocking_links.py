"""The sockets of the blocking client.

Only :meth:`BlockingLinks.poll` blocks or lets another green thread run. It keeps no state in the kernel, so a fork
shares no epoll instance, and it follows a later patch by gevent or eventlet.
"""

import errno
import ipaddress
import os
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

import attrs

from txvbcast.client import effects, forks
from txvbcast.client.blocking_wakeup import start_daemon
from txvbcast.client.endpoints import host_and_port
from txvbcast.client.tls_channel import TlsChannel
from txvbcast.runtime.system_errors import system_reason
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.tls_errors import explain
from txvbcast.wire import client_messages as wire
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame

_READ_BYTES: Final = 256 * 1024
#: The event masks of poll(2). eventlet removes them from the ``select`` module.
_IN: Final = 1
_OUT: Final = 4
#: The longest single poll, whose timeout is limited to 2 ** 31 ms.
_POLL_S_MAX: Final = 86_400.0

#: Descriptors, each with an event mask.
type Masks = list[tuple[int, int]]


class LinkListener(Protocol):
    """The receiver of the connections' events. ``number`` is the session's number for the connection."""

    def on_ready(self, number: int) -> None:
        """Handle a connection that can carry messages."""

    def on_data(self, number: int, decoder: FrameDecoder[wire.ClientMessage], data: bytes) -> None:
        """Handle received plaintext."""

    def on_lost(self, number: int, reason: str) -> None:
        """Handle a connection that was lost or could not be established."""

    def on_refused(self, number: int, reason: str) -> None:
        """Handle a connection whose TLS handshake failed."""


@attrs.define(eq=False)
class _Link:
    """A connection to a node.

    :ivar addresses: the families and addresses that are left to try, or None while the host name is being resolved.
    :ivar waiting: outgoing bytes that the kernel has not accepted yet.
    :ivar tls: None for a plaintext connection, and until the TCP connection is established.
    """

    number: int
    addresses: deque[tuple[int, Any]] | None = None
    decoder: FrameDecoder[wire.ClientMessage] = attrs.field(factory=lambda: FrameDecoder(family=CLIENTS))
    sock: socket.socket | None = None
    opened: bool = False
    waiting: bytearray = attrs.field(factory=bytearray)
    problem: str = ""
    tls: TlsChannel | None = None

    @property
    def connected(self) -> socket.socket:
        """The connection's socket.

        It exists from the start of the connection attempt until the connection is dropped.
        """
        assert self.sock is not None
        return self.sock


class BlockingLinks:
    """The connections of one blocking client in one process. Except where noted, the caller holds the client's lock.

    :param on_changed: called when a running :meth:`poll` no longer waits for the right events.
    """

    def __init__(self, listener: LinkListener, tls: ClientCredentials | None, on_changed: Callable[[], None]) -> None:
        self._listener = listener
        self._tls = tls
        self._on_changed = on_changed
        self._links: dict[int, _Link] = {}
        self._dropped: list[socket.socket] = []  # a descriptor stays open while a thread may poll it
        self._buffer = memoryview(bytearray(_READ_BYTES))  # recv() would allocate this much for each message
        self._wake_reader, self._wake_writer = socket.socketpair()
        for end in (self._wake_reader, self._wake_writer):
            end.setblocking(False)

    # --- polling ---------------------------------------------------------------------------------------

    def masks(self) -> Masks:
        """Return the events to poll for."""
        masks = [(self._wake_reader.fileno(), _IN)]
        for link in self._links.values():
            if link.sock is not None:
                masks.append((link.sock.fileno(), (_IN | _OUT if link.waiting else _IN) if link.opened else _OUT))
        return masks

    @staticmethod
    def poll(masks: Masks, timeout_s: float | None) -> Masks:
        """Wait for one of the events, without the lock, and return those that have occurred."""
        wait_s = _POLL_S_MAX if timeout_s is None else min(max(0.0, timeout_s), _POLL_S_MAX)
        if not hasattr(select, "poll"):  # eventlet has only select(), without its limit on descriptors
            readers, writers = ([number for number, mask in masks if mask & event] for event in (_IN, _OUT))
            readable, writable, _ = select.select(readers, writers, [], wait_s)
            return [(number, _IN) for number in readable] + [(number, _OUT) for number in writable]
        poller = select.poll()
        for number, mask in masks:
            poller.register(number, mask)
        return list(poller.poll(1000 * wait_s))

    def wake(self) -> None:
        """End a running :meth:`poll`, or else the next one. This needs no lock."""
        try:
            self._wake_writer.send(b"\0")
        except OSError as error:
            system_reason(error)  # a wake-up is already pending, or the client is closed

    def dispatch(self, ready: Masks) -> None:
        """Handle the result of :meth:`poll`."""
        for number, mask in ready:
            for link in self._links.values():
                if link.sock is not None and link.sock.fileno() == number:
                    if mask & _OUT or not link.opened:
                        self._on_writable(link)
                    if mask & ~_OUT and link.opened and link.sock is not None:
                        self._on_readable(link)
                    break
            else:
                self._on_woken()

    def _on_woken(self) -> None:
        with suppress(BlockingIOError):  # a call from a signal handler has already read the data
            self._wake_reader.recv_into(self._buffer)
        for link in tuple(self._links.values()):
            if link.sock is None and link.addresses is not None and link.number in self._links:
                self._dial_next(link)

    def read_pending(self) -> None:
        """Handle the input that has arrived on the established connections."""
        for link in tuple(self._links.values()):
            if link.opened and link.sock is not None:
                self._on_readable(link)

    # --- connecting ------------------------------------------------------------------------------------

    def dial(self, effect: effects.Dial) -> None:
        """Start connecting to a node."""
        host, port = host_and_port(effect.address)
        link = self._links[effect.link] = _Link(effect.link)
        try:
            version = ipaddress.ip_address(host).version  # a green getaddrinfo() would wait for a thread
        except ValueError:
            version = 0
        if not version or "%" in host:
            start_daemon(self._resolve, link, host, port)
            return
        link.addresses = deque([(socket.AF_INET if version == 4 else socket.AF_INET6, (host, port))])
        self._dial_next(link)

    def _resolve(self, link: _Link, host: str, port: int) -> None:
        """Resolve a host name. This runs in its own thread, because DNS may take longer than a call's timeout."""
        found: list[tuple[Any, ...]] = []
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            link.problem = f"cannot resolve {host}: {error.strerror}"
        link.addresses = deque((family, address) for family, _, _, _, address in found)
        self.wake()

    def _dial_next(self, link: _Link) -> None:
        """Connect to the host's next address, or report the link as lost if none is left."""
        while link.addresses:
            family, address = link.addresses.popleft()
            try:
                sock = link.sock = socket.socket(family, socket.SOCK_STREAM)
            except OSError as failure:
                link.problem = system_reason(failure)
                continue
            sock.setblocking(False)
            error = sock.connect_ex(address)
            if error in (0, errno.EINPROGRESS):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._on_changed()
                return
            self._drop(link)
            link.problem = os.strerror(error)
        self._lose(link, link.problem)

    def _on_writable(self, link: _Link) -> None:
        if link.opened:
            self._flush(link)
            return
        error = link.connected.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            link.problem = os.strerror(error)
            self._drop(link)
            self._dial_next(link)
            return
        link.opened = True
        if self._tls is None:
            self._listener.on_ready(link.number)
        else:
            link.tls = TlsChannel(self._tls)
            self._write(link, link.tls.take())

    # --- reading and writing ---------------------------------------------------------------------------

    def _on_readable(self, link: _Link) -> None:
        try:
            data = self._buffer[: link.connected.recv_into(self._buffer)].tobytes()
        except BlockingIOError:
            return
        except OSError as error:
            self._lose(link, f"connection lost: {system_reason(error)}")
            return
        if not data:
            self._lose(link, "connection lost: the node closed it")
        elif link.tls is None:
            self._listener.on_data(link.number, link.decoder, data)
        else:
            self._on_encrypted(link, link.tls, data)

    def _on_encrypted(self, link: _Link, tls: TlsChannel, data: bytes) -> None:
        was_open, plaintext = tls.is_open, b""
        problem: ssl.SSLError | None = None
        try:
            plaintext = tls.receive(data)
        except ssl.SSLError as error:
            problem = error
        self._write(link, tls.take())  # includes the alert after a failure
        if link.number not in self._links:
            return
        if problem is not None:
            self._listener.on_refused(link.number, explain(problem))
            return
        if tls.is_open and not was_open:
            self._listener.on_ready(link.number)
        if plaintext:
            self._listener.on_data(link.number, link.decoder, plaintext)

    def send(self, effect: effects.Send) -> None:
        """Write a message, and keep the bytes that the kernel does not accept yet."""
        link = self._links.get(effect.link)
        if link is None:
            return  # the link was lost while sending the previous message
        data = encode_frame(effect.message)
        if link.tls is not None:
            link.tls.write(data)
            data = link.tls.take()
        self._write(link, data)

    def _write(self, link: _Link, data: bytes) -> None:
        is_first = not link.waiting
        link.waiting += data
        if data and is_first:
            self._flush(link)
            if link.waiting:
                self._on_changed()

    def _flush(self, link: _Link) -> None:
        try:
            sent = link.connected.send(link.waiting)
        except BlockingIOError:
            return
        except OSError as error:
            self._lose(link, f"connection lost: {system_reason(error)}")
            return
        del link.waiting[:sent]

    # --- closing ---------------------------------------------------------------------------------------

    def _lose(self, link: _Link, reason: str) -> None:
        self._remove(link)
        self._listener.on_lost(link.number, reason)

    def close_link(self, effect: effects.Close) -> None:
        """Drop a connection, or the attempt to establish it."""
        link = self._links.get(effect.link)
        if link is not None:
            self._remove(link)

    def drop_all(self) -> None:
        """Drop every connection, without notifying the listener."""
        for link in tuple(self._links.values()):
            self._remove(link)

    def _remove(self, link: _Link) -> None:
        self._drop(link)
        self._links.pop(link.number, None)

    def _drop(self, link: _Link) -> None:
        if link.sock is not None:
            self._dropped.append(link.sock)
            link.sock = None
            self._on_changed()

    def close_dropped(self) -> None:
        """Close the sockets of the dropped connections. No thread may be polling."""
        while self._dropped:
            self._dropped[-1].close()
            self._dropped.pop()

    def close(self) -> None:
        """Close every socket. No thread may be polling."""
        for sock in self._sockets():
            sock.close()

    def disown(self) -> None:
        """In a forked child, make every socket harmless, and thereby end the polls of its green threads."""
        for sock in self._sockets():
            if sock.fileno() >= 0:
                forks.disown(sock)
                sock.detach()  # the child may close the descriptor, and reuse its number

    def _sockets(self) -> list[socket.socket]:
        connected = [link.sock for link in self._links.values() if link.sock is not None]
        return [*connected, *self._dropped, self._wake_reader, self._wake_writer]
