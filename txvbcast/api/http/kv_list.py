"""Encode a key listing in chunks, so that a large one neither blocks the reactor nor exhausts memory."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from txvbcast.api.http.parsing import bytes_field
from txvbcast.wire.kv_values import StoredValue

#: A chunk is written as soon as it reaches this size.
CHUNK_BYTES = 1 << 16


def chunks(items: Iterable[tuple[bytes, StoredValue]], applied: int, keys_only: bool = False) -> Iterator[bytes]:
    """Yield the JSON object ``{"items": [...], "applied": N}`` in chunks."""
    chunk = bytearray(b'{"items":[')
    for number, (key, row) in enumerate(items):
        chunk += b",\n" if number else b"\n"
        item: dict[str, object]
        try:  # the common case, without calls of bytes_field
            item = {"key": key.decode()} if keys_only else {"key": key.decode(), "value": row.value.decode()}
        except UnicodeDecodeError:
            item = {**bytes_field("key", key), **({} if keys_only else bytes_field("value", row.value))}
        item["version"] = row.seq
        if row.lease:
            item["lease"] = row.lease
        chunk += msgspec.json.encode(item)
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    chunk += b'\n],"applied":%d}\n' % applied
    yield bytes(chunk)
