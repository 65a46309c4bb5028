"""Derive what a key-value store needs from a snapshot's rows in short steps, before the snapshot is installed."""

from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Final

import attrs
import msgspec

from txvbcast.kv.history import HistoryPart, decoded
from txvbcast.runtime.steps import Steps
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import StoredValue

#: The number of keys or leases that one step examines.
STEP_KEYS: Final = 4096


@attrs.frozen
class StagedStore:
    """The attributes of a :class:`~txvbcast.kv.store.KvStore` that take long to derive from a snapshot."""

    history: list[HistoryPart]
    held: dict[int, set[str]]
    size_bytes: int


def stage(
    rows: Mapping[str, StoredValue],
    history: dict[str, msgspec.Raw],
    leases: Iterable[str],
    counters: Mapping[str, int],
    current: Mapping[str, StoredValue] | None = None,
) -> Steps[StagedStore]:
    """Process the rows of a store and of its tables. This empties ``history``, so that it is never in memory twice.

    :param current: the rows that the snapshot replaces, with which its key history shares equal values.
    """
    parts = yield from decoded(history, rows, current)
    held: dict[int, set[str]] = {}
    for lease in leases:
        held[int(lease)] = set()
        if not len(held) % STEP_KEYS:
            yield
    has_size, encode = "kv_limits" in counters, key_of if counters.get("revision") else str.encode
    size_bytes, items = counters["size"] if has_size else 0, iter(rows.items())
    for begin in range(0, len(rows), STEP_KEYS) if held or not has_size else ():
        if begin:
            yield
        for name, row in islice(items, STEP_KEYS):
            if row.lease:
                held[row.lease].add(name)
            if not has_size:
                size_bytes += len(encode(name)) + len(row.value)
    return StagedStore(parts, held, size_bytes)
