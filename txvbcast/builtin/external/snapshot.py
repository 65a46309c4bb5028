"""The latest snapshot uploaded by an external resource manager, for clients that are new or too far behind."""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from zope.interface import implementer

from txvbcast.builtin.external.outbox import ExternalOutbox
from txvbcast.interfaces import IIncrementalResourceManager, IScannableRows, Tx
from txvbcast.wire.external_messages import (
    STATE_BYTES_MAX,
    Chunk,
    FirstOffer,
    Offer,
    Resumption,
    Withdrawal,
    decode_state_message,
    state_manager,
)
from txvbcast.wire.levels import FIRST_SNAPSHOT_LEVEL

#: Another client may take over an upload once the outbox has grown by this multiple of ``keep_bytes``.
UPLOAD_GRACE_FACTOR: Final = 1
#: New transactions are rejected once the outbox exceeds this multiple of ``keep_bytes``.
FULL_FACTOR: Final = 4
#: The number of stalled uploads in a row for which a full outbox may grow on. Without a limit, clients that always die
#: during their upload would exhaust the nodes' memory. The value is a rough choice.
STALLED_UPLOADS_MAX: Final = 3

_ACCEPTED: Final = b"1"
_NOT_WANTED: Final = b""
_UPLOADER_KEY: Final = "giver"
_FIRST_UPLOADER_KEY: Final = "first_giver"
_RESUMED_KEY: Final = "resumed"


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One row of an external resource manager's uploaded snapshot, as stored in the node's snapshot.

    A row holds either a chunk or the state of an upload in progress. For a chunk, ``data`` is the content and
    ``number`` is the last seq that the uploaded snapshot covers. For an upload in progress, ``data`` is the uploader's
    ID and ``number`` is the outbox size when the upload began. One further row has the seq of the latest resumption.
    """

    number: int
    data: bytes


@implementer(IIncrementalResourceManager, IScannableRows)
class ExternalSnapshot:
    """Stores the snapshot that an external resource manager's client uploads, one chunk per transaction.

    Once a snapshot is complete, the transactions that it covers can be dropped from the outbox. The **first
    snapshot** is an exception. It only carries the manager's initial data, which is in no transaction, to backups and
    new clients. The outbox stays whole, so that a client that has begun never needs to restore it.

    :param keep_bytes: the outbox size above which this node asks for a snapshot.
    :ivar seq: the last log entry that the snapshot covers, or 0 if there is none apart from the first.
    :ivar first_seq: the last log entry that the first snapshot covers, or 0 if there is none or it has been replaced.
    :ivar chunks: the data of either snapshot.
    :ivar resumed_seq: the seq of the latest :class:`.Resumption`, or 0.
    :ivar on_accepted: called with an upload's ID when its offer is accepted.
    :ivar on_withdrawn: called when the upload of the first snapshot is withdrawn.
    :ivar level: returns the feature level that the applied log has reached.
    :ivar is_discarded: returns whether a position lies in a gap of the log. A snapshot at that position is declined.
    """

    row_type = SnapshotRow
    required_mode = "broadcast"

    def __init__(self, rm: str, keep_bytes: int, outbox: ExternalOutbox) -> None:
        self.name = state_manager(rm)
        self.applied_seq = 0
        self.seq = self.first_seq = 0
        self.chunks: list[bytes] = []
        self.resumed_seq = 0
        self.keep_bytes = keep_bytes
        self.on_accepted: Callable[[str], None] = lambda upload: None
        self.is_discarded: Callable[[int], bool] = lambda seq: False
        self.on_withdrawn: Callable[[], None] = lambda: None
        self.level: Callable[[], int] = lambda: 0
        self._outbox = outbox
        self._uploader = ""
        self._is_uploading_first = False
        self._begun_at_bytes = 0
        self._incoming_seq = 0
        self._incoming: list[bytes] = []
        self._changed: dict[str, SnapshotRow | None] = {}
        # These are local to this node, so they must not affect what is applied.
        self._restarts = 0  # the number of withdrawals and restores, after which the clients are asked again
        self._checked_progress = ("", 0)
        self._stalled: set[str] = set()  # the uploads that have stalled on a full outbox since the last snapshot

    @property
    def kept_bytes(self) -> int:
        """The total size of the outbox's transactions that are newer than the snapshot."""
        return self._outbox.bytes_after(self.seq)

    def is_wanted(self, keep_bytes: int) -> bool:
        """Return whether a client should upload a new snapshot, given an outbox limit of ``keep_bytes``."""
        kept_bytes = self.kept_bytes
        is_late = kept_bytes > self._begun_at_bytes + UPLOAD_GRACE_FACTOR * keep_bytes
        return kept_bytes > keep_bytes and (not self._uploader or self._is_uploading_first or is_late)

    @property
    def covered_seq(self) -> int:
        """The last log entry that :attr:`chunks` cover, or 0 if there is no snapshot at all."""
        return self.seq or self.first_seq

    @property
    def is_first_wanted(self) -> bool:
        """Whether a client should upload the first snapshot."""
        return not (self.covered_seq or self._uploader) and self.kept_bytes > 0 and self.level() >= FIRST_SNAPSHOT_LEVEL

    @property
    def is_uploading(self) -> bool:
        """Whether an offer has been accepted, and its snapshot is not complete."""
        return bool(self._uploader)

    @property
    def first_upload(self) -> tuple[str, int] | None:
        """The ID of the upload of the first snapshot and the number of its chunks, or None if none is in progress."""
        return (self._uploader, len(self._incoming)) if self._is_uploading_first else None

    @property
    def round(self) -> object:
        """An identifier that changes whenever a snapshot upload begins or completes.

        It is used to avoid asking a client for a snapshot again when nothing has changed.
        """
        return self.seq, self._uploader, self._restarts if self.is_first_wanted else None

    @property
    def is_full(self) -> bool:
        """Whether the outbox is so large that new transactions should be rejected.

        Only new transactions can make an upload late, so a stalled one admits them until another client may take over.
        """
        is_over_limit = self.kept_bytes > FULL_FACTOR * self.keep_bytes
        return is_over_limit and (self._uploader not in self._stalled or self.is_wanted(self.keep_bytes))

    def check_progress(self) -> None:
        """Mark the current upload as stalled if it keeps the outbox full, and has not grown since the last call."""
        before, self._checked_progress = self._checked_progress, (self._uploader, len(self._incoming))
        is_blocking = self.is_full and not self.is_wanted(self.keep_bytes)
        if is_blocking and before == self._checked_progress and len(self._stalled) < STALLED_UPLOADS_MAX:
            self._stalled.add(self._uploader)

    # --- IResourceManager ---

    def prepare(self, tx: Tx) -> bool:
        """Vote yes; the transaction is validated when it is applied."""
        return True

    def abort(self, tx: Tx) -> None:
        """Do nothing, because :meth:`prepare` reserves nothing."""

    def commit(self, tx: Tx) -> bytes:
        """Apply a client's offer to upload a snapshot, a chunk of that snapshot, a withdrawal or a resumption.

        The result is non-empty if it was accepted.
        """
        match decode_state_message(tx.payload):
            case Offer(giver, keep_bytes) if self.is_wanted(keep_bytes):
                return self._begin(giver, is_first=False)
            case FirstOffer(giver) if giver and self.is_first_wanted:
                return self._begin(giver, is_first=True)
            case Withdrawal(giver) if self._is_uploading_first and giver == self._uploader:
                self._end_upload()
                self._restarts += 1
                self.on_withdrawn()
                return _ACCEPTED
            case Chunk() as chunk if self._fits(chunk) and chunk.seq < tx.seq and not self.is_discarded(chunk.seq):
                return self._add_chunk(chunk)
            case Resumption():
                self.resumed_seq, self._changed[_RESUMED_KEY] = tx.seq, SnapshotRow(tx.seq, b"")
                return _ACCEPTED
        return _NOT_WANTED

    @property
    def _uploader_key(self) -> str:
        return _FIRST_UPLOADER_KEY if self._is_uploading_first else _UPLOADER_KEY

    @property
    def _prefix(self) -> str:
        return "first" if self.first_seq else "state"

    def _begin(self, uploader: str, is_first: bool) -> bytes:
        if self._uploader:
            self._end_upload()
        self._uploader, self._is_uploading_first, self._begun_at_bytes = uploader, is_first, self.kept_bytes
        self._changed[self._uploader_key] = SnapshotRow(self._begun_at_bytes, uploader.encode())
        self.on_accepted(uploader)
        return _ACCEPTED

    def _end_upload(self) -> None:
        self._forget("coming", self._incoming)
        self._changed[self._uploader_key] = None
        self._uploader, self._is_uploading_first, self._incoming = "", False, []

    def _fits(self, chunk: Chunk) -> bool:
        """Return whether ``chunk`` is the next expected chunk of the current upload."""
        is_next = chunk.giver == self._uploader != "" and chunk.place == len(self._incoming)
        is_same_snapshot = chunk.seq > self.seq if not self._incoming else chunk.seq == self._incoming_seq
        return is_next and is_same_snapshot and sum(map(len, self._incoming)) + len(chunk.data) <= STATE_BYTES_MAX

    def _add_chunk(self, chunk: Chunk) -> bytes:
        self._incoming_seq = chunk.seq
        self._incoming.append(chunk.data)
        self._changed[_key("coming", chunk.place)] = SnapshotRow(chunk.seq, chunk.data)
        if chunk.is_last:
            self._replace()
        return _ACCEPTED

    def _replace(self) -> None:
        """Make the completed upload the current snapshot."""
        self._forget(self._prefix, self.chunks)
        seq, self.chunks = self._incoming_seq, self._incoming
        self.seq, self.first_seq = (0, seq) if self._is_uploading_first else (seq, 0)
        self._end_upload()
        self._changed |= {_key(self._prefix, index): SnapshotRow(seq, data) for index, data in enumerate(self.chunks)}
        self._stalled.clear()

    def _forget(self, which: str, chunks: list[bytes]) -> None:
        self._changed |= dict.fromkeys(_key(which, index) for index in range(len(chunks)))

    def snapshot(self) -> bytes:
        """Raise NotImplementedError: nodes call :meth:`changed_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support snapshot(); use changed_rows()")

    def restore(self, state: bytes, seq: int) -> None:
        """Raise NotImplementedError: nodes call :meth:`restore_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support restore(); use restore_rows()")

    # --- IIncrementalResourceManager ---

    def changed_rows(self) -> dict[str, SnapshotRow | None]:
        """Return the rows that were added or deleted since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, SnapshotRow]]:
        """Return all current chunks, and the records of the upload in progress and of the latest resumption."""
        upload = SnapshotRow(self._begun_at_bytes, self._uploader.encode())
        rows = [(self._uploader_key, upload)] if self._uploader else []
        rows += [(_RESUMED_KEY, SnapshotRow(self.resumed_seq, b""))] if self.resumed_seq else []
        complete = self._prefix, self.covered_seq, self.chunks
        for which, seq, chunks in (complete, ("coming", self._incoming_seq, self._incoming)):
            rows += [(_key(which, index), SnapshotRow(seq, data)) for index, data in enumerate(chunks)]
        return iter(rows)

    def restore_rows(self, rows: dict[str, SnapshotRow], seq: int) -> None:
        """Replace the snapshot and the upload in progress with ``rows``."""
        self._is_uploading_first = _FIRST_UPLOADER_KEY in rows
        uploader = rows.get(self._uploader_key, SnapshotRow(0, b""))
        self._uploader, self._begun_at_bytes = uploader.data.decode(), uploader.number
        self._incoming_seq, self._incoming = _chunks("coming", rows)
        (self.seq, chunks), (self.first_seq, first_chunks) = _chunks("state", rows), _chunks("first", rows)
        self.chunks = chunks or first_chunks
        self._restarts += 1
        self.resumed_seq = rows.get(_RESUMED_KEY, SnapshotRow(0, b"")).number
        self._changed = {}
        self._stalled.clear()
        self.applied_seq = seq


def _key(which: str, index: int) -> str:
    """Return a chunk's row key. The keys sort in chunk order."""
    return f"{which} {index:08x}"


def _chunks(which: str, rows: dict[str, SnapshotRow]) -> tuple[int, list[bytes]]:
    """Return the seq and the ordered chunks of a stored snapshot.

    :param which: the row key prefix: ``state`` or ``first`` for a complete snapshot, or ``coming`` for an upload.
    """
    found = [rows[key] for key in sorted(rows) if key.startswith(f"{which} ")]
    return (found[0].number if found else 0), [row.data for row in found]
