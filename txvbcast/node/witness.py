"""What a witness has in place of resource managers: it refuses nothing, and holds no data, but knows the users."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from txvbcast.interfaces import IIncrementalResourceManager
from txvbcast.node.manager_snapshots import SnapshotPart
from txvbcast.node.resource_managers import ApplyResult, ResourceManagers, runs_of
from txvbcast.node.snapshot_format import Loaded
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, Flight, FlightId, Refusal


class Witness(ResourceManagers):
    """The applications of a node that keeps the log for others.

    :param known: the managers of what even such a node has to know.  Nobody hands it transactions for them.
    """

    def __init__(self, known: Iterable[IIncrementalResourceManager] = ()) -> None:
        super().__init__(known)

    @property
    def names(self) -> tuple[str, ...]:
        """Nobody can address a manager here."""
        return ()

    def empty(self) -> Loaded:
        """Whatever else is in a state, it is for others."""
        loaded = super().empty()
        loaded.wanted = self._managers.keys()
        return loaded

    def cut(self) -> tuple[SnapshotPart, ...]:
        """There is nothing to put on disk: the states that are there are those of others."""
        return ()

    def objection(self, loaded: Loaded) -> str:
        """Any state will do."""
        return ""

    def restore(self, loaded: Loaded) -> None:
        """Take from it what is to be known here."""
        for name, manager in self._snapshots.incremental.items():
            manager.restore_rows(loaded.parts.get(name, {}), loaded.prefix.seq)

    def prepare(self, flight: Flight, done: Callable[[tuple[Refusal, ...]], None]) -> None:
        """Nothing here can be against it."""
        done(())

    def release(self, fid: FlightId) -> None:
        """Nothing was prepared."""

    def apply(self, entry: Entry, dead: bool) -> ApplyResult:
        """Perform what is to be known here; others do the rest, and answer."""
        flight = entry.flight
        if flight is not None and not dead and any(label.rm in self._managers for label in flight.labels):
            for _, run in runs_of(flight, entry.seq, labels_of(flight), frozenset(), entry.epoch):
                if run.rm in self._managers:
                    self._applier.apply_run(run)
        return ApplyResult()
