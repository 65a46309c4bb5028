"""The reader of the marker files, which keep a node, or one of its managers, from starting in a data directory.

Only a missing mark has no effect. One that cannot be examined or read stops the node, because it may be in force.
"""

from pathlib import Path

from txvbcast.errors import StoreError
from txvbcast.runtime.paths import exists, is_file
from txvbcast.store.database import store_errors


def read_mark(path: Path) -> bytes | None:
    """Return the content of a marker file, or None if it is missing.

    :raises StoreError: it cannot be examined or read.
    """
    with store_errors(path):
        if is_file(path):
            return path.read_bytes()
        if exists(path):
            raise StoreError(f"{path} is not a regular file", remedy="move it away, because txvbcast uses that name")
    return None


def is_present(path: Path) -> bool:
    """Return whether a directory has an entry of this name, even if that is a dangling symbolic link.

    :raises StoreError: it cannot be examined.
    """
    with store_errors(path):
        try:
            path.stat(follow_symlinks=False)
        except FileNotFoundError, NotADirectoryError:
            return False
    return True
