"""The frame and entry codecs: fragmented input, malformed input, and property tests."""

import itertools
import struct
import time
import typing
import zlib
from collections.abc import Callable
from typing import Any

import msgspec
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.nesting import TOO_DEEP
from tests.properties import given
from tests.wire import samples as samples
from tests.wire.describe import UNIONS
from tests.wire.samples import framed
from txvbcast.errors import LocalProtocolError, RemoteProtocolError, StoreError
from txvbcast.wire import bodies, codec
from txvbcast.wire import messages as m
from txvbcast.wire.client_messages import CLIENT_OPCODES
from txvbcast.wire.codec import CorruptEntry, FrameDecoder, decode_entry, encode_entry, encode_frame
from txvbcast.wire.limits import DETAIL_CHARS_MAX, FRAME_BYTES_MAX

QUICK = examples(150)
STORED = samples.TYPICAL["Stored"]
NUMBERS = {cls: number for number, cls in m.OPCODES.items()}


def fields(value: object) -> dict[str, Any]:
    """Return a message as its wire map, so that a test can alter it."""
    found: dict[str, Any] = msgspec.to_builtins(value, builtin_types=(bytes,))
    return found


def pack(value: object) -> bytes:
    """Encode any value as MessagePack."""
    return msgspec.msgpack.encode(value)


class FeedTests(unittest.TestCase):
    """Decoding gives the same messages however the input is split."""

    messages = list(samples.TYPICAL.values())
    stream = b"".join(encode_frame(message) for message in messages)

    def test_many_frames_in_one_chunk_are_all_decoded(self) -> None:
        decoder = FrameDecoder()
        self.assertEqual(list(decoder.feed(self.stream)), self.messages)
        self.assertEqual(decoder.buffered_bytes, 0)

    def test_message_is_decoded_with_its_last_byte(self) -> None:
        decoder = FrameDecoder()
        for message in self.messages:
            frame = encode_frame(message)
            for at in range(len(frame) - 1):
                self.assertEqual(list(decoder.feed(frame[at : at + 1])), [])
            self.assertEqual(decoder.buffered_bytes, len(frame) - 1)
            self.assertEqual(list(decoder.feed(frame[-1:])), [message])
            self.assertEqual(decoder.buffered_bytes, 0)

    def test_trailing_bytes_start_next_frame(self) -> None:
        for extra in range(1, 30):
            decoder = FrameDecoder()
            frame = encode_frame(STORED)
            self.assertEqual(list(decoder.feed(frame + frame[:extra])), [STORED])
            self.assertEqual(decoder.buffered_bytes, extra)
            self.assertEqual(list(decoder.feed(frame[extra:])), [STORED])

    def test_empty_chunk_changes_nothing(self) -> None:
        decoder = FrameDecoder()
        self.assertEqual(list(decoder.feed(b"")), [])
        self.assertEqual(list(decoder.feed(encode_frame(STORED))), [STORED])

    def test_unconsumed_messages_are_returned_by_next_feed(self) -> None:
        decoder = FrameDecoder()
        self.assertEqual(next(decoder.feed(self.stream)), self.messages[0])
        self.assertEqual(list(decoder.feed(encode_frame(STORED))), [*self.messages[1:], STORED])

    def test_decoded_payloads_are_bytes_not_buffer_views(self) -> None:
        (message,) = FrameDecoder().feed(encode_frame(samples.TYPICAL["Propose"]))
        assert isinstance(message, m.Propose)
        self.assertEqual([type(item) for item in message.flight.items], [bytes, bytes])

    def test_cost_is_linear(self) -> None:
        """A frame 32 times as long, fed byte by byte, costs nowhere near 1024 times as much."""

        def cost(size: int) -> float:
            frame = encode_frame(m.HelloRefused(reason="x" * size))
            decoder = FrameDecoder()
            began = time.process_time()
            for at in range(len(frame)):
                for _ in decoder.feed(frame[at : at + 1]):
                    pass
            self.assertEqual(decoder.buffered_bytes, 0)
            return time.process_time() - began

        self.assertLess(min(cost(1 << 19) for _ in range(2)), 80 * min(cost(1 << 14) for _ in range(3)))


