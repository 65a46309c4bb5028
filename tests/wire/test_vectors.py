"""Check every message against its golden vector in ``tests/wire/vectors``, which other implementations can use.

``TXVBCAST_REWRITE_VECTORS=1`` regenerates the files. Review the diff before you commit it.
"""

import functools
import os
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import attrs
import msgspec
from twisted.trial import unittest

from tests.wire import samples as samples
from txvbcast.errors import RemoteProtocolError
from txvbcast.wire import bodies, codec
from txvbcast.wire.bodies import type_number
from txvbcast.wire.client_messages import CLIENT_OPCODES
from txvbcast.wire.datagram import decode_datagram, encode_datagram
from txvbcast.wire.messages import DATAGRAM_TYPES, OPCODES, Message

FOLDER = Path(__file__).parent / "vectors"
SENDER = 3
_LINE_BYTES = 32
#: Fields that have vectors of their own, so that the released maximum vectors keep their bytes.
LATER_FIELDS = {
    "AskWork.offers_first",
    "AskWork.skips_first",
    "AbsenceOver.outcome",
    "AbsenceTraits.snapshot",
    "ClientHello.wants_applied",
    "Committed.failed",
    "Committed.reads",
    "DatabaseDifference.disks",
    "DatabaseDifference.majority",
    "DatabaseDifference.outvoted",
    "DatabaseResult.incomplete",
    "DatabaseResult.scan_seqs",
    "EndChanges.owner",
    "Failed.applied",
    "Failed.code",
    "Failed.veto",
    "Fetch.empty_databases",
    "FlightId.nonce",
    "Forward.fenced",
    "Forward.queued_ms",
    "ForwardFailed.code",
    "ForwardFailed.veto",
    "Handoff.chosen",
    "Handoff.probation_ms",
    "Heartbeat.backlogged",
    "Heartbeat.databases",
    "Heartbeat.level",
    "Heartbeat.plain",
    "Heartbeat.wait",
    "HeartbeatReply.apply_lag_ms",
    "HeartbeatReply.backlogged",
    "HeartbeatReply.chain",
    "HeartbeatReply.databases",
    "HeartbeatReply.plain",
    "HeartbeatReply.scan",
    "HeartbeatReply.slow",
    "Hello.absences",
    "Hello.cluster_level",
    "Hello.has_database",
    "Hello.hold_level",
    "Inactive.continues",
    "Inactive.fault",
    "Inactive.owner",
    "KeySpan.listing",
    "KeySpan.revision",
    "Label.chosen",
    "Label.default_vote",
    "Label.instances",
    "Label.since",
    "LogSummary.tentative",
    "MembersEntry.former",
    "MembersEntry.gap",
    "Normal.outcome",
    "PeerSettings.duplicates",
    "Pong.applied",
    "ProbeReply.newer",
    "ProgramVote.retry",
    "ProgramVote.veto",
    "QueryFailed.code",
    "QueryFailed.veto",
    "ReadSpans.with_reads",
    "Refusal.retry",
    "Refusal.veto",
    "Refused.cluster_id",
    "Refused.code",
    "Refused.node_id",
    "SpanRead.listing",
    "Start.gaps",
    "Submit.since",
    "Submit.with_reads",
    "Vote.attempts",
    "Vote.confirmed",
    "Vote.writes",
    "Welcome.applied",
    "Withdraw.retry",
    "Work.is_first",
    "Work.wants_first",
}


@attrs.frozen
class Vector:
    """A golden vector: its file stem, its value, its encoder and decoder and, for a frame, its message family."""

    name: str
    value: Any
    comment: str
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]
    family: bodies.Family[Any] | None = None

    @property
    def path(self) -> Path:
        """The path of the vector's file."""
        return FOLDER / f"{self.name}.hex"

    @property
    def text(self) -> str:
        """The expected contents of the file."""
        meaning = msgspec.json.encode(self.value, order="sorted").decode()
        data = self.encode(self.value)
        rows = [data[at : at + _LINE_BYTES].hex() for at in range(0, len(data), _LINE_BYTES)]
        return "\n".join((f"# {self.comment}", f"# {meaning}", *rows)) + "\n"

    def read(self) -> bytes:
        """Return the bytes that the file specifies."""
        lines = self.path.read_text().splitlines()
        return bytes.fromhex("".join(line for line in lines if not line.startswith("#")))


def decode_frame(data: bytes, family: bodies.Family[Any]) -> Any:
    """Decode exactly one frame. A frame that declares a larger length is rejected instead of awaited."""
    decoder: codec.FrameDecoder[Any] = codec.FrameDecoder(len(data) - codec.HEADER_BYTES, family=family)
    (message,) = decoder.feed(data)
    return message


def without_later_fields(value: Any) -> Any:
    """Return ``value`` with the defaults of the :data:`LATER_FIELDS`, at any depth."""
    if isinstance(value, tuple):
        return tuple(map(without_later_fields, value))
    if not isinstance(value, msgspec.Struct):
        return value
    kept = (name for name in value.__struct_fields__ if f"{type(value).__name__}.{name}" not in LATER_FIELDS)
    return type(value)(**{name: without_later_fields(getattr(value, name)) for name in kept})


