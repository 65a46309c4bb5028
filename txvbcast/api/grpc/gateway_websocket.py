"""The JSON gateway's calls over WebSocket (RFC 6455), with one JSON message per WebSocket message."""

from __future__ import annotations

from typing import Any, Final

import attrs
from wsproto import ConnectionType, WSConnection, events
from wsproto.connection import ConnectionState
from wsproto.frame_protocol import CloseReason
from wsproto.utilities import RemoteProtocolError

from txvbcast.api.grpc.gateway import TEXT, Gateway, OpenCall, WebRequest, WebResponse

#: The maximum size of a client's message. It is small because a WebSocket has no share of the receive budget.
MESSAGE_BYTES_MAX: Final = 1 << 16

#: A browser cannot set headers, so it passes its token as a second subprotocol after this one.
_BEARER: Final = "Bearer"


def is_upgrade(request: WebRequest) -> bool:
    """Return whether an HTTP/1.1 request asks for a WebSocket."""
    return request.verb == "GET" and request.fields.get("upgrade", "").lower() == "websocket"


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

    def accept(self, request: WebRequest, gateway: Gateway) -> bool:
        """Complete the handshake and open the call. Return False if the request got an HTTP error instead."""
        headers = "".join(f"{name}: {value}\r\n" for name, value in request.fields.items())
        try:  # initiate_upgrade_connection would raise h11's own exception for an invalid header
            self._socket.receive_data(f"GET {request.path} HTTP/1.1\r\n{headers}\r\n".encode("latin-1"))
        except (RemoteProtocolError, UnicodeError) as error:
            self._http.respond(400, TEXT, f"invalid WebSocket handshake: {error}\n".encode())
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
                self.lost()
                return
        if self.is_full:
            self._transport.pauseProducing()

    def _is_open(self) -> bool:
        return self._socket.state is ConnectionState.OPEN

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

    def end(self) -> None:
        """Close the connection, because the call has ended."""
        if self._is_mid_message:
            self.send(b"\n")
        self._close(CloseReason.NORMAL_CLOSURE)

    def abort(self) -> None:
        """Abort the connection."""
        self._transport.abortConnection()

    def _close(self, code: int, reason: str = "") -> None:
        if self._send_event(events.CloseConnection(code, reason)):
            self._channel.loseConnection()

    def _send_event(self, event: events.Event) -> bool:
        """Send a frame, and return True. Return False instead if the closing frame has already been sent."""
        is_open = self._socket.state in (ConnectionState.OPEN, ConnectionState.REMOTE_CLOSING)
        if is_open:
            self._transport.write(self._socket.send(event))
        return is_open

    # --- connection events ---

    def ready(self) -> None:
        """Resume sending, because the send buffer has drained. Resume reading too, unless it fills up again."""
        if self._call is not None:
            self._call.ready()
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
