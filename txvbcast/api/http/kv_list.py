"""Encode a key listing in chunks, so that a large one neither blocks the reactor nor exhausts memory."""

from collections.abc import Iterable, Iterator

import msgspec

from txvbcast.api.http.parsing import bytes_field
from txvbcast.wire.kv_values import StoredValue

#: A chunk is written as soon as it reaches this size.
CHUNK_BYTES = 1 << 16


def chunks(
    items: Iterable[tuple[bytes, StoredValue]], applied: int, keys_only: bool = False, has_binary_keys: bool = True
) -> Iterator[bytes]:
    """Yield the JSON object ``{"items": [...], "applied": N}`` in chunks.

    :param has_binary_keys: whether to list the keys that are not UTF-8. Otherwise they are only counted.
    """
    chunk, separator, omitted = bytearray(b'{"items":['), b"\n", 0
    for key, row in items:
        item: dict[str, object]
        try:  # the common case, without calls of bytes_field
            item = {"key": key.decode()} if keys_only else {"key": key.decode(), "value": row.value.decode()}
        except UnicodeDecodeError:
            item = {**bytes_field("key", key), **({} if keys_only else bytes_field("value", row.value))}
            if "key" not in item and not has_binary_keys:
                omitted += 1
                continue
        item["version"] = row.seq
        if row.lease:
            item["lease"] = row.lease
        chunk += separator
        chunk += msgspec.json.encode(item)
        separator = b",\n"
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    omission = b',"omitted_binary_keys":%d' % omitted if omitted else b""
    chunk += b'\n],"applied":%d%b}\n' % (applied, omission)
    yield bytes(chunk)