def with_extremes(typical: Mapping[str, Any], classes: Iterable[type]) -> dict[str, Any]:
    """Return ``typical`` together with the minimum and maximum sample of each class."""
    found = dict(typical)
    for cls in classes:
        found[f"{cls.__name__}.min"] = samples.extreme(cls, greatest=False)
        found[f"{cls.__name__}.max"] = without_later_fields(samples.extreme(cls, greatest=True))
    return found


def messages() -> dict[str, Message]:
    """Return the samples of all peer messages."""
    return with_extremes(samples.TYPICAL, OPCODES.values())


def frame_vectors() -> list[Vector]:
    """Return the frame vectors of all peer and client messages."""
    clients = with_extremes(samples.CLIENT_TYPICAL, CLIENT_OPCODES.values())
    return [
        Vector(
            f"{prefix}{name}", message, f"frame of type {type_number(message)}, {name.split('.')[0]}",
            codec.encode_frame, functools.partial(decode_frame, family=family), family,
        )
        for prefix, family, found in (("", bodies.PEERS, messages()), ("client-", bodies.CLIENTS, clients))
        for name, message in found.items()
    ]  # fmt: skip


def datagram_vectors() -> list[Vector]:
    """Return the vectors of the messages that may be sent as datagrams."""
    return [
        Vector(
            f"{name}.datagram",
            message,
            f"datagram of node {SENDER}, cluster id {samples.CLUSTER_ID}",
            lambda value: encode_datagram(SENDER, samples.CLUSTER_ID, value),
            lambda data: decode_datagram(data, samples.CLUSTER_ID)[1],
        )
        for name, message in messages().items()
        if type(message) in DATAGRAM_TYPES
    ]


def stored_vectors() -> list[Vector]:
    """Return the vectors of stored log entries."""
    found = {"flight": samples.FLIGHT_ENTRY, "standing": samples.STANDING_ENTRY, "members": samples.MEMBERS_ENTRY}
    found["gap"] = samples.GAP_ENTRY
    return [
        Vector(f"Entry.{name}.stored", entry, "stored entry", codec.encode_entry, codec.decode_entry)
        for name, entry in found.items()
    ]


VECTORS = frame_vectors() + datagram_vectors() + stored_vectors()


def rewrite() -> None:
    """Regenerate all vector files."""
    FOLDER.mkdir(exist_ok=True)
    for path in FOLDER.glob("*.hex"):
        path.unlink()
    for vector in VECTORS:
        vector.path.write_text(vector.text)


if os.environ.get("TXVBCAST_REWRITE_VECTORS") == "1":
    rewrite()


class VectorTests(unittest.TestCase):
    def test_folder_has_exactly_one_file_per_vector(self) -> None:
        self.assertEqual(sorted(path.name for path in FOLDER.iterdir()), sorted(vector.path.name for vector in VECTORS))

    def test_every_message_has_typical_minimum_and_maximum_vector(self) -> None:
        names = {vector.name for vector in frame_vectors()}
        for prefix, classes in (("", OPCODES), ("client-", CLIENT_OPCODES)):
            for cls in classes.values():
                found = f"{prefix}{cls.__name__}"
                self.assertLessEqual({found, f"{found}.min", f"{found}.max"}, names)

    def test_encoding_gives_bytes_of_file(self) -> None:
        for vector in VECTORS:
            self.assertEqual(vector.encode(vector.value), vector.read(), vector.name)
            self.assertEqual(vector.text, vector.path.read_text(), vector.name)

    def test_decoding_file_gives_value(self) -> None:
        for vector in VECTORS:
            self.assertEqual(vector.decode(vector.read()), vector.value, vector.name)

    def test_any_flipped_byte_is_rejected(self) -> None:
        for vector in VECTORS:
            whole = vector.read()
            for at in range(len(whole)):
                for flip in (0x01, 0xFF):
                    corrupt = bytearray(whole)
                    corrupt[at] ^= flip
                    with self.assertRaises((RemoteProtocolError, codec.CorruptEntry), msg=f"{vector.name} byte {at}"):
                        vector.decode(bytes(corrupt))

    def test_truncated_datagram_or_entry_is_rejected_and_truncated_frame_waits(self) -> None:
        for vector in datagram_vectors() + stored_vectors():
            whole = vector.read()
            for size in range(len(whole)):
                with self.assertRaises((RemoteProtocolError, codec.CorruptEntry), msg=f"{vector.name} to {size}"):
                    vector.decode(whole[:size])
        for vector in frame_vectors():
            whole = vector.read()
            for size in range(len(whole)):
                assert vector.family is not None
                decoder: codec.FrameDecoder[Any] = codec.FrameDecoder(family=vector.family)
                self.assertEqual(list(decoder.feed(whole[:size])), [], f"{vector.name} to {size}")
