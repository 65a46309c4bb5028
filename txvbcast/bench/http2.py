"""A minimal HTTP/2 client (RFC 9113) for gRPC calls.

A general-purpose library would take CPU time away from the servers on the same machine.
"""

import struct
from collections import deque
from collections.abc import Iterable

import hpack

from txvbcast.api.http2 import frames
from txvbcast.api.http2.frames import frame
from txvbcast.bench.connections import LoadConnection

_FRAME_HEADER = struct.Struct(">HBBBI")
_CLIENT_SETTINGS = {
    frames.HEADER_TABLE_SIZE: 0,  # lets each header block be decoded on its own, or skipped
    frames.ENABLE_PUSH: 0,
    frames.INITIAL_WINDOW_SIZE: frames.WINDOW_BYTES_MAX,
}
#: Number of received bytes after which the connection's flow-control window is replenished.
_TAKEN_BYTES_MAX = 1 << 29


def _text(text: str) -> bytes:
    return bytes((len(text),)) + text.encode()


def header_block(authority: str, path: str) -> bytes:
    """Encode a gRPC call's request headers in HPACK (RFC 7541), without the dynamic table."""
    return b"".join(
        (
            b"\x83\x86",  # :method POST, :scheme http
            b"\x04" + _text(path),  # :path
            b"\x01" + _text(authority),  # :authority
            b"\x0f\x10" + _text("application/grpc"),  # content-type
            b"\x00" + _text("te") + _text("trailers"),
        )
    )


def grpc_status(block: bytes) -> tuple[str, str]:
    """Return the gRPC status code (``"0"`` for success) and the message from a call's trailers."""
    fields = {bytes(name): bytes(value).decode() for name, value in hpack.Decoder().decode(block, raw=True)}
    return fields.get(b"grpc-status", "unknown"), fields.get(b"grpc-message", "")