class MalformedTests(unittest.TestCase):
    """Malformed frames, and their error messages."""

    def assert_rejected(self, data: bytes, *words: str, decoder: FrameDecoder[Any] | None = None) -> str:
        """Assert that ``data`` is rejected with ``words``, and that the decoder then stays empty and failed."""
        decoder = decoder or FrameDecoder()
        with self.assertRaises(RemoteProtocolError) as caught:
            list(decoder.feed(data))
        for word in words:
            self.assertIn(word, str(caught.exception))
        self.assertEqual(decoder.buffered_bytes, 0)
        with self.assertRaises(RemoteProtocolError) as again:
            decoder.feed(encode_frame(STORED))
        self.assertEqual(str(again.exception), str(caught.exception))
        self.assertEqual(decoder.buffered_bytes, 0)
        return str(caught.exception)

    def test_invalid_length_is_rejected_at_its_fourth_byte(self) -> None:
        for length in (0, FRAME_BYTES_MAX + 1, 2**32 - 1):
            self.assert_rejected(struct.pack("!I", length), f"body is {length} bytes", f"1 to {FRAME_BYTES_MAX}")

    def test_valid_length_waits_for_more_data(self) -> None:
        for length in (1, FRAME_BYTES_MAX):
            decoder = FrameDecoder()
            self.assertEqual(list(decoder.feed(struct.pack("!I", length))), [])
            self.assertEqual(decoder.buffered_bytes, 4)

    def test_frame_limit_is_exact_for_sender_and_receiver(self) -> None:
        frame = encode_frame(m.HelloRefused(reason="x" * 100))
        limit = len(frame) - codec.HEADER_BYTES
        self.assertEqual(encode_frame(m.HelloRefused(reason="x" * 100), limit), frame)
        self.assertEqual(list(FrameDecoder(limit).feed(frame)), [m.HelloRefused(reason="x" * 100)])
        self.assert_rejected(
            frame, f"body is {limit} bytes, but must be 1 to {limit - 1}", decoder=FrameDecoder(limit - 1)
        )
        with self.assertRaises(LocalProtocolError) as caught:
            encode_frame(m.HelloRefused(reason="x" * 100), limit - 1)
        self.assertIn(f"HelloRefused of {limit} bytes", str(caught.exception))

    def test_default_limit_applies_to_encoding(self) -> None:
        with self.assertRaises(LocalProtocolError):
            encode_frame(m.HelloRefused(reason="x" * FRAME_BYTES_MAX))

    def test_empty_map_is_rejected_for_missing_fields(self) -> None:
        self.assert_rejected(framed(b"\x80"), "not a Stored", "missing required field")

    def test_other_version_is_rejected_before_body(self) -> None:
        for version in (0, 2, 255):
            self.assert_rejected(
                framed(pack(fields(STORED)), version=version)[:12], f"wire version {version}", "version 1"
            )

    def test_unknown_type_is_rejected_before_body(self) -> None:
        for number in set(range(256)) - set(m.OPCODES) - set(CLIENT_OPCODES):
            self.assert_rejected(framed(b"\x80", number=number)[:12], f"unknown type {number}")

    def test_type_of_other_family_is_rejected_naming_both_ports(self) -> None:
        for family, other in ((bodies.PEERS, bodies.CLIENTS), (bodies.CLIENTS, bodies.PEERS)):
            for number, cls in other.classes.items():
                decoder: FrameDecoder[Any] = FrameDecoder(family=family)
                expected = f"type {number} ({cls.__name__}) belongs to {other.port}, not to {family.port}"
                self.assert_rejected(framed(b"\x80", number=number)[:12], expected, decoder=decoder)

    def test_flags_are_rejected_before_body(self) -> None:
        for flags in (1, 0x8000):
            self.assert_rejected(framed(pack(fields(STORED)), flags=flags)[:12], f"flags {flags:#06x}")

    def test_altered_body_fails_checksum(self) -> None:
        frame = bytearray(encode_frame(STORED))
        frame[-1] ^= 1
        self.assert_rejected(bytes(frame), "type 14", "CRC-32")

    def test_altered_length_fails_checksum(self) -> None:
        frame = encode_frame(STORED)
        grown = struct.pack("!I", len(frame) - 12 + 3) + frame[4:]
        decoder = FrameDecoder()
        self.assertEqual(list(decoder.feed(grown)), [])
        self.assert_rejected(frame, "CRC-32", decoder=decoder)
        body = pack(fields(STORED))
        checked = struct.pack("!IBBH", len(body) + 1, 1, 14, 0)
        forged = struct.pack("!I", len(body)) + checked[4:] + struct.pack("!I", zlib.crc32(checked + body)) + body
        self.assert_rejected(forged, "CRC-32")

    def test_messages_before_bad_frame_are_returned_first(self) -> None:
        stream = encode_frame(STORED) * 3 + framed(b"\xc0") + encode_frame(STORED)
        decoder = FrameDecoder()
        found = []
        with self.assertRaises(RemoteProtocolError):
            for message in decoder.feed(stream):
                found.append(message)
        self.assertEqual(found, [STORED] * 3)
        with self.assertRaises(RemoteProtocolError):
            decoder.feed(b"")

    def test_body_that_is_not_exactly_one_map_is_rejected(self) -> None:
        good = pack(fields(STORED))
        for body in (
            b"\xc0", b"\xc1", b"\x01", b"\x90", b"\xa1x", b"\xc4\x01x", b"\xcb" + b"\0" * 8, b"\xd4\x01\x00",
            good[:-1], good + b"\x80", good + good, b"\xff" * 40, b"\xdf\xff\xff\xff\xff", b"\xdd\xff\xff\xff\xff",
        ):  # fmt: skip
            self.assert_rejected(framed(body), "the body is not a Stored")

    def test_oversized_count_in_body_is_rejected(self) -> None:
        prefix = b"\x82\xa6flight" + pack({"origin": 1, "incarnation": 1, "number": 1}) + b"\xa8accepted"
        for count in (b"\xdd\xff\xff\xff\xff", b"\xdd\x0f\xff\xff\xff", b"\xdc\xff\xff", b"\xdb\xff\xff\xff\xff"):
            self.assert_rejected(framed(prefix + count, number=NUMBERS[m.Decide]), "the body is not a Decide")

    def test_error_names_missing_or_invalid_field(self) -> None:
        for changes, words in (
            ({"seq": None}, ("Expected `int`", "$.seq")),
            ({"seq": "1"}, ("Expected `int`", "$.seq")),
            ({"seq": 1.0}, ("Expected `int`", "$.seq")),
            ({"seq": True}, ("Expected `int`", "$.seq")),
            ({"seq": [1]}, ("Expected `int`", "$.seq")),
            ({"seq": -1}, ("`int` >= 0", "$.seq")),
            ({"seq": 2**63}, (f"`int` <= {2**63 - 1}", "$.seq")),
            ({"epoch": 0}, ("`int` >= 1", "$.epoch")),
            ({"disk_id": b"d"}, ("Expected `str`", "$.disk_id")),
            ({"disk_id": 1}, ("Expected `str`", "$.disk_id")),
        ):
            self.assert_rejected(
                framed(pack(fields(STORED) | typing.cast(dict[str, Any], changes))), "not a Stored", *words
            )
        for name in fields(STORED):
            rest = {key: value for key, value in fields(STORED).items() if key != name}
            self.assert_rejected(framed(pack(rest)), f"missing required field `{name}`")

    def test_error_gives_path_of_invalid_nested_value(self) -> None:
        for name, path, value, word in (
            ("Propose", ("flight", "items", 1), "text", "$.flight.items[1]"),
            ("Propose", ("flight", "mode"), "4pc", "$.flight.mode"),
            ("Propose", ("flight", "id", "origin"), 0, "$.flight.id"),
            ("Propose", ("flight", "indices", 0), "0", "$.flight.indices[0]"),
            ("Propose", ("flight", "indices", 0), -1, "`int` >= 0 - at `$.flight.indices[0]`"),
            ("Decide", ("accepted", 1), -1, "`int` >= 0 - at `$.accepted[1]`"),
            ("Order", ("accepted", 1), 2**63, f"`int` <= {2**63 - 1} - at `$.accepted[1]`"),
            ("Grant", ("voters", 2), 65536, "`int` <= 65535 - at `$.voters[2]`"),
            ("Grant", ("runs", 0), [41, 1], "$.runs[0]"),
            ("Vote", ("refused", 0, "reason"), None, "$.refused[0].reason"),
            ("Hello", ("members", 2, "id"), 65536, "$.members[2]"),
            ("Entries", ("entries", 1, "standing", "voter"), 1, "$.entries[1].standing.voter"),
            ("Entries", ("entries", 0, "flight", "items"), None, "$.entries[0].flight.items"),
        ):  # fmt: skip
            message = samples.TYPICAL[name]
            altered = fields(message)
            node: Any = altered
            for step in path[:-1]:
                node[step] = list(node[step]) if isinstance(node[step], tuple) else node[step]
                node = node[step]
            node[path[-1]] = value
            self.assert_rejected(framed(pack(altered), number=NUMBERS[type(message)]), f"not a {name}", word)

    def test_entry_and_order_need_exactly_one_content_field(self) -> None:
        own = fields(samples.OWN_FLIGHT) | {"id": fields(samples.OWN_FLIGHT.id), "mode": "broadcast"}
        things = {"flight": fields(samples.FLIGHT_ID), "standing": fields(samples.STANDING), "proposal": own}
        nothing = fields(samples.TYPICAL["Order"]) | dict.fromkeys(things)
        for altered in (nothing, *(nothing | dict(two) for two in itertools.combinations(things.items(), 2))):
            self.assert_rejected(framed(pack(altered), number=NUMBERS[m.Order]), "an order must have exactly one of")
        for changes in ({"standing": fields(samples.STANDING)}, {"flight": None}):
            entries = [fields(samples.FLIGHT_ENTRY) | changes]
            altered = fields(samples.TYPICAL["Entries"]) | {"entries": entries}
            error = self.assert_rejected(
                framed(pack(altered), number=NUMBERS[m.Entries]), "exactly one of flight, standing and members"
            )
            self.assertIn("$.entries[0]", error)

    def test_order_with_inline_voted_flight_is_rejected(self) -> None:
        for mode in (m.Mode.TWO_PHASE, m.Mode.THREE_PHASE):
            own = fields(samples.OWN_FLIGHT) | {"id": fields(samples.OWN_FLIGHT.id), "mode": mode.value}
            altered = fields(samples.TYPICAL["Order.proposal"]) | {"proposal": own}
            words = f"a flight of mode {mode.value} must be proposed before it is ordered"
            self.assert_rejected(framed(pack(altered), number=NUMBERS[m.Order]), words)

    def test_flight_needs_one_index_per_item(self) -> None:
        for indices in ([], [0], [0, 1, 2]):
            altered = fields(samples.TYPICAL["Propose"])
            altered["flight"] = altered["flight"] | {"indices": indices}
            words = f"a flight must have one index per item, got {len(indices)} indices for 2 items"
            self.assert_rejected(framed(pack(altered), number=NUMBERS[m.Propose]), words, "$.flight")

    def test_invalid_utf_8_is_rejected(self) -> None:
        body = pack(fields(STORED) | {"disk_id": "dd"}).replace(b"\xa2dd", b"\xa2\xff\xfe")
        self.assert_rejected(framed(body), "not a Stored", "UTF-8")

    def test_non_string_field_name_is_rejected(self) -> None:
        for key in (b"\x01", b"\xc0", b"\x90"):
            self.assert_rejected(framed(b"\x81" + key + b"\x01"), "not a Stored")

    def test_deep_nesting_is_rejected_even_in_unknown_field(self) -> None:
        deep = b"\x91" * 1_000_000 + b"\xc0"
        body = pack(fields(STORED))
        self.assert_rejected(framed(bytes([body[0] + 1]) + body[1:] + b"\xa1z" + deep), "not a Stored", TOO_DEEP)
        self.assert_rejected(framed(bytes([body[0] + 1]) + body[1:] + b"\xa3seq" + deep), "not a Stored")

    def test_error_truncates_and_escapes_peer_text(self) -> None:
        altered = fields(samples.TYPICAL["Claim"]) | {"why": "\x1b[2J\n" + "x" * 100_000}
        error = self.assert_rejected(framed(pack(altered), number=NUMBERS[m.Claim]), "not a Claim")
        self.assertLess(len(error), DETAIL_CHARS_MAX + 50)
        self.assertTrue(error.isprintable())


