"""Blocks of rows in MessagePack, as the dumps of SQLite and MariaDB contain them."""

from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any

import msgspec

from txvbcast.sql.session import BLOCK_BYTES


def pack(rows: Iterable[Sequence[object]]) -> Iterator[bytes]:
    """Yield blocks that are each an array of rows."""
    encode_into = msgspec.msgpack.Encoder().encode_into
    block, count = bytearray(), 0
    for row in rows:
        encode_into(row, block, -1)
        count += 1
        if len(block) >= BLOCK_BYTES:
            yield _array(count, block)
            block, count = bytearray(), 0
    if count:
        yield _array(count, block)


def unpack(block: bytes, dumped: Sequence[str], wanted: Sequence[str]) -> Sequence[Sequence[Any]]:
    """Return the columns ``wanted`` of a block that has the columns ``dumped``."""
    rows = msgspec.msgpack.decode(block, type=list[tuple[Any, ...]])
    if list(dumped) == list(wanted):
        return rows
    indices = [dumped.index(name) for name in wanted]
    if len(indices) > 1:
        return list(map(itemgetter(*indices), rows))
    return [[row[index] for index in indices] for row in rows]


def _array(count: int, items: bytearray) -> bytes:
    return b"\xdd" + count.to_bytes(4, "big") + items  # MessagePack's "array 32"
