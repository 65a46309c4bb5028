"""The history of a key-value store, entry by entry of the log, for those who watch keys.

What is looked at in one go is bounded: an entry that has changed very many keys comes in parts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, pairwise
from typing import Any, Final

import attrs

from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import KeyEvent

#: So many changes are looked at in one go, and their values have about so many bytes at most.
CHANGES_AT_ONCE: Final = 2000
BYTES_AT_ONCE: Final = 1 << 20


@attrs.frozen
class EntryPart:
    """What the entry ``seq`` of the log has done to some keys, or a part of that.

    :ivar place: how many changes there had ever been with the last one that was looked at.
    :ivar is_last: the entry has changed nothing behind it.
    """

    seq: int
    changes: Sequence[KeyEvent]
    place: int
    is_last: bool


def parts(history: Any, place: int, prefix: bytes) -> Iterator[EntryPart]:
    """The changes since ``place`` of the keys that start with ``prefix``; parts without any come, too."""
    place = begin = max(place, history.begin)
    own: list[KeyEvent] = []
    size_bytes = 0
    for change, following in pairwise(chain(history.since(place), (None,))):
        assert change is not None  # only the last one is
        place += 1
        if key_of(change.name).startswith(prefix):
            own.append(change)
            size_bytes += len(change.after.value)
        is_last = following is None or following.after.version != change.after.version
        if is_last or place - begin >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE:
            yield EntryPart(change.after.version, own, place, is_last)
            own, begin, size_bytes = [], place, 0