class Http2ClientConnection(LoadConnection):
    """An HTTP/2 connection with one stream per call.

    A subclass starts calls with :meth:`begin_calls`, and receives responses through the ``on_...`` methods.
    """

    def __init__(self, slots: int) -> None:
        super().__init__(slots)
        self._received = b""
        self._stream = 1
        self._taken_bytes = 0
        # Flow-control windows: the connection's, the initial one for streams, and those of streams still sending.
        self._window_bytes = self._stream_window_bytes = frames.WINDOW_BYTES
        self._frame_bytes_max = frames.FRAME_BYTES_MAX
        self._waiting: deque[tuple[int, bytes, int]] = deque()
        self._windows_bytes: dict[int, int] = {}

    def on_open(self) -> None:
        """Send the connection preface. The connection is ready once the server's SETTINGS frame arrives."""
        grown = frames.window_update(0, frames.WINDOW_BYTES_MAX - frames.WINDOW_BYTES)
        self.write(frames.PREFACE + frames.settings(_CLIENT_SETTINGS) + grown)

    # --- callbacks for subclasses ---

    def on_data(self, stream: int, body: bytes) -> None:
        """Handle the payload of a DATA frame."""
        raise NotImplementedError

    def on_end(self, stream: int, block: bytes) -> None:
        """Handle the end of a call. ``block`` holds its trailers; see :func:`grpc_status`."""
        raise NotImplementedError

    def on_reset(self, stream: int) -> None:
        """Handle a stream that the server reset."""
        raise NotImplementedError

    def on_read_done(self) -> None:
        """Called after all frames from one socket read have been dispatched, so that a subclass can batch its work."""

    # --- sending ---

    def begin_calls(self, headers: bytes, messages: Iterable[bytes], end: int = frames.END_STREAM) -> list[int]:
        """Start one call for each message, and return the stream IDs.

        :param end: the flags of the last DATA frame. Pass 0 to keep the streams open for :meth:`send_more`.
        """
        parts, streams = [], []
        for message in messages:
            stream, self._stream = self._stream, self._stream + 2
            streams.append(stream)
            parts.append(frame(frames.HEADERS, frames.END_HEADERS, stream, headers))
            whole = len(message) <= min(self._window_bytes, self._stream_window_bytes, self._frame_bytes_max)
            if whole and end and not self._waiting:
                self._window_bytes -= len(message)
                parts.append(frame(frames.DATA, end, stream, message))
            else:
                self._windows_bytes[stream] = self._stream_window_bytes
                self._waiting.append((stream, message, end))
        self.write(b"".join(parts))
        self._write_waiting()
        return streams

    def send_more(self, stream: int, message: bytes) -> None:
        """Send another message on a stream that was left open."""
        self._waiting.append((stream, message, 0))
        self._write_waiting()

    def _write_waiting(self) -> None:
        """Send as much of the queued messages as the flow-control windows allow."""
        for _ in range(len(self._waiting)):
            stream, message, end = self._waiting.popleft()
            rest = self._write_part(stream, message, end)
            if rest:
                self._waiting.append((stream, rest, end))
            elif end:
                del self._windows_bytes[stream]

    def _write_part(self, stream: int, message: bytes, end: int) -> bytes:
        """Send as much of a message as the flow-control windows allow, and return the remainder."""
        while message:
            length = min(len(message), self._frame_bytes_max, self._window_bytes, self._windows_bytes[stream])
            if length <= 0:
                return message
            self._window_bytes -= length
            self._windows_bytes[stream] -= length
            part, message = message[:length], message[length:]
            self.write(frame(frames.DATA, 0 if message else end, stream, part))
        return message

    # --- receiving ---

    def data_received(self, data: bytes) -> None:
        """Dispatch all complete frames, and buffer the rest."""
        received, position = self._received + data, 0
        while len(received) - position >= _FRAME_HEADER.size:
            high, low, kind, flags, stream = _FRAME_HEADER.unpack_from(received, position)
            start = position + _FRAME_HEADER.size
            end = start + (high << 8 | low)
            if len(received) < end:
                break
            if kind == frames.DATA:
                self._taken_bytes += end - start
                self.on_data(stream, received[start:end])
            elif kind == frames.HEADERS:
                if flags & frames.END_STREAM:
                    self._forget(stream)
                    self.on_end(stream, received[start:end])
            else:
                self._on_other(kind, flags, stream, received[start:end])
            position = end
        self._received = received[position:]
        if self._taken_bytes > _TAKEN_BYTES_MAX:
            self.write(frames.window_update(0, self._taken_bytes))
            self._taken_bytes = 0
        self.on_read_done()

    def _on_other(self, kind: int, flags: int, stream: int, body: bytes) -> None:
        if kind == frames.SETTINGS and not flags & frames.ACK:
            self._on_settings(body)
        elif kind == frames.PING and not flags & frames.ACK:
            self.write(frame(frames.PING, frames.ACK, 0, body))
        elif kind == frames.WINDOW_UPDATE:
            self._on_window(stream, int.from_bytes(body))
        elif kind == frames.RST_STREAM:
            self._forget(stream)
            self.on_reset(stream)
        elif kind == frames.GOAWAY:
            self.give_up("refused", f"the server sent GOAWAY: {body[8:].decode(errors='replace')}")

    def _forget(self, stream: int) -> None:
        """Discard the unsent data of a finished call."""
        if self._windows_bytes.pop(stream, None) is not None:
            self._waiting = deque(waiting for waiting in self._waiting if waiting[0] != stream)

    def _on_settings(self, body: bytes) -> None:
        for name, value in struct.iter_unpack(">HI", body):
            if name == frames.INITIAL_WINDOW_SIZE:
                for stream in self._windows_bytes:
                    self._windows_bytes[stream] += value - self._stream_window_bytes
                self._stream_window_bytes = value
            elif name == frames.MAX_FRAME_SIZE:
                self._frame_bytes_max = value
        self.write(frame(frames.SETTINGS, frames.ACK, 0))
        self.opened()
        self._write_waiting()

    def _on_window(self, stream: int, more_bytes: int) -> None:
        if stream == 0:
            self._window_bytes += more_bytes
        elif stream in self._windows_bytes:
            self._windows_bytes[stream] += more_bytes
        self._write_waiting()
