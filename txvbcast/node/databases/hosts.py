"""The parts of a node that its database code uses, but cannot import without a cycle."""

from typing import Protocol

from txvbcast.errors import CorruptStore
from txvbcast.node.databases.database_dumps import DatabaseDumps
from txvbcast.node.databases.databases import Databases
from txvbcast.node.formats.snapshot_format import Delta, Loaded


class NodeManagers(Protocol):
    """A view of :class:`~txvbcast.node.managers.resource_managers.ResourceManagers`."""

    databases: Databases
    dumps: DatabaseDumps
    held_at_start: dict[str, int]
    removed: frozenset[str]

    @property
    def names(self) -> tuple[str, ...]:
        """The managers that this node runs."""

    @property
    def ignored(self) -> tuple[str, ...]:
        """The managers that appear in the log or the snapshot, but are missing on this node without a declaration."""

    @property
    def omitted(self) -> list[str]:
        """The ignored managers whose removal is not final."""

    @property
    def with_initial_state(self) -> list[str]:
        """The managers without a database that may have started with a state that no log entry has."""

    @property
    def whole_in_memory(self) -> list[str]:
        """The managers that have no database, and are not incremental."""

    @property
    def addressed(self) -> set[str]:
        """The managers for which this process has met a transaction."""

    @property
    def without_snapshots(self) -> set[str]:
        """The managers whose latest attempt has shown that they provide no snapshots."""

    @property
    def unscannable(self) -> str:
        """The name of a manager that prevents a full snapshot, or an empty string."""

    @property
    def needs_full_snapshot(self) -> bool:
        """Whether changed rows were discarded."""

    @property
    def snapshot_problem(self) -> str:
        """The reason why the latest capture failed, or an empty string."""

    def added_since(self, loaded: Loaded) -> list[str]:
        """Return the application's incremental managers that a snapshot is known to have been taken without."""

    def has_state_of(self, loaded: Loaded, name: str) -> bool:
        """Return whether a manager is known to have its state of a snapshot. An incremental one must be restored."""


class LatestSnapshot(Protocol):
    """A view of :class:`~txvbcast.node.snapshots.snapshot_storage.StoredSnapshot`."""

    @property
    def seq(self) -> int:
        """The last entry that the snapshot covers, or 0."""

    @property
    def deltas(self) -> tuple[Delta, ...]:
        """The snapshot's deltas, oldest first."""

    @property
    def corruption(self) -> CorruptStore | None:
        """The error from an earlier read of the snapshot, or None."""


class WaitingEntries(Protocol):
    """A view of :class:`~txvbcast.node.apply.backlog.ApplyBacklog`."""

    user_change_seq: int


class SnapshotWriter(Protocol):
    """A view of :class:`~txvbcast.node.snapshots.snapshotter.Snapshotter`."""

    @property
    def is_writing(self) -> bool:
        """Whether a snapshot is being written, so that no other one can begin."""

    @property
    def awaits_retry(self) -> bool:
        """Whether the pause after a failed snapshot is in progress."""

    @property
    def written_bytes(self) -> int:
        """The number of bytes that snapshots and merges have written."""
