"""Group the key history by log entry, for watches.

The work per step is limited: an entry that changed very many keys is delivered in several parts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from typing import Any, Final

import attrs

from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import KeyEvent

#: One part covers at most this many key events, and about this many bytes of values.
CHANGES_AT_ONCE: Final = 2000
BYTES_AT_ONCE: Final = 1 << 20


@attrs.frozen
class EntryPart:
    """The key events of log entry ``seq``. An entry with many events is split into several parts.

    :ivar place: the history position after the last event that was examined.
    :ivar is_last: whether this is the entry's final part.
    """

    seq: int
    changes: Sequence[KeyEvent]
    place: int
    is_last: bool


def parts(history: Any, position: int, prefix: bytes) -> Iterator[EntryPart]:
    """Yield the key events for ``prefix``, grouped by log entry, starting at history position ``position``.

    A large entry is split into several parts. A part is empty if none of its keys match.
    """
    position = begin = max(position, history.begin)
    own: list[KeyEvent] = []
    size_bytes = 0
    for change, following in pairwise(chain(history.since(position), (None,))):
        assert change is not None  # only the last element of the chain is None
        position += 1
        if key_of(change.name).startswith(prefix):
            own.append(change)
            size_bytes += len(change.after.value)
        is_last = following is None or following.after.version != change.after.version
        if is_last or position - begin >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE:
            yield EntryPart(change.after.version, own, position, is_last)
            own, begin, size_bytes = [], position, 0
