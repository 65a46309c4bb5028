"""The bootstrap permit: a file that allows a node without data to start a new cluster, once.

A node cannot tell its first start from a start after its disk was wiped.  The permit distinguishes the two cases,
because it is deleted as soon as the node belongs to a cluster.
"""

from pathlib import Path

from twisted.logger import Logger

from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.paths import is_file
from txvbcast.store.database import store_errors

log = Logger()


def has_permit(path: Path | None) -> bool:
    """Return whether the node may bootstrap a new cluster: the permit file ``path`` exists, or none is configured."""
    if path is None:
        return True
    with store_errors(path):
        return is_file(path)


def use_up(path: Path | None) -> None:
    """Durably delete the bootstrap permit, if there is one.

    A failure is only logged, because the node can still run.
    """
    if path is None:
        return
    try:
        if is_file(path):
            path.unlink()
            sync_directory(path.parent)
    except OSError as error:
        log.warn(
            "cannot delete the bootstrap permit {path}: {reason}; delete it, or this node could start a second cluster "
            "after losing its data",
            path=str(path),
            reason=error.strerror,
        )