class ToleranceTests(unittest.TestCase):
    """Input that a later version or another implementation may send."""

    def test_unknown_fields_are_skipped_at_every_depth(self) -> None:
        altered = fields(samples.TYPICAL["Propose"])
        for node in (altered, altered["flight"], altered["flight"]["id"]):
            node["later"] = {"a": [1, None, b"x", {"b": 1.5}], "c": True}
        frame = framed(pack(altered), number=NUMBERS[m.Propose])
        self.assertEqual(list(FrameDecoder().feed(frame)), [samples.TYPICAL["Propose"]])

    def test_field_with_default_may_be_absent(self) -> None:
        decide = fields(samples.TYPICAL["Decide.all"])
        del decide["accepted"]
        frame = framed(pack(decide), number=NUMBERS[m.Decide])
        self.assertEqual(list(FrameDecoder().feed(frame)), [samples.TYPICAL["Decide.all"]])

    def test_any_field_order_and_integer_width_is_accepted(self) -> None:
        body = b"\x83\xa3seq\xcf" + (42).to_bytes(8, "big") + b"\xa5epoch\xd3" + samples.EPOCH.to_bytes(8, "big")
        frame = framed(body + b"\xa7disk_id\xdb\0\0\0\x02d2")
        self.assertEqual(list(FrameDecoder().feed(frame)), [STORED])

    def test_last_duplicate_field_wins(self) -> None:
        body = pack(fields(STORED) | {"seq": 1})
        frame = framed(bytes([body[0] + 1]) + body[1:] + b"\xa3seq\x2a")
        self.assertEqual(list(FrameDecoder().feed(frame)), [STORED])


