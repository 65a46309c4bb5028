"""The results of multi-key transactions and watches."""

from collections import deque
from typing import Union

import attrs

from txvbcast.client.failures import HistoryCompacted
from txvbcast.client.subscriptions import take_first
from txvbcast.errors import Aborted
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import KvResult


@attrs.frozen
class KeyInfo:
    """A key with its value and metadata. See ``docs/development/key-value-store.md``.

    :ivar key: the key. Bytes that are not valid UTF-8 appear as surrogate escapes, as in ``os.fsdecode``.
    :ivar version: the number with which ``if_version`` requires this value, or 0 if the key was deleted.
    :ivar revision: the revision of the last change, etcd's ``mod_revision``.
    :ivar create_revision: the revision at which the key was created.
    :ivar writes: the number of writes since the key was created, etcd's ``version``.
    :ivar lease: the ID of the attached lease, or 0.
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
    """The changes that log entry ``seq`` made to the watched keys, in order."""

    seq: int
    keys: tuple[KeyInfo, ...]


@attrs.frozen
class FoundKeys:
    """The keys that a range operation found. ``more`` is True if the result was truncated."""

    keys: tuple[KeyInfo, ...]
    more: bool


#: The result of one operation: None for a put, the key or None for a get, FoundKeys for a listing, and the number of
#: deleted keys for a delete.
StepAnswer = Union[KeyInfo, FoundKeys, int, None]


@attrs.frozen
class TxnResult:
    """The result of a multi-key transaction. It is false if a condition did not hold.

    :ivar succeeded: whether all conditions held.
    :ivar seq: the transaction's log entry. For a read-only transaction, the last entry that it saw. To learn the
        version of a key that the transaction puts, add a ``get`` after the put. Other writes can follow a write in
        its entry, so a watch that must miss none of them starts at ``seq``, and not after it.
    :ivar revision: the store's revision after the transaction.
    :ivar results: one result for each operation that was run.
    """

    succeeded: bool
    seq: int
    revision: int
    results: tuple[StepAnswer, ...]

    def __bool__(self) -> bool:
        return self.succeeded


class ConditionFailed(Aborted):
    """A write with ``check=True`` changed nothing, because its ``if_version`` or one of its conditions did not hold.

    :ivar result: the result that the call would have returned without ``check``.
    """

    def __init__(self, reason: str, result: KvResult | TxnResult) -> None:
        super().__init__(reason)
        self.result = result


def checked(result: KvResult, check: bool) -> KvResult:
    """Return the result of a put or delete.

    :raises ConditionFailed: it failed, and ``check`` is true.
    """
    if check and not result.ok:
        raise ConditionFailed(result.reason, result)
    return result


def key_info(state: wire.KeyState) -> KeyInfo:
    """Convert a key from its wire form to the public one."""
    key = state.key.decode(errors="surrogateescape")
    return KeyInfo(key, state.value, state.version, state.revision, state.create_revision, state.writes, state.lease)


class WatchCursor:
    """The position of a watch in the log, which stays valid when the client fails over to another node.

    :param since: the first log entry to deliver; 0 is the oldest one available, and None starts now.
    :raises TypeError: an argument has the wrong type.
    :raises ValueError: ``since`` is negative.
    """

    def __init__(self, rm: str, prefix: str, since: int | None) -> None:
        first = None if since is None else arguments.count("since", since)
        self.question = wire.AskChanges(1, arguments.text("rm", rm), arguments.text("prefix", prefix), first)
        self._waiting: deque[ChangedKeys] = deque()
        self._part: tuple[KeyInfo, ...] = ()  # keys of an entry that spans several responses

    def add(self, answer: wire.Changes) -> None:
        """Queue the changes in a node's response, and set ``question`` to the next query to send.

        :raises HistoryCompacted: the requested changes are no longer in the key history.
        """
        asked = self.question
        question = wire.AskChanges(1, asked.rm, asked.prefix, answer.next, answer.told)
        if answer.lost:
            error = HistoryCompacted(asked.first or 0, answer.next)
            self.question, self._part = question, ()
            raise error
        part, complete = self._part, []
        for entry in answer.entries:
            keys, part = (*part, *map(key_info, entry.keys)), ()
            if entry.seq == answer.next:
                part = keys
            elif keys:
                complete.append(ChangedKeys(entry.seq, keys))
        # These lines call nothing, so an exception from a signal handler cannot separate them.
        self._waiting += complete
        self.question, self._part = question, part

    def take(self) -> ChangedKeys | None:
        """Return the changes of the next received log entry, or None if there is none."""
        return take_first(self._waiting)
