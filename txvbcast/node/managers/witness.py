"""The stand-in for resource managers on a witness, a voter that stores the log but no client data.

It votes yes on every transaction, and applies only changes to users, roles and the runs of actions.
"""

from collections.abc import Callable, Iterable

from msgspec import UNSET

from txvbcast.interfaces import IIncrementalResourceManager
from txvbcast.node.formats.snapshot_format import FORWARDS_PART, Loaded
from txvbcast.node.managers.dedup import DEDUP_LIMITS, DedupLimits
from txvbcast.node.managers.manager_calls import CALLS_PART
from txvbcast.node.managers.manager_snapshots import SnapshotPart
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers, runs_of
from txvbcast.runtime.steps import finish
from txvbcast.wire.actions import ACTIONS_MANAGER
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, Flight, FlightId, Label, Refusal
from txvbcast.wire.users import USERS_MANAGER


class Witness(ResourceManagers):
    """The resource managers of a witness, a node that stores the log without applying client data.

    :param known: the resource managers that also run on a witness, such as the one for users. Clients cannot submit to
        them through this node.
    """

    def __init__(
        self, known: Iterable[IIncrementalResourceManager] = (), dedup_limits: DedupLimits = DEDUP_LIMITS
    ) -> None:
        super().__init__(known, dedup_limits=dedup_limits)

    @property
    def names(self) -> tuple[str, ...]:
        """An empty tuple, because clients cannot address any manager on a witness."""
        return ()

    def check(self, labels: Iterable[Label], count: int) -> None:
        """Accept only the commands of actions and of users, so that runs and logins work through a witness."""
        labels = tuple(labels)
        if any(label.rm not in (ACTIONS_MANAGER, USERS_MANAGER) for label in labels):
            super().check(labels, count)

    def empty(self) -> Loaded:
        """Return an empty in-memory snapshot that decodes only the data of a witness's own resource managers."""
        loaded = super().empty()
        loaded.wanted = {*self._managers, FORWARDS_PART, CALLS_PART}
        return loaded

    def capture_changes(self) -> tuple[SnapshotPart, ...]:
        """Return no snapshot data, because a witness takes no snapshots and only stores those of other members."""
        return ()

    def why_unusable(self, loaded: Loaded) -> str:
        """Return an empty string, because a witness can use any snapshot."""
        return ""

    def restore(self, loaded: Loaded) -> None:
        """Restore this witness's managers, the forward sessions and the recorded calls, and ignore the rest."""
        for name, manager in self._snapshots.incremental.items():
            manager.restore_rows(loaded.parts.get(name, {}), loaded.prefix.seq)
        self._forwards.restore_rows(loaded.parts.get(FORWARDS_PART, {}))
        self._applier.calls.restore_rows(loaded.parts.get(CALLS_PART, {}), loaded.prefix.seq)

    def require_all(self, unapplied: Iterable[Entry]) -> None:
        """Do nothing, because a witness keeps the data of every manager without running it."""

    def prepare(self, flight: Flight, done: Callable[[tuple[Refusal, ...]], None]) -> None:
        """Vote yes on every transaction."""
        done(())

    def release(self, fid: FlightId) -> None:
        """Do nothing, because a witness prepares nothing."""

    def apply(self, entry: Entry, skipped: bool) -> ApplyResult:
        """Apply only the transactions for this witness's managers. Other nodes apply the rest and reply to clients."""
        flight = entry.flight
        if flight is None or skipped:
            super().apply(entry, skipped)
            return ApplyResult()
        if not any(label.rm in self._managers or label.forward_session is not UNSET for label in flight.labels):
            return ApplyResult()
        labels, results = labels_of(flight), [b""] * len(flight.items)
        duplicates = self._forwards.take(labels)
        for begin, run in runs_of(flight, entry.seq, labels, duplicates, entry.epoch):
            if run.rm in self._managers:
                results[begin : begin + len(run)] = finish(self._applier.apply_run(run))
        self._forwards.keep(entry.seq, results, flight.items)
        return ApplyResult(results, self._forwards.duplicate_responses(labels, duplicates, flight.items))