class LocalTests(unittest.TestCase):
    """Local errors are raised instead of being sent."""

    def test_nested_structure_cannot_be_sent_as_message(self) -> None:
        with self.assertRaises(LocalProtocolError) as caught:
            encode_frame(typing.cast(m.Message, samples.FLIGHT))
        self.assertIn("Flight is not a message", str(caught.exception))

    def test_unencodable_field_raises_local_error(self) -> None:
        for reason in ("\ud800", 2**64, object()):
            with self.assertRaises(LocalProtocolError) as caught:
                encode_frame(m.HelloRefused(reason=typing.cast(str, reason)))
            self.assertIn("HelloRefused cannot be encoded", str(caught.exception))


class EntryTests(unittest.TestCase):
    """The stored form of log entries."""

    def corrupt(self, data: bytes, *words: str) -> None:
        """Assert that decoding ``data`` raises CorruptEntry, a StoreError, with ``words``."""
        with self.assertRaises(CorruptEntry) as caught:
            decode_entry(data)
        self.assertIsInstance(caught.exception, StoreError)
        for word in words:
            self.assertIn(word, str(caught.exception))

    def stored(self, body: bytes, version: int = 1) -> bytes:
        """Build a stored entry with a valid checksum and an arbitrary body."""
        return bytes([version]) + struct.pack("!I", zlib.crc32(bytes([version]) + body)) + body

    def test_flight_and_standing_entries_round_trip(self) -> None:
        for entry in (samples.FLIGHT_ENTRY, samples.STANDING_ENTRY):
            self.assertEqual(decode_entry(encode_entry(entry)), entry)
            self.assertEqual(encode_entry(entry), self.stored(encode_entry(entry)[5:]))

    def test_truncated_altered_or_invalid_entry_is_corrupt(self) -> None:
        good = encode_entry(samples.FLIGHT_ENTRY)
        self.corrupt(b"", "0 bytes")
        self.corrupt(good[:4], "4 bytes")
        self.corrupt(good[:-1], "CRC-32")
        self.corrupt(good + b"\0", "CRC-32")
        self.corrupt(good[:-1] + bytes([good[-1] ^ 1]), "CRC-32")
        self.corrupt(b"\x02" + good[1:], "CRC-32")
        self.corrupt(self.stored(good[5:], version=2), "version 2", "version 1")
        self.corrupt(self.stored(b""), "not a log entry")
        self.corrupt(self.stored(good[5:] + b"\0"), "not a log entry", "trailing")
        self.corrupt(self.stored(pack(fields(samples.FLIGHT_ENTRY) | {"flight": None})), "must have exactly one")

    def test_entry_with_lone_surrogate_cannot_be_encoded(self) -> None:
        entry = msgspec.structs.replace(
            samples.STANDING_ENTRY, standing=msgspec.structs.replace(samples.STANDING, reason="\ud800")
        )
        with self.assertRaises(LocalProtocolError):
            encode_entry(entry)


