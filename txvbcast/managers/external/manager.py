"""A resource manager whose transactions programs vote on and perform, over the client port.

A program may be away for as long as it likes: the node goes on without it, and keeps for it what it misses, besides a
state that another program has given.  Both are the same on every node, because states travel through the log, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.config.units import format_size, parse_size
from txvbcast.interfaces import (
    IBoundedResourceManager,
    IIncrementalResourceManager,
    IResourceManager,
    IResourceManagerFactory,
    IScannableRows,
    PrepareAnswer,
    Tx,
)
from txvbcast.managers.external.backlog import ExternalBacklog
from txvbcast.managers.external.snapshot import ExternalSnapshot
from txvbcast.managers.external.votes import ExternalVotes, Registration
from txvbcast.managers.external.work import begins_state, state_for, work_for
from txvbcast.wire.client_messages import AskWork, ProgramVote, Work
from txvbcast.wire.external_messages import ExternalTx

#: So much is kept for programs besides a state, if nothing else is said.
KEEP_BYTES: Final = 64 << 20
KEEP_BYTES_MIN: Final = 1 << 20


@implementer(IBoundedResourceManager, IIncrementalResourceManager, IScannableRows)
class ExternalManager:
    """Keeps transactions for the programs that serve it.

    :param keep_bytes: a program should give its state when there is more than that.
    :param waits: while no program is here, votes wait for one; else they are refused.
    :ivar state: the resource manager through which programs give their state.
    """

    row_type = ExternalTx

    def __init__(self, name: str, keep_bytes: int = KEEP_BYTES, waits: bool = False) -> None:
        self.name = name
        self.applied_seq = 0
        self._backlog = ExternalBacklog()
        self.state = ExternalSnapshot(name, keep_bytes, self._backlog)
        self._votes = ExternalVotes(name, waits, self._tell)
        self._listeners: list[Callable[[], None]] = []

    def subscribe(self, listener: Callable[[], None]) -> Callable[[], None]:
        """Call ``listener`` when there may be something new for a program; the result ends that."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def engage(self, life: str, holder: object) -> Registration:
        """A program has come that serves this; see :meth:`ProgramVotes.engage`."""
        return self._votes.engage(life, holder)

    def leave(self, engagement: Registration, holder: object) -> None:
        """It has gone."""
        self._votes.leave(engagement, holder)

    def work(self, engagement: Registration, query: AskWork, applied: int) -> Work | None:
        """What a program has to do next, None: nothing yet.

        :param applied: the last entry of the log that this node has performed.
        """
        if query.applied >= self.state.seq or self._backlog.reaches(query.applied):
            return work_for(engagement, query, applied, self._backlog, self.state)
        if begins_state(query, self.state):
            self._votes.renew(engagement)  # it will not hear what became of all that it has prepared
        return state_for(engagement, query, self.state)

    def cast(self, life: str, votes: Iterable[ProgramVote]) -> None:
        """Count the votes of the program whose engagement has that name."""
        for vote in votes:
            self._votes.cast(life, (vote.flight, vote.index), vote.refusal)

    def to_json(self) -> dict[str, object]:
        """What ``status`` shows of it."""
        return {
            "name": self.name,
            "connected": len(self._votes.here),
            "kept_bytes": self.state.kept_bytes,
            "state_seq": self.state.seq,
        }

    def _tell(self) -> None:
        for listener in tuple(self._listeners):
            listener()

    @property
    def objection(self) -> str:
        """Whether more transactions can be kept."""
        if not self.state.is_full:
            return ""
        return (
            f"{self.state.kept_bytes >> 20} MiB of transactions wait for the programs that serve {self.name!r}, and "
            "none of them has given its state to take their place: start such a program"
        )

    # --- IResourceManager ---

    def prepare(self, tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        """Have the programs at this node vote."""
        return self._votes.ask(tx)

    def commit(self, tx: Tx) -> bytes:
        """Keep ``tx`` for the programs.  The result is empty, because nobody waits for them."""
        self._backlog.add(ExternalTx(tx.flight, tx.index, tx.mode, tx.payload, tx.request_id, tx.seq))
        self._backlog.drop(self.state.seq)
        self._votes.on_committed(tx)
        self._tell()
        return b""

    def abort(self, tx: Tx) -> None:
        """Have the programs release what they have prepared."""
        self._votes.abort(tx)

    def snapshot(self) -> bytes:
        """Nodes ask for rows instead."""
        raise NotImplementedError(f"the state of {self.name} is rows: see changed_rows")

    def restore(self, state: bytes, seq: int) -> None:
        """As :meth:`snapshot`."""
        raise NotImplementedError(f"the state of {self.name} is rows: see restore_rows")

    # --- IIncrementalResourceManager ---

    def changed_rows(self) -> dict[str, ExternalTx | None]:
        """What was kept or dropped since the last call."""
        return self._backlog.changed_rows()

    def all_rows(self) -> Iterator[tuple[str, ExternalTx]]:
        """Return the backlog as it is now."""
        return self._backlog.all_rows()

    def restore_rows(self, rows: dict[str, ExternalTx], seq: int) -> None:
        """Replace the backlog by ``rows``."""
        self._backlog.restore_rows(rows)
        self.applied_seq = seq
        self._tell()


@implementer(IResourceManagerFactory)
class ExternalManagerFactory:
    """Makes resource managers that programs serve; ``docs/development/resource-managers.md`` tells of the options."""

    plugin = "program"

    def make(self, name: str, options: Mapping[str, object]) -> IResourceManager:
        """A new one, which transactions address as ``name``.

        :raises ValueError: an option cannot be used.
        """
        unknown = sorted(options.keys() - {"away", "keep"})
        if unknown:
            raise ValueError(f"expected away or keep, got {', '.join(unknown)}")
        away = options.get("away", "refuse")
        if away not in ("refuse", "wait"):
            raise ValueError(f"away: expected refuse or wait, got {away!r}")
        keep_bytes = _size(options["keep"]) if "keep" in options else KEEP_BYTES
        manager: IResourceManager = ExternalManager(name, keep_bytes, waits=away == "wait")
        return manager


def _size(given: object) -> int:
    size_bytes = parse_size(given) if isinstance(given, str) else 0
    if size_bytes < KEEP_BYTES_MIN:
        raise ValueError(f"keep: expected a size of at least {format_size(KEEP_BYTES_MIN)}, got {given!r}")
    return size_bytes
