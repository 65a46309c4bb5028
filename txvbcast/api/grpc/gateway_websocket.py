"""The JSON gateway's calls over WebSocket (RFC 6455), with one JSON message per WebSocket message."""

import struct
from typing import Any, Final

import attrs
from wsproto import ConnectionType, WSConnection, events
from wsproto.connection import ConnectionState
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import RemoteProtocolError

from txvbcast.api.grpc.gateway import TEXT, Gateway, OpenCall, WebRequest, WebResponse
from txvbcast.runtime.text import abridged

#: The maximum size of a client's message. It is small because a WebSocket has no share of the receive budget.
MESSAGE_BYTES_MAX: Final = 1 << 16

#: A browser cannot set headers, so it passes its token as a second subprotocol after this one.
_BEARER: Final = "Bearer"

#: The first byte of a text frame that ends its message.
_FINAL_TEXT: Final = 0x81


def is_upgrade(request: WebRequest) -> bool:
    """Return whether an HTTP/1.1 request asks for a WebSocket."""
    return request.verb == "GET" and request.fields.get("upgrade", "").lower() == "websocket"


def text_frame_header(size_bytes: int) -> bytes:
    """Return the header of a server's frame that holds a whole text message. wsproto can encode only whole frames."""
    if size_bytes < 126:
        return struct.pack("!BB", _FINAL_TEXT, size_bytes)
    if size_bytes < 1 << 16:
        return struct.pack("!BBH", _FINAL_TEXT, 126, size_bytes)
    return struct.pack("!BBQ", _FINAL_TEXT, 127, size_bytes)


class WebSocket:
    """A WebSocket that carries one call.

    Implements :class:`~.gateway.WebResponse` for the call, and :class:`~.gateway.PendingResponse` for the connection.

    :param http: the response to the upgrade request, which reports back-pressure and carries a rejection.
    :param channel: the HTTP channel that received that request.
    """

    def __init__(self, http: WebResponse, channel: Any) -> None:
        self._http = http
        self._channel = channel
        self._transport = channel.transport
        self._socket = WSConnection(ConnectionType.SERVER)
        self._message = bytearray()
        self._call: OpenCall | None = None
        self._is_mid_message = False
        self._is_mid_frame = False  # only while the send buffer is full, which stops the reading of further pings
        self._waiting_frames = bytearray()  # the pongs and the closing frame that wait for the end of that frame

    def accept(self, request: WebRequest, gateway: Gateway) -> bool:
        """Complete the handshake and open the call. Return False if the request got an HTTP error instead."""
        headers = "".join(f"{name}: {value}\r\n" for name, value in request.fields.items())
        try:  # initiate_upgrade_connection would raise h11's own exception for an invalid header
            self._socket.receive_data(f"GET {request.path} HTTP/1.1\r\n{headers}\r\n".encode("latin-1"))
        except (RemoteProtocolError, UnicodeError) as error:
            self._http.respond(400, TEXT, abridged(f"invalid WebSocket handshake: {error}\n").encode())
            return False
        offered = next(each.subprotocols for each in self._socket.events() if isinstance(each, events.Request))
        has_token = len(offered) == 2 and offered[0] == _BEARER
        if has_token:
            request = attrs.evolve(request, fields={**request.fields, "authorization": offered[1]})
        open_call = gateway.admit_call(request, self._http)
        if open_call is None:
            return False
        self._http.begin(101, "")  # only to learn about back-pressure: nothing is sent until a body is written
        self._transport.write(self._socket.send(events.AcceptConnection(_BEARER if has_token else None)))
        self._call = open_call(self)
        return True

    # --- the client's messages ---

    def received(self, data: bytes) -> None:
        """Process bytes from the client, and stop reading while the client does not read the responses."""
        if not self._is_open():
            return
        self._socket.receive_data(data)
        for event in self._socket.events():
            if isinstance(event, events.Message):
                self._on_fragment(event)
            elif isinstance(event, events.Ping):
                self._send_event(event.response())
            elif isinstance(event, events.CloseConnection):
                self._close(event.code)
            if not self._is_open():
                self._end_call_if_closed()
                return
        if self.is_full:
            self._transport.pauseProducing()

    def _is_open(self) -> bool:
        return self._socket.state is ConnectionState.OPEN

    def _end_call_if_closed(self) -> None:
        if not (self._is_open() or self._is_mid_frame):  # otherwise the call still has the rest of the frame
            self.lost()

    def _on_fragment(self, fragment: events.Message[Any]) -> None:
        self._message += fragment.data.encode() if isinstance(fragment.data, str) else fragment.data
        if len(self._message) > MESSAGE_BYTES_MAX:
            self._close(CloseReason.MESSAGE_TOO_BIG, f"a message must be at most {MESSAGE_BYTES_MAX} bytes")
        elif fragment.message_finished and self._call is not None:
            message, self._message = bytes(self._message), bytearray()
            self._call.received(message)

    # --- the response ---

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is full."""
        return self._http.is_full

    def respond(self, status: int, content_type: str, body: bytes) -> None:
        """Send a unary response or an error, and close the connection."""
        self.send(body.removesuffix(b"\n") + b"\n")
        self.end()

    def begin(self, status: int, content_type: str) -> None:
        """Do nothing: a WebSocket has no response headers."""

    def send(self, data: bytes) -> None:
        """Send JSON as text. A newline ends the message; a large unary response comes in parts that have none."""
        self._is_mid_message = not data.endswith(b"\n")
        text = data.decode().removesuffix("\n")
        self._send_event(events.TextMessage(text, message_finished=not self._is_mid_message))

    def send_piece(self, piece: bytes, left_bytes: int) -> None:
        """Send a piece of a frame, which omits the newline of its line."""
        if not (self._is_mid_frame or self._is_open()):
            return
        header = b"" if self._is_mid_frame else text_frame_header(len(piece) + left_bytes - 1)
        self._is_mid_frame = left_bytes > 0
        self._write(header + (piece if left_bytes else piece[:-1]))

    def end(self) -> None:
        """Close the connection, because the call has ended."""
        if self._is_mid_message:
            self.send(b"\n")
        self._close(CloseReason.NORMAL_CLOSURE)

    def abort(self) -> None:
        """Abort the connection."""
        self._transport.abortConnection()

    def _close(self, code: int, reason: str = "") -> None:
        self._send_event(events.CloseConnection(code, reason))

    def _send_event(self, event: events.Event) -> None:
        """Send a frame after the one in progress, unless a closing frame precedes it."""
        if self._socket.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING):
            self._waiting_frames += self._socket.send(event)
            self._write(b"")

    def _write(self, data: bytes) -> None:
        """Write a part of the frame in progress. If that completes it, also write the frames that wait for it."""
        if self._waiting_frames and not self._is_mid_frame:
            data += self._waiting_frames
            self._waiting_frames.clear()
        self._transport.write(data)
        if not (self._is_mid_frame or self._is_open()):
            self._channel.loseConnection()

    # --- connection events ---

    def ready(self) -> None:
        """Resume sending, because the send buffer has drained. Resume reading too, unless it fills up again."""
        if self._call is not None:
            self._call.ready()
            self._end_call_if_closed()
        if not self.is_full:  # the responses to further requests would pile up after the queued ones
            self._transport.resumeProducing()

    def lost(self) -> None:
        """End the call, because the client has disconnected."""
        if self._call is not None:
            self._call.lost()

    def stop(self) -> None:
        """Fail the call, because the node is stopping."""
        if self._call is not None:
            self._call.stop()

    def drain(self) -> None:
        """Do nothing: HTTP/1.1 connections are not drained."""
