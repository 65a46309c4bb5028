"""Nodes that violate ``framing.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="limits_frames_to_16_mib",
        case="test_body_of_32_mib_is_accepted",
        module="txvbcast.net.link",
        old="self._decoder.frame_bytes_max = FRAME_BYTES_MAX",
        new="self._decoder.frame_bytes_max = FRAME_BYTES_MAX // 2",
    ),
    WrongNode(
        name="discards_a_partial_header",
        case="test_frames_are_accepted_however_the_stream_is_divided",
        module="txvbcast.wire.codec",
        old="del self._buffer[: self._start]",
        new="del self._buffer[: self._start if self.buffered_bytes > 1 else None]",
    ),
    WrongNode(
        name="rejects_unknown_fields",
        case="test_unknown_fields_any_order_wide_integers_and_missing_defaults_are_accepted",
        module="txvbcast.wire.messages",
        old="class FlightId(msgspec.Struct,",
        new="class FlightId(msgspec.Struct, forbid_unknown_fields=True,",
    ),
)
