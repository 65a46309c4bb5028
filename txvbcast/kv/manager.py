"""The built-in key-value store: a resource manager that checks at the time of performing.

Every key holds a value and a **version**, the seq of the log entry that last wrote it.
A key that is not there has version 0.  Transactions of one entry (one flight) share their
seq, so two writes of one key in the same entry leave the same version: a version names the
entry that wrote, and the later write of that entry is the one that stays.  ``if_version``
compares with the version as it is when the transaction is performed, in log order; whether
it matched is part of the *result* (:class:`KvResult`), never an exception, because a
transaction in the log takes its place whatever it does.

In the voted modes a node also checks ``if_version`` when it is asked, and reserves the key
until the decision, so that of two transactions under way on one key the later asked is
refused.  Mode ``broadcast`` asks nobody and heeds no reservation: where both modes write a
key, the check at the time of performing decides.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

from zope.interface import implementer

from txvbcast.interfaces import (
    IBatchResourceManager,
    IIncrementalResourceManager,
    ILevelManager,
    IResourceManager,
    IResourceManagerFactory,
    IRevisionedResourceManager,
    IScannableRows,
    PrepareAnswer,
    Refused,
    Run,
    Tx,
)
from txvbcast.kv.executor import perform
from txvbcast.kv.history import CHANGE_BYTES
from txvbcast.kv.store import KvStore
from txvbcast.wire import kv
from txvbcast.wire.key_names import FIRST_TEXT
from txvbcast.wire.kv import Delete, Operation, Put, decode_operation, decode_operations, encode_result, mismatch
from txvbcast.wire.kv_operations import Command, CommandResult, TxnCommand, encode_outcome
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import BRIEF_HISTORY_LEVEL, MEMBERS_LEVEL

_MALFORMED = "the payload is not an operation of the key-value store"


@implementer(
    IBatchResourceManager, IIncrementalResourceManager, ILevelManager, IRevisionedResourceManager, IScannableRows
)
class KeyValueManager:
    """Keys and values in memory, rebuilt from the state on disk and the log when the node starts.

    :ivar applied_seq: 0, or the seq of the state that it was restored from.
    """

    row_type = StoredValue
    #: For those that hold only the manager and not this module.
    put_payload = staticmethod(kv.put_payload)
    delete_payload = staticmethod(kv.delete_payload)
    decode_result = staticmethod(kv.decode_result)

    def __init__(self, name: str = "kv") -> None:
        self.name = name
        self.applied_seq = 0
        self.store = KvStore()
        self._reserved: dict[str, tuple[str, int]] = {}
        self._reservations: dict[tuple[str, int], str] = {}
        self._listeners: list[Callable[[], None]] = []

    # --- reading ---

    def get(self, key: str) -> tuple[bytes, int] | None:
        """Value and version of ``key``, or None."""
        found = self.store.values.get(self.store.name(key))
        return None if found is None else (found.value, found.version)

    def items(
        self, prefix: str = "", after: str = "", count_max: int | None = None
    ) -> Iterator[tuple[str, bytes, int]]:
        """Key, value and version of the keys that start with ``prefix``, in the order of the keys, as they are now.

        Keys that are no text are left out.

        :param after: leave out the keys up to this one.
        :param count_max: the first so many, instead of all.
        """
        found = self.store.texts(prefix, after)
        return islice(((text, value.value, value.version) for text, value in found), count_max)

    def sort_keys(self) -> Iterator[None]:
        """Put the keys in order, a part at each step: what is left of that :meth:`items` does in one go."""
        return self.store.order.sort_keys()

    def look(self, transaction: TxnCommand) -> CommandResult:
        """What a transaction that changes nothing would lead to now."""
        return perform(self.store, transaction, 0, 0)

    def lease_times(self) -> Mapping[int, int]:
        """The full time of each lease, in seconds, by its id."""
        return {int(lease): full_s for lease, full_s in self.store.leases.now.items()}

    def lease_count(self) -> int:
        """How many leases there are."""
        return len(self.store.held)

    def keys_of(self, lease: int) -> Collection[str]:
        """The names of the keys that go with a lease."""
        return self.store.held.get(lease, ())

    def subscribe(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call ``listener`` after each applied entry and installed snapshot. Return a function that unsubscribes."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    # --- IResourceManager ---

    def prepare(self, tx: Tx) -> PrepareAnswer:
        """Refuse what ``if_version`` forbids now and what another prepared transaction reserved; else reserve."""
        return self._vote(tx.payload, (tx.flight, tx.index))

    def prepare_many(self, run: Run) -> list[PrepareAnswer]:
        """The answers are as those of :meth:`prepare`."""
        vote, flight = self._vote, run.flight
        return [vote(payload, (flight, index)) for payload, index in zip(run.payloads, run.indices, strict=True)]

    def _vote(self, payload: bytes, holder: tuple[str, int]) -> PrepareAnswer:
        operation = decode_operation(payload)
        if operation is None:
            return Refused(_MALFORMED)
        if not isinstance(operation, (Put, Delete)):
            return True  # it is decided when it is performed
        key = operation.key
        if self._reserved.get(key, holder) != holder:
            return Refused(f"key {key!r} is reserved by transaction {self._reserved[key][0]}, which is not decided yet")
        if operation.if_version is not None and (
            reason := mismatch(key, operation.if_version, self.store.version(key))
        ):
            return Refused(reason)
        self._reserved[key] = holder
        self._reservations[holder] = key
        return True

    def commit(self, tx: Tx) -> bytes:
        """Perform ``tx``; the result is a :class:`~txvbcast.wire.kv.KvResult`."""
        self._release(tx.flight, tx.index)
        return self._perform((tx.payload,), tx.seq, 0)[0]

    def commit_many(self, run: Run) -> list[bytes]:
        """Perform a run of transactions; the results are as those of :meth:`commit`."""
        if self._reservations:
            for index in run.indices:
                self._release(run.flight, index)
        return self._perform(run.payloads, run.seq, run.epoch)

    def _perform(self, payloads: Sequence[bytes], seq: int, epoch: int) -> list[bytes]:
        store = self.store
        values, part, revision = store.values, store.history.latest, store.revision
        unchanged_up_to, hidden = store.changes.period.since, store.changes.period.hidden
        names, after, before = part.names, part.after, part.before
        unchanged: dict[str, StoredValue | None] = {}  # until now
        listings = [listing.before for listing in store.listings] if store.listings else ()
        added = replaced_bytes = 0
        results: list[bytes] = []
        alike: dict[int, bytes] = {}  # results of puts, by the version found: most are the same, and share one object
        for operation in decode_operations(payloads):
            if type(operation) is not Put:
                store.revision = revision
                store.order.added += added  # the operation may read a key range
                added = 0
                results.append(self._perform_other(operation, seq, epoch))
                revision = store.revision
                continue
            name = operation.key
            if name < FIRST_TEXT:
                name = store.name(name)
            row = values.get(name)
            found = 0 if row is None else row.version
            if operation.if_version is not None and (reason := mismatch(operation.key, operation.if_version, found)):
                results.append(encode_result(False, found, found, reason))
                continue
            if listings:
                for shown in listings:
                    shown.setdefault(name, row)
            if found <= unchanged_up_to and name not in hidden:
                unchanged[name] = row
            # As Store.write does it, which would take half as long again: most transactions are of this kind.
            if not revision:
                added += row is None
                value = StoredValue(operation.value, seq)
            elif row is None:
                revision += 1
                added += 1
                value = StoredValue(operation.value, seq, revision, revision)
            else:
                revision += 1
                value = StoredValue(operation.value, seq, row.created or row.version, revision, row.count + 1)
                replaced_bytes += len(row.value)
                if row.lease:
                    store.let_go(name, row)
            values[name] = value
            if revision:
                names.append(name)
                after.append(value)
                before.append(row)
            result = alike.get(found)
            if result is None:
                result = alike[found] = encode_result(True, seq, found)
            results.append(result)
        if unchanged:
            store.changes.note(unchanged)
        store.revision = revision
        store.order.added += added
        store.on_performed(seq, sum(map(len, payloads)) + replaced_bytes + CHANGE_BYTES * len(payloads))
        self._notify()
        return results

    def _perform_other(self, operation: Operation | Command | None, seq: int, epoch: int) -> bytes:
        """What is not a put."""
        if isinstance(operation, Delete):
            found = self.store.version(operation.key)
            reason = mismatch(operation.key, operation.if_version, found)
            if reason:
                return encode_result(False, found, found, reason)
            if found:
                self.store.remove(self.store.name(operation.key), seq)
            return encode_result(True, 0, found)
        if operation is None or isinstance(operation, Put) or not self.store.revision:
            return encode_result(False, 0, 0, _MALFORMED)
        return encode_outcome(perform(self.store, operation, seq, epoch))

    def abort(self, tx: Tx) -> None:
        """Let go of the key that ``prepare`` reserved."""
        self._release(tx.flight, tx.index)

    def snapshot(self) -> bytes:
        """All keys, values and versions; equal states give equal bytes.  Reservations are this node's own."""
        return kv.encode_snapshot(tuple(self.items()))

    def restore(self, state: bytes, seq: int) -> None:
        """Replace everything by ``state``, taken at ``seq``; reservations stay until they are decided.

        :raises ValueError: ``state`` is not a snapshot of a key-value store; nothing is changed.
        """
        self.restore_rows({key: StoredValue(value, version) for key, value, version in kv.decode_snapshot(state)}, seq)

    # --- IIncrementalResourceManager, ILevelManager ---

    @property
    def tables(self) -> Mapping[str, Any]:
        """The history, leases and counters of the store."""
        return self.store.tables

    @property
    def all_rows_changed(self) -> bool:
        """Whether :meth:`changed_rows` would give every key."""
        return self.store.changes.are_all

    def changed_rows(self) -> Iterator[tuple[str, StoredValue | None] | None]:
        """The keys that were written since the last call."""
        return self.store.changes.take(self.store.performed)

    def all_rows(self) -> Iterator[tuple[str, StoredValue] | None]:
        """Return all keys as they are now."""
        return self.store.all_rows()

    def restore_rows(self, rows: dict[str, StoredValue], seq: int) -> None:
        """Replace everything by ``rows``; reservations stay until they are decided."""
        self.store.restore_rows(rows, seq)
        self.applied_seq = seq
        self._notify()

    def on_level(self, level: int, seq: int) -> None:
        """Changes are counted, and kept briefly on disk, once every member does so."""
        if level >= MEMBERS_LEVEL:
            self.store.begin_revisions(seq)
        if level >= BRIEF_HISTORY_LEVEL:
            self.store.begin_brief_history()

    def jump_revision(self, min_revision: int, seq: int) -> None:
        """Raise the revision far ahead and discard the history; open watches see the gap."""
        self.store.jump_revision(min_revision, seq)
        self._notify()

    # --- inside ---

    def _notify(self) -> None:
        for listener in tuple(self._listeners):  # a listener may unsubscribe
            listener()

    def _release(self, flight: str, index: int) -> None:
        key = self._reservations.pop((flight, index), None)
        if key is not None:
            del self._reserved[key]


@implementer(IResourceManagerFactory)
class KeyValueFactory:
    """Makes key-value stores; has no options."""

    plugin = "kv"

    def make(self, name: str, options: Mapping[str, object]) -> IResourceManager:
        """A new, empty store that transactions address as ``name``.

        :raises ValueError: an option was given.
        """
        if options:
            raise ValueError(f"kv takes no options, got {', '.join(sorted(options))}")
        manager: IResourceManager = KeyValueManager(name)
        return manager
