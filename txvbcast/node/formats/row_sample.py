"""Estimate how many bytes of a snapshot are live, which means that no later delta has replaced or deleted them.

Resource managers do not say how large a replaced row was, and remembering the size of every row would take too much
memory. So one byte in every ``STRIDE_BYTES`` is sampled randomly, and only the rows that hold those bytes are tracked.
For 32 MiB of live rows the standard error is at most 3 %, and for 2 GiB at most 0.4 %.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from itertools import accumulate
from random import Random
from typing import Final

import attrs
import msgspec

#: The number of bytes that one sample represents.
STRIDE_BYTES: Final = 32 << 10

#: Decodes the keys of a frame's rows, and leaves the rows encoded.
decode_keys: Final = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode


@attrs.frozen
class LiveSize:
    """The estimated size of a snapshot's live rows, in bytes.

    :ivar parts: the size of each resource manager or table.
    :ivar newest: the size of the rows that the newest delta has added.
    """

    parts: Mapping[str, int] = attrs.field(factory=dict)
    newest: int = 0

    @property
    def total(self) -> int:
        """The size of all parts."""
        return sum(self.parts.values())


class RowSample:
    """A sample of a snapshot's live rows. It must see each new delta, but no merge, because merges keep these rows."""

    def __init__(self) -> None:
        self._random = Random(0)
        self._parts: defaultdict[str, Counter[str]] = defaultdict(Counter)  # the number of drawn bytes, by key
        self._stride = 0  # the offset of the current stride from the beginning of the next frame
        self._drawn = self._random.randrange(STRIDE_BYTES)  # the offset of its drawn byte in that stride
        self._newest = 0

    def begin_delta(self, is_full: bool, whole: Iterable[str]) -> None:
        """Forget the rows that a new delta replaces without naming them: all, or those of the parts in ``whole``."""
        self._newest = 0
        for part in tuple(self._parts) if is_full else whole:
            self._parts.pop(part, None)

    def add(self, part: str, encoded: msgspec.Raw, gone: Iterable[str]) -> None:
        """Account for the rows and the deleted keys of one frame."""
        try:
            rows = decode_keys(encoded)
        except msgspec.MsgspecError, UnicodeDecodeError:
            return  # restoring the snapshot reports invalid rows
        sampled, size = self._parts[part], len(encoded)
        for key in (sampled.keys() & rows.keys()).union(sampled.keys() & gone):
            del sampled[key]
        if not rows:
            return
        if self._stride + self._drawn < size:
            keys, ends = [*rows], [*accumulate([len(key) + len(row) for key, row in rows.items()])]
            while (offset := self._stride + self._drawn) < size:
                sampled[keys[bisect_right(ends, offset * ends[-1] // size)]] += 1
                self._newest += 1
                self._stride, self._drawn = self._stride + STRIDE_BYTES, self._random.randrange(STRIDE_BYTES)
        self._stride -= size

    def size(self) -> LiveSize:
        """Return the estimate as of the last frame."""
        parts = {part: STRIDE_BYTES * sampled.total() for part, sampled in self._parts.items()}
        return LiveSize(parts, STRIDE_BYTES * self._newest)
