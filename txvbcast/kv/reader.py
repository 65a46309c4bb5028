"""Read access to a key-value store: current keys, past revisions, and the results of transactions."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Final

import attrs

from txvbcast.errors import Aborted, OutcomeUnknown
from txvbcast.kv import past
from txvbcast.kv.history import CHANGE_BYTES
from txvbcast.kv.listing import Listing
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.store import KvStore
from txvbcast.kv.versions import VersionOf, overwritten_version
from txvbcast.runtime.steps import Steps
from txvbcast.wire.key_names import key_of, name_of, range_of_prefix
from txvbcast.wire.kv_operations import CommandFailure, CommandResult, Step, TxnCommand, why
from txvbcast.wire.kv_values import KeyEvent, StoredValue

#: Limits for one page of keys. Further keys are omitted, and the result says that there are more.
KEYS_MAX: Final = 1000
VALUES_BYTES_MAX: Final = 4 << 20

#: A key's name in the store, and its stored value.
Row = tuple[str, StoredValue]


class CommandFailed(Aborted):
    """The store rejected a command or a read, and nothing was changed.

    :ivar seq: the log entry that holds the command, or 0 for a read.
    """

    def __init__(self, failure: CommandFailure, seq: int = 0) -> None:
        super().__init__(why(failure))
        self.failure = failure
        self.seq = seq


@attrs.frozen
class OpResult:
    """The result of one executed operation of a transaction.

    :ivar count: the number of keys that it changed.
    :ivar keys: the keys that it read, or None if the key history no longer reaches back to the transaction.
    :ivar has_more: whether the range had more keys than were returned.
    """

    step: Step
    count: int
    keys: Sequence[Row] | None = ()
    has_more: bool = False


@attrs.frozen
class KvReader:
    """The read operations of a store. :meth:`txvbcast.kv.service.KeyValueService.reader` provides it.

    Use it only until you yield to the reactor. The listings that it returns are unaffected by later writes, and
    may be consumed at any time. The methods that return steps read as of their first step; run them with
    :meth:`txvbcast.kv.service.KeyValueService.run`.
    """

    _kv: KeyValueManager
    _store: KvStore = attrs.field()  # from which ranges and events are read

    @_store.default
    def _current_store(self) -> KvStore:
        return self._kv.store

    @property
    def revision(self) -> int:
        """The store's current revision."""
        return self._kv.store.revision

    @property
    def oldest_revision(self) -> int:
        """The earliest revision at which the store can be read, or -1 if every revision can."""
        return self._kv.store.compacted

    @property
    def position(self) -> int:
        """The history position after the latest key event."""
        return self._store.history.end

    def revision_at(self, position: int) -> int | None:
        """Return the revision that the store had at a history position, or None if it cannot be read there."""
        history = self._store.history
        if position == history.end:
            return self._store.revision
        if not history.readable_from <= position < history.end:
            return None
        return next(history.since(position)).after.modified - 1

    def size_since(self, position: int) -> int:
        """Estimate the size of all keys, with values and metadata, that have existed since a history position."""
        store = self._store
        parts = takewhile(lambda part: part.end > position, reversed(store.history.parts))
        return store.size_bytes + CHANGE_BYTES * len(store.values) + sum([part.size_bytes for part in parts])

    def get(self, key: str) -> tuple[bytes, int] | None:
        """Return the value and version of a text key, or None if it does not exist."""
        return self._kv.get(key)

    def items(self, prefix: str, after: str = "", count_max: int | None = None) -> Iterator[tuple[str, bytes, int]]:
        """Return the key, value and version of the text keys that start with ``prefix`` and sort after ``after``."""
        return self._kv.items(prefix, after, count_max)

    def rows(self, prefix: str) -> Iterator[tuple[bytes, StoredValue]]:
        """Return the keys that start with ``prefix``, with their stored values."""
        if not self.revision:  # without revisions, all keys are text
            return ((text.encode(), value) for text, value in self._store.texts(prefix, ""))
        return ((key_of(name), value) for name, value in self.range(*range_of_prefix(prefix.encode())))

    def row(self, key: bytes) -> StoredValue | None:
        """Return a key's value and metadata, or None if it does not exist."""
        return self._kv.store.values.get(name_of(key))

    def current_values(self, names: Iterable[str]) -> Iterator[StoredValue | None]:
        """Return the current value for each of the store's key names, or None if that key does not exist."""
        return map(self._kv.store.values.get, names)

    @property
    def version_of(self) -> VersionOf:
        """The function that gives the version to report for a value. That matches only if the value is current."""
        return self._kv.version_of

    def version_of_put(self, key: bytes, seq: int, revision: int) -> int:
        """Return the version to report for a transaction's last put of a key.

        Until this node has applied the put, it cannot tell whether its entry overwrites it, and assumes so.
        """
        current = self.row(key)
        is_overwritten = current is not None and current.seq == seq and current.modified != revision
        return overwritten_version(seq) if is_overwritten or revision > self.revision else seq

    def lease_ids(self) -> Sequence[int]:
        """Return the IDs of all leases."""
        return tuple(self._kv.store.held)

    def lease_ttls(self) -> Iterator[tuple[int, int]]:
        """Return the ID and the TTL in seconds of each lease. Later writes do not affect the result."""
        return ((int(lease), ttl_s) for lease, ttl_s in self._kv.store.leases.all_rows())

    def lease_keys(self, lease: int) -> Collection[str]:
        """Return the names of the keys that are attached to a lease."""
        return self._kv.keys_of(lease)

    def evaluate(self, transaction: TxnCommand) -> Steps[tuple[CommandResult, KvReader]]:
        """Evaluate a read-only transaction. Return its result, and a reader for the key ranges that it saw."""
        result, store = yield from self._kv.evaluate_in_slices(transaction)
        return result, KvReader(self._kv, store)

    def range(self, key: bytes, end: bytes | None) -> Listing:
        """Return the keys from ``key`` up to but excluding ``end``."""
        return self._store.between(key, end)

    def range_of_revision(self, key: bytes, end: bytes | None, revision: int) -> Steps[Listing]:
        """Return the keys of a range at ``revision`` if that is positive, and otherwise the current ones.

        :raises CommandFailed: the revision is in the future or has been compacted.
        """
        store = self._store
        if revision <= 0:
            return store.between(key, end)
        if revision > store.revision:
            raise CommandFailed(CommandFailure.IN_FUTURE)
        if revision < store.compacted:
            raise CommandFailed(CommandFailure.COMPACTED)
        return (yield from past.between(store, key, end, store.history.position_after(revision)))

    def range_at(self, key: bytes, end: bytes | None, position: int, revision: int = 0) -> Steps[Listing]:
        """Return the keys that a transaction read at a history position, at ``revision`` if that is positive.

        :raises OutcomeUnknown: the key history no longer contains the position or the revision.
        """
        history = self._store.history
        if revision > 0:
            position = min(position, history.position_after(revision)) if revision >= history.dropped else -1
        self._check_retained(position)
        return (yield from past.between(self._store, key, end, position))

    def events(self, position: int, count: int) -> Iterator[KeyEvent]:
        """Return the ``count`` key events that a command caused at a history position.

        :raises OutcomeUnknown: the key history no longer contains the position.
        """
        self._check_retained(position)
        return islice(self._store.history.since(position), count)

    def page(self, key: bytes, end: bytes | None, position: int | None) -> Steps[tuple[Sequence[Row] | None, bool]]:
        """Return the first keys of a range as of a history position, and whether there are more.

        The keys are None if that position has been dropped from the history.
        """
        if position is not None and position < self._store.history.readable_from:
            return None, False
        found = yield from past.between(self._store, key, end, position)
        rows = next_page(found)
        return rows, len(rows) < len(found)

    def _check_retained(self, position: int) -> None:
        if position < self._store.history.readable_from:
            raise OutcomeUnknown("the command's results are no longer in the key history")


def next_page(found: Iterable[Row]) -> list[Row]:
    """Take keys from ``found`` until a page's count or size limit is reached, and return them."""
    page, size_bytes = [], 0
    for row in islice(found, KEYS_MAX):
        page.append(row)
        size_bytes += len(row[1].value)
        if size_bytes >= VALUES_BYTES_MAX:
            break
    return page
