"""Refuse a resource manager whose own database is ahead of the cluster's log, and so belongs to another history.

Such a manager would skip every entry up to its ``applied_seq``. The node's own log proves nothing, because it may be
new, rolled back or behind the database. Neither does a master's commit watermark, which lags while the master is new or
deposed. The check needs a *limit*: a seq that no entry exceeds which was committed before this process started. It uses
the first of these:

- the end of the log from which this process has helped to bootstrap the cluster. The bootstrap entry must register its
  disk, have been adopted as the last entry of the master's log, and have committed;
- the end of the log with which it has opened a term as the master, once that is committed;
- the index of a linearizable read, which it requests at startup;
- the seq before an entry that it has proposed.

If the node applies the log up to ``applied_seq`` before it knows a limit, the manager is accepted. Its votes wait until
one of the two has happened.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from twisted.internet.defer import Deferred

from txvbcast.core.base import effects
from txvbcast.core.base.inputs import StoredState
from txvbcast.core.view import ReplicaView
from txvbcast.errors import StoreError
from txvbcast.wire.messages import FlightId

#: The timeout of each request for a read index. It is long because the request is only repeated.
READ_TIMEOUT_S: Final = 60.0


class ForeignDatabase(StoreError):
    """Resource managers have started with entries that the cluster has not committed.

    :ivar applied: the ``applied_seq`` of each of them, by name.
    """

    def __init__(self, applied: Mapping[str, int], limit: int) -> None:
        found = " and ".join(f"resource manager {name} has applied_seq {seq}" for name, seq in applied.items())
        super().__init__(
            f"{found}, but the cluster's log ended at seq {limit}, so that state belongs to another cluster or may "
            "contain discarded entries",
            remedy="move the manager's own database away or delete it, keep the data directory, and restart the node, "
            "which rebuilds the manager from an empty state",
        )
        self.applied = applied


class DatabaseCheck:
    """Compares the managers' initial ``applied_seq`` with the cluster's log, and postpones votes until it has done so.

    :param held_at_start: the ``applied_seq`` of each manager, by name.
    :param read_barrier: begins a linearizable read with the given timeout.
    :param on_dropped: called with the ID of a flight that was released before the managers were asked to vote.
    :ivar is_pending: whether the replica's effects must still pass through :meth:`screen`.
    """

    def __init__(
        self,
        held_at_start: Mapping[str, int],
        stored: StoredState,
        view: ReplicaView,
        read_barrier: Callable[[float], Deferred[int]],
        on_dropped: Callable[[FlightId], None],
    ) -> None:
        self._held = held_at_start
        self._stored = stored
        self._view = view
        self._read_barrier = read_barrier
        self._on_dropped = on_dropped
        self._needs_read = False
        self._bootstrap: tuple[int, int] | None = None  # the epoch and the seq of the bootstrap entry
        self._postponed: dict[FlightId, effects.Prepare] = {}
        self.is_pending = any(held_at_start.values())

    def on_databases_started(self) -> None:
        """Include the managers whose ``applied_seq`` is known only after their ``start``."""
        self.is_pending = any(self._held.values())

    def request_read(self) -> None:
        """Ask for a read index after the next step, unless that step completes the check."""
        self._needs_read = True

    def screen(self, produced: Sequence[effects.Effect]) -> list[effects.Effect]:
        """Examine a step of the replica before its effects are executed, and return the effects to execute.

        :raises ForeignDatabase: a manager is ahead of the cluster.
        """
        view = self._view
        if view.is_bootstrapping and view.log_epoch > self._stored.log_epoch:
            self._bootstrap = view.log_epoch, view.tail
        limit = min(self._limits(produced), default=None)
        if limit is not None and (ahead := {name: seq for name, seq in self._held.items() if seq > limit}):
            raise ForeignDatabase(ahead, limit)
        allowed = self._postpone_votes(produced)
        if limit is not None or view.dispatched >= max(self._held.values()):
            allowed += self._postponed.values()
            self.is_pending, self._postponed = False, {}
        elif self._needs_read:
            self._needs_read = False
            self._read_barrier(READ_TIMEOUT_S).addErrback(lambda _: self.request_read())
        return allowed

    def _limits(self, produced: Sequence[effects.Effect]) -> Iterator[int]:
        view = self._view
        if self._bootstrap is not None:
            epoch, seq = self._bootstrap
            if view.log_epoch == epoch and view.committed >= seq:
                yield seq - 1 if seq > self._stored.last_seq else seq  # an earlier process may have applied that seq
        if view.term is not None and view.term.opened:
            yield view.term.start_last
        yield from view.read_indices
        for effect in produced:
            if isinstance(effect, effects.ReadReady):
                yield effect.seq
            elif isinstance(effect, effects.ReplyCommitted):
                yield effect.seq - 1

    def _postpone_votes(self, produced: Sequence[effects.Effect]) -> list[effects.Effect]:
        """Keep the vote requests of undecided flights, and return the other effects."""
        for effect in produced:
            if isinstance(effect, effects.Prepare):
                self._postponed[effect.flight.id] = effect
            elif isinstance(effect, effects.Release) and self._postponed.pop(effect.flight, None) is not None:
                self._on_dropped(effect.flight)
            elif isinstance(effect, effects.Apply) and effect.entry.flight is not None:
                self._postponed.pop(effect.entry.flight.id, None)
        return [effect for effect in produced if not isinstance(effect, effects.Prepare)]
