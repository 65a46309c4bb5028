"""The file that lists the resource managers whose databases were found to be ahead of the cluster's log.

The log soon passes such a manager's ``applied_seq``. From then on, only this file shows that its state is foreign.

The file is a JSON object with the ``applied_seq`` of each such manager. Release 0.12.0 wrote a list of names.
"""

import contextlib
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final

import msgspec

from txvbcast.errors import StoreError
from txvbcast.runtime.files import replace_file, sync_directory
from txvbcast.store.database import store_errors
from txvbcast.store.directory import DirectoryLock
from txvbcast.store.marks import read_mark

REFUSED_NAME: Final = "refused"


def record(data_dir: Path, applied: Mapping[str, int]) -> None:
    """Durably add managers and their positions to the list. The caller holds the directory's lock.

    :raises StoreError: the list cannot be written.
    """
    path = data_dir / REFUSED_NAME
    with store_errors(path):
        _write(path, {**_read(path), **applied})


def check(data_dir: Path, applied: Mapping[str, int], copyable: Collection[str] = ()) -> None:
    """Check that the listed managers are empty, and then remove them from the list. Unconfigured ones stay listed.

    :param applied: the ``applied_seq`` of each manager, by name.
    :param copyable: the managers that may instead have another database, which shows in another position.
    :raises StoreError: a listed manager is not empty, or the list cannot be read or written.
    """
    path = data_dir / REFUSED_NAME
    if read_mark(path) is None:
        return
    with contextlib.ExitStack() as at_end, store_errors(path):
        at_end.callback(DirectoryLock.take(data_dir).release)
        listed = _read(path) or dict.fromkeys(applied, 0)  # a corrupt list may have named any of them
        replaced = {name for name in copyable if listed.get(name, 0) not in (0, applied[name])}
        if kept := sorted(name for name in listed.keys() - replaced if applied.get(name)):
            found = " and ".join(f"resource manager {name} has applied_seq {applied[name]}" for name in kept)
            raise StoreError(
                f"{found}, but {path} records that it was ahead of the cluster's log, so that state belongs to another "
                "cluster or may contain discarded entries",
                remedy="move the manager's own database away or delete it, keep the data directory, and restart the "
                "node, which rebuilds the manager from an empty state",
            )
        if listed.keys() & applied.keys():
            _write(path, {name: seq for name, seq in listed.items() if name not in applied})


def _read(path: Path) -> dict[str, int]:
    """Return the listed positions. They are 0 in the list of an earlier release, which has only names."""
    content = read_mark(path) or b"{}"
    try:
        listed: dict[str, int] | list[str] = msgspec.json.decode(content, type=dict[str, int] | list[str])
    except msgspec.DecodeError, UnicodeDecodeError:
        return {}
    return listed if isinstance(listed, dict) else dict.fromkeys(listed, 0)


def _write(path: Path, listed: Mapping[str, int]) -> None:
    if listed:
        replace_file(path, msgspec.json.encode(listed))
    else:
        path.unlink()
        sync_directory(path.parent)
