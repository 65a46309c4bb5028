"""The records of keys and key events that the key-value store shares with its APIs."""

from __future__ import annotations

import msgspec


class StoredValue(msgspec.Struct, array_like=True, gc=False):
    """A current or past value of a key, with its metadata. Instances are shared, so they must not be modified.

    :ivar version: the seq of the entry that wrote the value.
    :ivar created: the revision at which the key was created. 0 means that it predates revisions; use ``version`` then.
    :ivar modified: the revision of this write. 0 means that it predates revisions; use ``version`` then.
    :ivar count: the number of writes since the key was created, from 1; 0 marks a deletion.
    :ivar lease: the ID of the key's lease; 0 if it has none.
    """

    value: bytes
    version: int
    created: int = 0
    modified: int = 0
    count: int = 1
    lease: int = 0


class KeyEvent(msgspec.Struct, frozen=True):
    """A change of one key. ``before`` is None if the key did not exist."""

    name: str
    after: StoredValue
    before: StoredValue | None
