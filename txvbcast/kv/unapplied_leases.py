"""Track the leases that the entries in a node's apply backlog may change.

For any other lease, the store already has the state that it will have after the backlog. The master can therefore renew
it without waiting for the resource managers.
"""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final

from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import ExpireLeases, GrantLease, RevokeLease, UpdateLeases
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, Flight

#: The first bytes of an encoded ``Put``, ``PutOp`` and ``TxnCommand``. Most payloads are these, and need no decoding.
_KEY_WRITES: Final = (b"\x94\xa3put", b"\x94\xa3set", b"\x92\xa3txn")


class UnappliedLeases:
    """The lease commands in the apply backlog, whose limit also limits this record.

    Implements :class:`txvbcast.node.apply.backlog.BacklogObserver`. A command counts even if it will have no effect.

    :param rm: the name of the key-value store that has the leases.
    :param on_progress: called after a recorded change has been applied.
    """

    def __init__(self, rm: str, on_progress: Callable[[], None]) -> None:
        self._rm = rm
        self._on_progress = on_progress
        self._changes: deque[tuple[int, int | None]] = deque()  # each seq and its lease, or None for all leases
        self._last_seqs: dict[int | None, int] = {}  # the seq of the last of those changes, by lease

    @property
    def may_change_all(self) -> bool:
        """Whether a received snapshot or a recovery is unapplied."""
        return None in self._last_seqs

    def may_change(self, lease: int) -> bool:
        """Return whether the backlog may grant or end a lease, or change its checkpoint."""
        return lease in self._last_seqs or None in self._last_seqs

    def has_change_up_to(self, seq: int) -> bool:
        """Return whether entry ``seq`` or an earlier one has an unapplied change of any lease."""
        return bool(self._changes) and self._changes[0][0] <= seq

    def on_entry(self, entry: Entry) -> None:
        """Record the changes of an entry that has joined the backlog."""
        if entry.flight is not None:
            for lease in self._leases_of(entry.flight):
                self._add(entry.seq, lease)
        elif entry.members and (entry.members.gap or isinstance(entry.members.min_revision, int)):
            self._add(entry.seq, None)

    def on_snapshot(self, seq: int) -> None:
        """Record that a received snapshot, which ends at entry ``seq``, has joined the backlog."""
        self._add(seq, None)

    def on_applied(self, seq: int) -> None:
        """Forget the changes up to entry ``seq``."""
        if not self.has_change_up_to(seq):
            return
        while self.has_change_up_to(seq):
            _, lease = self._changes.popleft()
            if self._last_seqs.get(lease, 0) <= seq:
                self._last_seqs.pop(lease, None)
        self._on_progress()

    def _add(self, seq: int, lease: int | None) -> None:
        self._changes.append((seq, lease))
        self._last_seqs[lease] = seq

    def _leases_of(self, flight: Flight) -> Iterator[int]:
        end = 0
        for label in labels_of(flight):
            begin, end = end, end + label.count
            for payload in flight.items[begin:end] if label.rm == self._rm else ():
                if not payload.startswith(_KEY_WRITES):
                    yield from _named_leases(payload)


def _named_leases(payload: bytes) -> tuple[int, ...]:
    match decode_operation(payload):
        case GrantLease(lease=lease) | RevokeLease(lease=lease):
            return (lease,)
        case ExpireLeases(leases=leases):
            return leases
        case UpdateLeases(expired=expired, checkpoints=checkpoints, cleared=cleared):
            return (*expired, *cleared, *(lease for lease, _ in checkpoints))
    return ()
