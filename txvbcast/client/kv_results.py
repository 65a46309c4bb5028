"""What users are told of keys besides their values: all that is known of them, and what becomes of them."""

from __future__ import annotations

from collections import deque
from typing import Union

import attrs

from txvbcast.client.failures import HistoryCompacted
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire


@attrs.frozen
class KeyInfo:
    """All that is known of a key; ``docs/development/key-value-store.md`` tells what it means.

    :ivar key: bytes that are no UTF-8 stand in it as they do in names of files, see :func:`os.fsencode`.
    :ivar version: the seq of the entry that wrote it; 0: it is not there any more.
    """

    key: str
    value: bytes
    version: int
    revision: int
    create_revision: int
    writes: int
    lease: int


@attrs.frozen
class ChangedKeys:
    """What the entry ``seq`` of the log has done to the keys that are watched, in order."""

    seq: int
    keys: tuple[KeyInfo, ...]


@attrs.frozen
class FoundKeys:
    """The keys that a step of a transaction has found; ``more``: there were others."""

    keys: tuple[KeyInfo, ...]
    more: bool


#: Of a step that puts: None; that gets: the key, or None; that lists: FoundKeys; that deletes: how many keys.
StepAnswer = Union[KeyInfo, FoundKeys, int, None]


@attrs.frozen
class TxnResult:
    """What came of a transaction on several keys.

    :ivar succeeded: whether all conditions held.
    :ivar seq: its entry in the log; ``revision``: of the store after it.
    :ivar results: one for each step that was done.
    """

    succeeded: bool
    seq: int
    revision: int
    results: tuple[StepAnswer, ...]


def state_of(told: wire.KeyState) -> KeyInfo:
    """As a user reads it."""
    key = told.key.decode(errors="surrogateescape")
    return KeyInfo(key, told.value, told.version, told.revision, told.create_revision, told.writes, told.lease)


class Watching:
    """How far a watch has come, whichever node tells it.

    :param since: the first entry of the log that is wanted; 0: the first that is known.  None: from now on.
    :raises TypeError: an argument has another type.
    :raises ValueError: ``since`` is negative.
    """

    def __init__(self, rm: str, prefix: str, since: int | None) -> None:
        first = None if since is None else arguments.count("since", since)
        self.question = wire.AskChanges(1, arguments.text("rm", rm), arguments.text("prefix", prefix), first)
        self._waiting: deque[ChangedKeys] = deque()
        self._part: tuple[KeyInfo, ...] = ()  # of an entry that comes in several answers

    def add(self, answer: wire.Changes) -> None:
        """The answer to ``question``, which is another one then.

        :raises HistoryCompacted: what was wanted is not known any more.
        """
        asked = self.question
        self.question = wire.AskChanges(1, asked.rm, asked.prefix, answer.next, answer.told)
        if answer.lost:
            self._part = ()
            raise HistoryCompacted(asked.first or 0, answer.next)
        for entry in answer.entries:
            keys, self._part = (*self._part, *map(state_of, entry.keys)), ()
            if entry.seq == answer.next:
                self._part = keys
            elif keys:
                self._waiting.append(ChangedKeys(entry.seq, keys))

    def take(self) -> ChangedKeys | None:
        """The next entry, if one has come."""
        return self._waiting.popleft() if self._waiting else None
