"""The file that keeps a copy of a node from starting again after it was rejected as a duplicate.

Without it, a supervisor would restart the copy until the original pauses, and the copy would then replace the original.

The mark names the untrusted disk to which it applies. Older versions ignore the file and leave it behind, so it lapses
once that disk has another ID, has been re-admitted, or belongs to another cluster or generation.
"""

import contextlib
from pathlib import Path
from typing import Final

import msgspec

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.runtime.files import replace_file
from txvbcast.runtime.paths import exists
from txvbcast.store.database import DATABASE_NAME, store_errors
from txvbcast.store.database_open import read_summary
from txvbcast.store.directory import DirectoryLock
from txvbcast.store.marks import read_mark

DUPLICATE_NAME: Final = "duplicate"


class _Mark(msgspec.Struct, frozen=True):
    cluster_id: str
    disk_id: str
    reason: str


def record(data_dir: Path, cluster_id: str, disk_id: str, reason: str) -> None:
    """Durably mark an untrusted disk as a rejected copy. The caller holds the directory's lock.

    :raises StoreError: the mark cannot be written.
    """
    path = data_dir / DUPLICATE_NAME
    with store_errors(path):
        replace_file(path, msgspec.json.encode(_Mark(cluster_id, disk_id, reason)))


def remove(data_dir: Path) -> None:
    """Delete a mark that has lapsed. The caller holds the directory's lock."""
    with contextlib.suppress(OSError):  # such a mark has no effect
        (data_dir / DUPLICATE_NAME).unlink()


def check(data_dir: Path) -> None:
    """Check that a node may start from ``data_dir``, and delete a mark that has lapsed.

    :raises StoreError: the directory is a rejected copy, or its mark cannot be read.
    """
    path = data_dir / DUPLICATE_NAME
    if read_mark(path) is None:
        return
    with contextlib.ExitStack() as at_end, store_errors(path):
        at_end.callback(DirectoryLock.take(data_dir).release)
        if reason := _reason_in_force(path):
            raise StoreError(
                f"{data_dir} is a copy that was rejected as a duplicate ({reason})",
                remedy=f"to replace the other node, stop it and run 'vbcast new-disk {data_dir}' here; to make this "
                "machine a separate member, run 'vbcast reset' here and invite it",
            )
        remove(data_dir)


def _reason_in_force(path: Path) -> str:
    """Return the reason for the mark at ``path``, or an empty string if the mark has lapsed."""
    if not exists(path.with_name(DATABASE_NAME)):
        return ""
    try:
        meta, _ = read_summary(path.parent)
        if not meta.was:
            return ""
        mark = msgspec.json.decode(read_mark(path) or b"", type=_Mark)
    except CorruptStore, msgspec.DecodeError, UnicodeDecodeError:  # a repair would let the copy join as a new disk
        return "its files are also corrupt"
    return mark.reason if (mark.cluster_id, mark.disk_id) == (meta.cluster_id, meta.disk_id) else ""
