"""What the key-value store knows of a key, and of a change of one, as all who serve it read it."""

from __future__ import annotations

import msgspec


class StoredValue(msgspec.Struct, array_like=True, gc=False):
    """What is kept of a key, or was; nothing in it is changed, since others may hold it.

    :ivar version: the seq of the entry that wrote it.
    :ivar created, modified: revisions of the store; 0: it was written before there were any, and they are ``version``.
    :ivar count: how often it was written since it was created, from 1; 0: the key is gone, with that change.
    :ivar lease: with which it goes; 0: with none.
    """

    value: bytes
    version: int
    created: int = 0
    modified: int = 0
    count: int = 1
    lease: int = 0


class KeyEvent(msgspec.Struct, frozen=True):
    """A key and what became of it; ``before`` is None where it was not there."""

    name: str
    after: StoredValue
    before: StoredValue | None
