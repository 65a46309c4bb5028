"""Keep a node's reasons to doubt its data across restarts."""

from collections.abc import Callable
from typing import Protocol

import msgspec
from twisted.logger import Logger

from txvbcast.errors import StoreError
from txvbcast.wire.messages import DatabaseResult

log = Logger("txvbcast.node.databases")


class ComparisonStore(Protocol):
    """The durable place for the results of comparisons. Both methods block, and may raise ``StoreError``."""

    def read_comparisons(self) -> bytes:
        """Return the data that was last written, or empty bytes."""

    def write_comparisons(self, data: bytes) -> None:
        """Replace the data atomically."""


class ReportedRows(msgspec.Struct, frozen=True):
    """The digest of another member's initial rows, and the disk that the member had when it reported them."""

    digest: str
    disk: int


class InitialStates(msgspec.Struct, frozen=True):
    """How the managers' own states relate to the snapshot at ``seq``; see :mod:`.own_states`.

    :ivar equal: the managers that already had the state of that snapshot, which another disk has taken.
    :ivar outdated: the managers that have kept a state which that snapshot may lack.
    """

    seq: int = 0
    equal: frozenset[str] = frozenset()
    outdated: frozenset[str] = frozenset()


class SavedDoubts(msgspec.Struct, frozen=True):
    """What a node knows of differences.

    :ivar initial_rows: the digests that differed from this node's, by the name of the manager and then by member.
    :ivar confirmed: the managers whose database a check has found equal to a majority's, despite those digests.
    :ivar undecided: the managers whose database differs from another, and may be the right one.
    :ivar memory_seq: the latest check that found different data in memory, and no majority.
    :ivar memory: each member's disk and checksum in that check, until the difference ends.
    :ivar snapshot_seq: the seq of the snapshot that was on disk during a difference, or 0 once it is replaced.
    :ivar slow_snapshots_s: the duration of each manager's ``snapshot()`` that is too slow for periodic checks.
    """

    results: tuple[DatabaseResult, ...] = ()
    initial_rows: dict[str, dict[int, ReportedRows]] = {}
    confirmed: frozenset[str] = frozenset()
    undecided: tuple[str, ...] = ()
    memory_seq: int = 0
    memory: dict[int, tuple[int, int | None]] = {}
    snapshot_seq: int = 0
    initial_states: InitialStates = InitialStates()
    slow_snapshots_s: dict[str, float] = {}


class DoubtRecord:
    """The stored :class:`SavedDoubts`. A node starts and runs even if it cannot read or write them."""

    def __init__(self, store: ComparisonStore) -> None:
        self._store = store
        self.saved = read_doubts(store.read_comparisons)

    def update(self, **fields: object) -> None:
        """Replace fields. A change blocks, but occurs only if data differs, and rarely for each manager if not."""
        saved = msgspec.structs.replace(self.saved, **fields)
        if saved == self.saved:
            return
        self.saved = saved
        try:
            self._store.write_comparisons(msgspec.json.encode(saved))
        except StoreError as error:
            log.warn("cannot store the result of a comparison, so a restart may forget it: {error}", error=error)


def read_doubts(read: Callable[[], bytes]) -> SavedDoubts:
    """Decode what ``read`` returns. If that fails, log it and return no doubts."""
    try:
        return msgspec.json.decode(read() or b"{}", type=SavedDoubts)
    except (StoreError, msgspec.DecodeError, UnicodeDecodeError) as error:
        log.warn("cannot read the results of earlier comparisons ({error}); run vbcast check-corruption", error=error)
        return SavedDoubts()