# --- properties ------------------------------------------------------------------------


def values(cls: type) -> st.SearchStrategy[Any]:
    """Return a strategy for instances of a message or structure class."""
    parts = {field.name: field_values(field.type) for field in msgspec.structs.fields(cls)}
    if cls is m.Flight:
        parts["indices"] = st.none()
        return st.one_of(st.builds(cls, **parts), st.builds(cls, **parts).map(with_indices))
    if cls is m.Entry:  # a gap must fit the seq
        parts["members"] = values(m.MembersEntry).map(lambda found: msgspec.structs.replace(found, gap=msgspec.UNSET))
    if cls is m.Order:
        parts["proposal"] = values(m.Flight).map(lambda flight: msgspec.structs.replace(flight, mode=m.Mode.BROADCAST))
    if cls is m.MembersEntry:  # a gap is valid only in some places
        parts["gap"] = st.just(msgspec.UNSET)
    if cls not in samples.ONE_OF:
        return st.builds(cls, **parts)
    defaults = {field.name: field.default for field in msgspec.structs.fields(cls)}
    nothing = {name: st.just(defaults[name]) for name in samples.ONE_OF[cls]}
    something = {name: parts[name].filter(lambda found: found not in (None, msgspec.UNSET)) for name in nothing}
    return st.one_of(*(st.builds(cls, **(parts | nothing | {name: values})) for name, values in something.items()))


