"""A TCP connection with the node under test, which carries frames and can be upgraded to TLS."""

import socket
from typing import Any, Final

from OpenSSL import SSL

from txvbcast.conformance.inbox import Handler, Inbox
from txvbcast.conformance.loop import Loop, Violation
from txvbcast.errors import RemoteProtocolError
from txvbcast.wire.bodies import PEERS, Family
from txvbcast.wire.client_messages import ClientMessage
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import Message, StartTls

_READ_BYTES: Final = 1 << 18
#: The limits on data that the node has not read, and on data between its StartTls and the start of TLS.
_UNSENT_BYTES_MAX: Final = 128 << 20
_HELD_BYTES_MAX: Final = 1 << 20


class Connection(Inbox):
    """One end of a TCP connection with the node under test. A malformed frame from the node fails the case.

    :ivar handler: a function that receives the messages instead of this inbox, or None.
    :ivar tls: the TLS session, once :meth:`start_tls` was called.
    :ivar is_closed: whether either side has closed the connection, or TLS has failed.
    """

    def __init__(self, loop: Loop, name: str, connected: socket.socket, family: Family[Any] = PEERS) -> None:
        super().__init__(loop, name)
        self.handler: Handler | None = None
        self.tls: SSL.Connection | None = None
        self.is_closed = False
        self._socket = connected
        self._decoder: FrameDecoder[Any] = FrameDecoder(family=family)
        self._unsent = bytearray()
        self._unencrypted = bytearray()  # sent by the case before the TLS handshake was complete
        self._held: bytearray | None = None  # received after the node's StartTls
        connected.setblocking(False)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        loop.watch(connected, self._read)
        loop.tickers.append(self._flush)

    @property
    def has_messages(self) -> bool:
        """Whether the inbox holds any message."""
        return bool(self._messages)

    def forward(self, handler: Handler) -> None:
        """Pass the messages in the inbox to ``handler``, and all future ones."""
        self.handler = handler
        while self._messages:
            handler(self._messages.popleft().message)

    def send(self, *messages: Message | ClientMessage | bytes) -> None:
        """Send messages as frames, and bytes unchanged, in one write. Nothing is sent on a closed connection."""
        if self.is_closed:
            return
        for message in messages:
            self._loop.transcript.message(f"{self.name} -> node", message)
        data = b"".join(each if isinstance(each, bytes) else encode_frame(each) for each in messages)
        if len(self._unsent) + len(self._unencrypted) + len(data) > _UNSENT_BYTES_MAX:
            raise Violation(f"the node does not read from {self.name}")
        if self.tls is None:
            self._unsent += data
        else:
            self._unencrypted += data
            self._encrypt(self.tls)
        self._flush()

    def start_tls(self, context: SSL.Context, *, server: bool = False) -> None:
        """Start a TLS handshake without waiting for it. If it fails, the connection closes."""
        self._loop.transcript.note(f"{self.name} started TLS as the {'server' if server else 'client'}")
        self.tls = SSL.Connection(context, None)
        if server:
            self.tls.set_accept_state()
        else:
            self.tls.set_connect_state()
        held, self._held = bytes(self._held or b""), None
        self._decrypt(self.tls, held)

    def expect_closed(self, timeout_s: float | None = None) -> None:
        """Wait until the node closes the connection. Its last messages stay in the inbox."""
        self._loop.wait_until(f"the node to close its connection with {self.name}", self._is_finished, timeout_s)

    def close(self) -> None:
        """Close the connection."""
        self._end(f"{self.name} closed its connection")

    def _is_finished(self) -> bool:
        return self.is_closed

    def _end(self, event: str) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._loop.transcript.note(event)
            self._loop.tickers.remove(self._flush)
            self._loop.discard(self._socket)

    def _flush(self) -> None:
        try:
            while self._unsent and not self.is_closed:
                del self._unsent[: self._socket.send(self._unsent)]
        except BlockingIOError:
            pass
        except OSError:
            self._unsent.clear()  # _read reports the closure, after any messages that came before it

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._end(f"the node closed its connection with {self.name}")
        elif self.tls is not None:
            self._decrypt(self.tls, data)
        elif self._held is None:
            self._decode(data)
        elif len(self._held) < _HELD_BYTES_MAX:
            self._held += data

    def _decode(self, data: bytes) -> None:
        try:
            for message in self._decoder.feed(data):
                self._loop.transcript.message(f"node -> {self.name}", message)
                if isinstance(message, StartTls) and self.tls is None:
                    self._held = bytearray(self._decoder.take_rest())
                (self.handler or self._deliver)(message)
        except RemoteProtocolError as error:
            self._loop.transcript.message(f"node -> {self.name}", data)
            raise Violation(f"the node sent an invalid frame to {self.name}: {error}") from None

    def _decrypt(self, tls: SSL.Connection, data: bytes) -> None:
        if data:
            tls.bio_write(data)
        plaintext, ending = bytearray(), ""
        try:
            while True:
                plaintext += tls.recv(_READ_BYTES)
        except SSL.WantReadError:
            pass
        except SSL.ZeroReturnError:
            ending = f"the node closed its connection with {self.name}"
        except SSL.Error as error:
            ending = f"TLS failed at {self.name}: {error}"
        self._encrypt(tls)
        self._flush()
        self._decode(bytes(plaintext))
        if ending:
            self._end(ending)

    def _encrypt(self, tls: SSL.Connection) -> None:
        try:
            while self._unencrypted:
                del self._unencrypted[: tls.send(bytes(self._unencrypted[:_READ_BYTES]))]
        except SSL.Error:
            pass  # the handshake is incomplete, or has failed, which _decrypt reports
        try:
            while True:
                self._unsent += tls.bio_read(_READ_BYTES)
        except SSL.WantReadError:
            pass
