"""Decide when to take a snapshot before it is due, so that deleted data leaves the disk even if few writes follow.

The next regular snapshot may be far off, because a deletion adds little to the log.

Nodes compare checksums only if they take their snapshots at the same seqs, and busy nodes poll at different seqs. So an
early snapshot waits for a pause in the log, unless the deletion lasts or the disk is short of space.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from txvbcast.node.managers.manager_snapshots import OF_TABLE
from txvbcast.node.snapshots import snapshot_merge
from txvbcast.node.snapshots.snapshot_storage import StoredSnapshot

#: The number of polls without a new log entry after which a manager that does not report its size is examined.
IDLE_POLLS: Final = 60
#: The number of polls for which a deletion must last on a busy node. This spans several cycles of data that shrinks and
#: grows again, such as the key history of Kubernetes, which is compacted every five minutes.
LASTING_POLLS: Final = 180
#: The number of polls before an early snapshot is requested again, if it was not written.
RETRY_POLLS: Final = 12

#: The size of each incremental resource manager's rows, by name; None if the manager does not know it.
Sizes = Mapping[str, int | None]


class EarlySnapshots:
    """Compares the resource managers' current sizes with the snapshot on disk.

    :param sizes: returns the current sizes.
    """

    def __init__(self, sizes: Callable[[], Sizes]) -> None:
        self._saved: Sizes = {}  # as of the latest snapshot
        self._sizes = sizes
        self._applied = 0
        self._idle_polls = 0
        self._shrunk_polls = 0
        self._retry_polls = 0

    def on_saved(self, sizes: Sizes) -> None:
        """Record the sizes that the managers had at the seq of a new snapshot."""
        self._saved, self._shrunk_polls, self._retry_polls = sizes, 0, 0

    def poll(self, snapshot: StoredSnapshot, applied: int, is_short_of_space: bool) -> bool:
        """Return whether to take a snapshot now, given the latest one and the seq of the last applied entry."""
        self._idle_polls = self._idle_polls + 1 if applied == self._applied else 0
        self._applied, self._retry_polls = applied, max(0, self._retry_polls - 1)
        self._shrunk_polls = self._shrunk_polls + 1 if applied > snapshot.seq and self._has_shrunk(snapshot) else 0
        wait_polls = 1 if self._idle_polls or is_short_of_space else LASTING_POLLS
        if self._retry_polls or self._shrunk_polls < wait_polls:
            return False
        self._retry_polls = RETRY_POLLS
        return True

    def data_bytes(self, snapshot: StoredSnapshot) -> int:
        """Return the size of the replicated data: as the managers report it, and otherwise as in the snapshot."""
        reported = {name: size for name, size in self._sizes().items() if size is not None}
        return sum((dict(_by_manager(snapshot)) | reported).values())

    def _has_shrunk(self, snapshot: StoredSnapshot) -> bool:
        """Return whether enough data was deleted for a new snapshot to be merged because of its size."""
        deleted = self._deleted_bytes(snapshot)
        limit = snapshot_merge.size_limit(snapshot.live.total - deleted)
        return deleted > snapshot_merge.SLACK_BYTES and snapshot.disk_bytes > limit

    def _deleted_bytes(self, snapshot: StoredSnapshot) -> int:
        """Estimate how many of the snapshot's live bytes were deleted after it was taken."""
        stored, deleted = _by_manager(snapshot), 0
        for name, size in self._sizes().items():
            if size is None:  # only a snapshot can tell
                deleted += stored[name] if self._idle_polls >= IDLE_POLLS else 0
            elif size < (before := min(stored[name], self._saved.get(name) or 0)):
                deleted += stored[name] * (before - size) // before
        return deleted


def _by_manager(snapshot: StoredSnapshot) -> Counter[str]:
    """Return the size of each manager's live rows, including its tables."""
    sizes = Counter[str]()
    for part, size in snapshot.live.parts.items():
        sizes[part.partition(OF_TABLE)[0]] += size
    return sizes
