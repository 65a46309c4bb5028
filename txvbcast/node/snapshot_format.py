"""The state on disk as bytes: frames, each with its length and a checksum.

A file holds one or several **runs**, each of them what has changed since the one before.  A run is a head, rows and an
end.  ``docs/operations/disk-space.md`` has the format.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any, Final, Generic, NoReturn, TypeVar, Union

import attrs
import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.core.compacted_prefix import CompactedPrefix
from txvbcast.errors import CorruptStore, StoreError
from txvbcast.interfaces import Row

VERSION: Final = 1
#: The part of a state that belongs to no resource manager: the request window.
WINDOW: Final = ""
#: Rows are packed in frames of about so many bytes, and no more than so many rows.
FRAME_BYTES: Final = 64 << 10
FRAME_ROWS: Final = 200
#: A longer frame is damaged: a row holds a value, and a snapshot is cut in pieces.
FRAME_BYTES_MAX: Final = 1 << 30

_encoder = msgspec.msgpack.Encoder()
#: Of a frame: length and CRC-32 of the body.
HEADER = struct.Struct("!II")
#: How "map 16" of MessagePack begins: 0xDE, and the number of its keys.
_MAP = struct.Struct("!BH")


class DeltaHeader(msgspec.Struct, frozen=True, tag="head"):
    """How a run begins.

    :ivar since: the run has what has changed behind this seq; 0: everything.
    :ivar whole: parts that are here as a whole: nothing of an earlier run counts for them.
    :ivar lacking: resource managers that were not there when transactions for them were performed.
    :ivar made_unix_s: when it was made.
    """

    version: int
    prefix: CompactedPrefix
    since: int
    whole: tuple[str, ...]
    lacking: tuple[str, ...]
    made_unix_s: float


class Rows(msgspec.Struct, frozen=True, tag="rows"):
    """Rows of one part, which is named after its resource manager; ``gone``: keys that are there no longer.

    :ivar rows: packed, a map from keys: whose rows they are tells what they are.
    """

    part: str
    rows: msgspec.Raw
    gone: tuple[str, ...] = ()


class PackedRows(msgspec.Struct, frozen=True, tag="rows"):
    """The same, for who looks at the keys."""

    part: str
    rows: dict[str, msgspec.Raw]
    gone: tuple[str, ...] = ()


class End(msgspec.Struct, frozen=True, tag="end"):
    """The run is complete.

    :ivar frames: how many came before, with the head; checksum: of their checksums.
    """

    frames: int
    checksum: int


Frame = Union[DeltaHeader, Rows, End]
PackedFrame = Union[DeltaHeader, PackedRows, End]
F = TypeVar("F", Frame, PackedFrame)

FRAMES: msgspec.msgpack.Decoder[Frame] = msgspec.msgpack.Decoder(Frame)
#: For rows whose type nobody has said.
PLAIN_ROWS: msgspec.msgpack.Decoder[dict[str, Row]] = msgspec.msgpack.Decoder(dict[str, tuple[Any, ...]])
PACKED_FRAMES: msgspec.msgpack.Decoder[PackedFrame] = msgspec.msgpack.Decoder(PackedFrame)


def pack_frame(content: object) -> tuple[bytes, int]:
    """A frame as bytes, and its checksum."""
    body = _encoder.encode(content)
    checksum = crc32(body)
    return HEADER.pack(len(body), checksum) + body, checksum


@attrs.define(eq=False)
class Packer:
    """Makes the frames of one run."""

    frames: int = 0
    checksum: int = 0

    def pack(self, frame: Frame | PackedFrame) -> bytes:
        """A frame as bytes."""
        data, checksum = pack_frame(frame)
        self.frames += 1
        self.checksum = crc32(checksum.to_bytes(4, "big"), self.checksum)
        return data

    def end(self) -> bytes:
        """The last frame."""
        return self.pack(End(self.frames, self.checksum))


def pack_rows(
    part: str,
    items: Iterable[tuple[str, Row | None] | None],
    most: int = FRAME_ROWS,
    count: Callable[[list[bytes]], None] = lambda pairs: None,
) -> Iterator[Rows]:
    """The rows of a part in frames, none of which takes long to pack, whatever sizes follow each other.

    :param items: None among them ends a frame, which may be empty.
    :param most: so many rows at a time.
    :param count: is shown all of them, some at a time, each packed together with its key.
    """
    items, encode = iter(items), _encoder.encode
    for first in items:
        pairs, gone, body = list[bytes](), list[str](), bytearray()
        for item in chain((first,), islice(items, most - 1)):
            if item is None:
                break
            pairs.append(pair := encode(item))
            if item[1] is None:
                gone.append(item[0])
                continue
            body += pair[1:]  # a map has key and row as a pair has them, behind its first byte
            if len(body) + len(pair) > FRAME_BYTES:  # another like it would not fit
                break
        count(pairs)
        yield Rows(part, msgspec.Raw(_MAP.pack(0xDE, len(pairs) - len(gone)) + body), tuple(gone))


class Unpacker(Generic[F]):
    """Finds the frames in what is read, in pieces of any size, and checks that the runs are whole.

    :param decoder: what to make of them: FRAMES or PACKED_FRAMES.
    """

    def __init__(self, decoder: msgspec.msgpack.Decoder[F]) -> None:
        self._decode: Callable[[bytes], F] = decoder.decode
        self._buffer = bytearray()
        self._packer: Packer | None = None  # counts as the one did that has made the present run
        self.position = 0  #: behind the last frame, in bytes

    def feed(self, data: bytes) -> Iterator[F]:
        """The frames that are complete now.

        :raises StoreError: the bytes were damaged.
        """
        self._buffer += data
        at = 0
        while len(self._buffer) - at >= HEADER.size:
            length, checksum = HEADER.unpack_from(self._buffer, at)
            end = at + HEADER.size + length
            if length > FRAME_BYTES_MAX:
                raise self._damaged(f"a frame of {length} bytes")
            if len(self._buffer) < end:
                break
            body = bytes(memoryview(self._buffer)[at + HEADER.size : end])
            frame = self._check(body, checksum)
            self.position += end - at
            at = end
            yield frame
        del self._buffer[:at]

    def _check(self, body: bytes, checksum: int) -> F:
        if crc32(body) != checksum:
            raise self._damaged("the CRC-32 of a frame does not match")
        try:
            frame = self._decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise self._damaged(str(error)) from error
        if isinstance(frame, DeltaHeader) != (self._packer is None):
            raise self._damaged("a run does not end, or does not begin")
        packer = self._packer = self._packer or Packer()
        if isinstance(frame, End):
            if (frame.frames, frame.checksum) != (packer.frames, packer.checksum):
                raise self._damaged("some frames are missing")
            self._packer = None
            return frame
        packer.frames += 1
        packer.checksum = crc32(checksum.to_bytes(4, "big"), packer.checksum)
        if isinstance(frame, DeltaHeader) and frame.version != VERSION:
            raise StoreError(f"a state of version {frame.version}, and this program reads version {VERSION}")
        return frame

    def finish(self) -> None:
        """Nothing more comes.

        :raises StoreError: something is missing.
        """
        if self._buffer or self._packer is not None:
            self.refuse_end()

    def refuse_end(self) -> NoReturn:
        """:raises StoreError: more should have come."""
        raise self._damaged("it ends too early")

    def _damaged(self, what: str) -> CorruptStore:
        return CorruptStore(f"the state was damaged, at byte {self.position}: {what}")


@attrs.define
class FrameRange:
    """Frames of one part that follow each other, in bytes from the beginning of their run."""

    part: str
    begin: int
    end: int


def add_span(spans: list[FrameRange], part: str, begin: int, end: int) -> None:
    """The next frame of rows is there."""
    if spans and spans[-1].part == part:
        spans[-1].end = end
    else:
        spans.append(FrameRange(part, begin, end))


@attrs.frozen
class Delta:
    """What has changed from one state to the next, on disk.

    :ivar begin, size: where it is in its file, in bytes; spans: where its rows are.
    """

    head: DeltaHeader
    file: str
    begin: int
    size: int
    spans: Sequence[FrameRange]

    def without(self, parts: Collection[str]) -> list[range]:
        """Where its head is, and the rows of all other parts."""
        head = range(self.spans[0].begin if self.spans else self.size)
        return [head, *(range(span.begin, span.end) for span in self.spans if span.part not in parts)]


@attrs.define(eq=False)
class Loaded:
    """A state in memory, as far as it is read.

    :ivar decoders: of rows, by the part that they belong to; PLAIN_ROWS for others.
    :ivar parts: the rows by part.
    :ivar wanted: the parts whose rows somebody wants; None: all.
    """

    decoders: Mapping[str, msgspec.msgpack.Decoder[dict[str, Row]]] = attrs.field(factory=dict)
    runs: list[Delta] = attrs.field(factory=list)
    parts: dict[str, dict[str, Row]] = attrs.field(factory=dict)
    wanted: Collection[str] | None = None
    _head: DeltaHeader | None = None
    _spans: list[FrameRange] = attrs.field(factory=list)
    _begin: int = 0  # of the present run in its file
    _end: int = 0  # of the last frame

    @property
    def prefix(self) -> CompactedPrefix:
        """The part of the log that it stands for."""
        return self.runs[-1].head.prefix

    def add(self, frame: Frame, file: str, end: int) -> None:
        """The next frame; it ends there in its file.

        :raises StoreError: its run does not follow the one before.
        """
        if isinstance(frame, DeltaHeader):
            check_order(frame, self.prefix.seq if self.runs else 0)
            self._begin = self._end if self.runs and self.runs[-1].file == file else 0
            self.runs = [run for run in self.runs if run.head.prefix.seq <= frame.since]
            self._head, self._spans = frame, []
            for part in frame.whole:
                self.parts[part] = {}
        elif isinstance(frame, Rows):
            add_span(self._spans, frame.part, self._end - self._begin, end - self._begin)
            if self.wanted is None or frame.part in self.wanted:
                self._add_rows(frame)
        else:
            assert self._head is not None
            self.runs.append(Delta(self._head, file, self._begin, end - self._begin, self._spans))
        self._end = end

    def _add_rows(self, frame: Rows) -> None:
        rows = self.parts.setdefault(frame.part, {})
        rows.update(self._decode(frame))
        for key in frame.gone:
            rows.pop(key, None)

    def _decode(self, frame: Rows) -> dict[str, Row]:
        try:
            return self.decoders.get(frame.part, PLAIN_ROWS).decode(frame.rows)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise StoreError(f"the state has rows that are none of {frame.part or 'the answers'}: {error}") from error


def check_order(head: DeltaHeader, before: int) -> None:
    """A run may stand for the last ones before it, too: those of a file that was sent stay there when they are merged.

    :raises StoreError: it does not follow what ends with ``before``.
    """
    if head.since != before and not 0 < head.since < before <= head.prefix.seq:
        raise CorruptStore(f"the state lacks a part: what has changed since {before}")


def chunks(snapshot: bytes) -> Mapping[str, Row]:
    """A snapshot as rows."""
    places: Any = range(0, len(snapshot), FRAME_BYTES)
    return {str(number): (snapshot[at : at + FRAME_BYTES],) for number, at in enumerate(places)}


def joined(rows: Mapping[str, Row]) -> bytes:
    """The snapshot of which :func:`chunks` made these."""
    return b"".join(row[0] for row in rows.values())