def with_indices(flight: m.Flight) -> m.Flight:
    """Return ``flight`` as if every second transaction of its proposal had been rejected."""
    return msgspec.structs.replace(flight, indices=tuple(range(0, 2 * len(flight.items), 2)))


def field_values(hint: Any) -> st.SearchStrategy[Any]:
    """Return a strategy for the values of a field of type ``hint``."""
    if typing.get_origin(hint) in UNIONS:
        inner, nothing = typing.get_args(hint)
        return st.just(None if nothing is type(None) else msgspec.UNSET) | field_values(inner)
    if typing.get_origin(hint) is tuple and ... not in typing.get_args(hint):
        return st.tuples(*map(field_values, typing.get_args(hint)))
    if typing.get_origin(hint) is tuple:
        return st.lists(field_values(typing.get_args(hint)[0]), max_size=20).map(tuple)
    if typing.get_origin(hint) is typing.Annotated:
        _, limits = typing.get_args(hint)
        return st.integers(limits.ge, limits.le)
    if issubclass(hint, msgspec.Struct):
        return values(hint)
    plain: dict[Any, Callable[[], st.SearchStrategy[Any]]] = {bool: st.booleans, str: st.text, bytes: st.binary}
    return plain[hint]() if hint in plain else st.sampled_from(hint)


