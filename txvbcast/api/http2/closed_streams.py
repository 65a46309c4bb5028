"""Distinguish a late frame on a closed HTTP/2 stream from a protocol violation (RFC 9113, section 5.1)."""

from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError, H2StreamError


class ClosedStreams:
    """The streams of a connection that closed irregularly. A stream that both sides have ended needs no record.

    :param resets_max: the number of resets to remember.
    :ivar skipped: the latest range of IDs that the client has left unused, and may no longer open.
    """

    __slots__ = ("_forgotten_id", "_resets", "_resets_max", "skipped")

    def __init__(self, resets_max: int) -> None:
        self.skipped = range(0)
        self._resets: dict[int, None] = {}  # oldest first
        self._resets_max = resets_max
        self._forgotten_id = 0  # any stream up to this one may have been reset

    def on_reset(self, stream_id: int) -> None:
        """Record that the server has reset a stream. Frames that the client has already sent on it must be ignored."""
        self._resets[stream_id] = None
        if len(self._resets) > self._resets_max:
            oldest = next(iter(self._resets))
            del self._resets[oldest]
            self._forgotten_id = max(self._forgotten_id, oldest)

    def check_data(self, stream_id: int) -> None:
        """Raise a stream error for a DATA frame on a closed stream, unless the server has reset that stream."""
        if not self._was_reset(stream_id):
            raise H2StreamError(ErrorCode.STREAM_CLOSED)

    def check_headers(self, stream_id: int) -> None:
        """Raise a connection error for a HEADERS frame on a closed stream, unless the server has reset that stream."""
        if stream_id in self.skipped:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} was opened after a higher one")
        if not self._was_reset(stream_id):
            raise H2ConnectionError(ErrorCode.STREAM_CLOSED, f"received HEADERS on stream {stream_id}, which is closed")

    def _was_reset(self, stream_id: int) -> bool:
        return stream_id <= self._forgotten_id or stream_id in self._resets
