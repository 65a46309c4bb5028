"""The last state that a program has given of a resource manager, for those that have missed too much."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec
from zope.interface import implementer

from txvbcast.interfaces import IIncrementalResourceManager, IScannableRows, Tx
from txvbcast.managers.external.backlog import ExternalBacklog
from txvbcast.wire.external_messages import STATE_BYTES_MAX, Chunk, Offer, decode_state_message, state_manager

#: Whoever has begun to give a state has time until the backlog has grown by so many times what is to be kept.
GIVING: Final = 1
#: With so many times as much no more transactions are taken.
FULL: Final = 4

_TAKEN: Final = b"1"
_NOT_WANTED: Final = b""
_GIVER: Final = "giver"


class SnapshotRow(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A piece of a state as of entry ``number``; or who gives one, and how much was kept when that began."""

    number: int
    data: bytes


@implementer(IIncrementalResourceManager, IScannableRows)
class ExternalSnapshot:
    """Takes states in pieces, each a transaction; the backlog before a whole one can go.

    :param keep_bytes: this node asks for a state when there is more than that in the backlog.
    :ivar seq: the state stands for the log up to this entry; 0: there is none.
    :ivar pieces: what it consists of.
    """

    row_type = SnapshotRow

    def __init__(self, rm: str, keep_bytes: int, backlog: ExternalBacklog) -> None:
        self.name = state_manager(rm)
        self.applied_seq = 0
        self.seq = 0
        self.pieces: list[bytes] = []
        self.keep_bytes = keep_bytes
        self._backlog = backlog
        self._giver = ""
        self._begun_at_bytes = 0
        self._coming_seq = 0
        self._coming: list[bytes] = []
        self._changed: dict[str, SnapshotRow | None] = {}

    @property
    def kept_bytes(self) -> int:
        """How much of the backlog is not in the state."""
        return self._backlog.bytes_behind(self.seq)

    def is_wanted(self, keep_bytes: int) -> bool:
        """Whether a program should give a new one, if no more than so much is to be kept."""
        kept_bytes = self.kept_bytes
        is_late = kept_bytes > self._begun_at_bytes + GIVING * keep_bytes
        return kept_bytes > keep_bytes and (not self._giver or is_late)

    @property
    def round(self) -> object:
        """Another one once somebody has begun to give a state, or has given it."""
        return self.seq, self._giver

    @property
    def is_full(self) -> bool:
        """Whether so much is kept that there should not be more."""
        return self.kept_bytes > FULL * self.keep_bytes

    # --- IResourceManager ---

    def prepare(self, tx: Tx) -> bool:
        """Whether it is of use shows when it is performed."""
        return True

    def abort(self, tx: Tx) -> None:
        """Nothing was kept for it."""

    def commit(self, tx: Tx) -> bytes:
        """Take an offer, or a piece."""
        match decode_state_message(tx.payload):
            case Offer(giver, keep_bytes) if self.is_wanted(keep_bytes):
                return self._begin(giver)
            case Chunk() as piece if self._fits(piece) and piece.seq < tx.seq:
                return self._take(piece)
        return _NOT_WANTED

    def _begin(self, giver: str) -> bytes:
        self._forget("coming", self._coming)
        self._coming = []
        self._giver, self._begun_at_bytes = giver, self.kept_bytes
        self._changed[_GIVER] = SnapshotRow(self._begun_at_bytes, giver.encode())
        return _TAKEN

    def _fits(self, piece: Chunk) -> bool:
        """Whether it is the next one of the state that is being given."""
        is_next = piece.giver == self._giver != "" and piece.place == len(self._coming)
        is_of_same_state = piece.seq > self.seq if not self._coming else piece.seq == self._coming_seq
        return is_next and is_of_same_state and sum(map(len, self._coming)) + len(piece.data) <= STATE_BYTES_MAX

    def _take(self, piece: Chunk) -> bytes:
        self._coming_seq = piece.seq
        self._coming.append(piece.data)
        self._changed[_key("coming", piece.place)] = SnapshotRow(piece.seq, piece.data)
        if piece.is_last:
            self._replace()
        return _TAKEN

    def _replace(self) -> None:
        """The state that was coming is whole: it is the one that counts."""
        self._forget("state", self.pieces)
        self._forget("coming", self._coming)
        self.seq, self.pieces, self._coming = self._coming_seq, self._coming, []
        self._changed |= {_key("state", place): SnapshotRow(self.seq, data) for place, data in enumerate(self.pieces)}
        self._changed[_GIVER], self._giver = None, ""

    def _forget(self, which: str, pieces: list[bytes]) -> None:
        self._changed |= dict.fromkeys(_key(which, place) for place in range(len(pieces)))

    def snapshot(self) -> bytes:
        """Nodes ask for rows instead."""
        raise NotImplementedError(f"the state of {self.name} is rows: see changed_rows")

    def restore(self, state: bytes, seq: int) -> None:
        """As :meth:`snapshot`."""
        raise NotImplementedError(f"the state of {self.name} is rows: see restore_rows")

    # --- IIncrementalResourceManager ---

    def changed_rows(self) -> dict[str, SnapshotRow | None]:
        """The pieces that have come or gone since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, SnapshotRow]]:
        """Return all chunks as they are now, and who is sending more."""
        rows = [(_GIVER, SnapshotRow(self._begun_at_bytes, self._giver.encode()))] if self._giver else []
        for which, seq, pieces in (("state", self.seq, self.pieces), ("coming", self._coming_seq, self._coming)):
            rows += [(_key(which, place), SnapshotRow(seq, data)) for place, data in enumerate(pieces)]
        return iter(rows)

    def restore_rows(self, rows: dict[str, SnapshotRow], seq: int) -> None:
        """Replace all by ``rows``."""
        giver = rows.get(_GIVER, SnapshotRow(0, b""))
        self._giver, self._begun_at_bytes = giver.data.decode(), giver.number
        self._coming_seq, self._coming = _pieces("coming", rows)
        self.seq, self.pieces = _pieces("state", rows)
        self._changed = {}
        self.applied_seq = seq


def _key(which: str, place: int) -> str:
    """Names the row; the order of the names is that of the pieces."""
    return f"{which} {place:08x}"


def _pieces(which: str, rows: dict[str, SnapshotRow]) -> tuple[int, list[bytes]]:
    """What entry they are of, and their data in order."""
    found = [rows[key] for key in sorted(rows) if key.startswith(f"{which} ")]
    return (found[0].number if found else 0), [row.data for row in found]