ANY_MESSAGE = st.sampled_from(list(m.OPCODES.values())).flatmap(values)
COUNTS = st.integers(0, m.INT64_MAX)
KEYS = st.text(max_size=4) | st.integers(0, 9)
ANY_VALUE: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=8,
)


class PropertyTests(unittest.TestCase):
    """Properties of arbitrary messages and arbitrary bytes."""

    @QUICK
    @given(ANY_MESSAGE)
    def test_any_message_round_trips_to_same_bytes(self, message: m.Message) -> None:
        frame = encode_frame(message)
        (found,) = FrameDecoder().feed(frame)
        self.assertEqual(found, message)
        self.assertIs(type(found), type(message))
        self.assertEqual(encode_frame(found), frame)

    @QUICK
    @given(values(m.Entry))
    def test_any_entry_round_trips(self, entry: m.Entry) -> None:
        self.assertEqual(decode_entry(encode_entry(entry)), entry)

    def test_entry_whose_gap_does_not_end_just_before_it_is_rejected(self) -> None:
        for first, last in ((5, 8), (5, 10), (10, 9)):
            members = m.MembersEntry((), gap=m.Gap(first, last))
            self.assertRaises(ValueError, m.Entry, 10, samples.EPOCH, members=members)

    @QUICK
    @given(st.lists(ANY_MESSAGE, max_size=6), st.data())
    def test_any_split_of_stream_gives_same_messages(self, messages: list[m.Message], data: st.DataObject) -> None:
        stream = b"".join(encode_frame(message) for message in messages)
        cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=12)))
        decoder = FrameDecoder()
        found: list[m.Message] = []
        for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            found += decoder.feed(stream[start:end])
        self.assertEqual(found, messages)

    @QUICK
    @given(st.binary(max_size=200), st.integers(0, 200))
    def test_any_bytes_raise_only_protocol_error(self, data: bytes, cut: int) -> None:
        decoder = FrameDecoder()
        try:
            list(decoder.feed(data[:cut]))
            list(decoder.feed(data[cut:]))
        except RemoteProtocolError as error:
            self.assertNotEqual(error.reply, "")

    @QUICK
    @given(st.sampled_from(sorted(m.OPCODES)), st.binary(max_size=100))
    def test_any_body_raises_only_protocol_error(self, number: int, body: bytes) -> None:
        self.only_remote_error(number, body)

    @QUICK
    @given(st.sampled_from(sorted(m.OPCODES)), ANY_VALUE)
    def test_any_msgpack_value_raises_only_protocol_error(self, number: int, value: Any) -> None:
        self.only_remote_error(number, pack(value))

    @QUICK
    @given(ANY_MESSAGE, ANY_VALUE, st.data())
    def test_any_field_value_raises_only_protocol_error(
        self, message: m.Message, value: Any, data: st.DataObject
    ) -> None:
        altered = fields(message)
        altered[data.draw(st.sampled_from(sorted(altered)))] = value
        self.only_remote_error(NUMBERS[type(message)], pack(altered))

    @QUICK
    @given(st.binary(max_size=100), st.booleans())
    def test_any_stored_bytes_raise_only_corrupt_entry(self, data: bytes, checked: bool) -> None:
        stored = b"\x01" + struct.pack("!I", zlib.crc32(b"\x01" + data)) + data if checked else data
        try:
            self.assertIsInstance(decode_entry(stored), m.Entry)
        except CorruptEntry as error:
            self.assertIn("a stored entry", str(error))

    def only_remote_error(self, number: int, body: bytes) -> None:
        """Assert that the frame gives either a message of its type or a RemoteProtocolError."""
        try:
            for message in FrameDecoder().feed(framed(body, number=number)):
                self.assertIs(type(message), m.OPCODES[number])
        except RemoteProtocolError as error:
            self.assertNotEqual(error.reply, "")
