"""Quarantine a data directory, so that no node starts from it again."""

from pathlib import Path

from txvbcast.errors import StoreError
from txvbcast.runtime.files import sync_directory, sync_file
from txvbcast.store.database import store_errors
from txvbcast.store.marks import read_mark

#: The marker file in a quarantined data directory.  It holds the reason.
QUARANTINE_NAME = "condemned"

_AFTER_QUARANTINE = "move the data directory away and keep it, then start the node to recover from the other members"


def quarantine(directory: Path, reason: str) -> None:
    """Write a marker file with ``reason`` into the data directory ``directory``, so that no node starts from it again.

    :raises StoreError: the marker cannot be written.
    """
    path = directory / QUARANTINE_NAME
    with store_errors(path):
        path.touch(mode=0o600)
        path.write_text(f"{reason}\n", "utf-8")
        sync_file(path)
        sync_directory(directory)


def reject_quarantined(directory: Path) -> None:
    """Raise StoreError if ``directory`` is quarantined, or its mark cannot be read."""
    if (content := read_mark(directory / QUARANTINE_NAME)) is not None:
        reason = content.decode("utf-8", "replace").strip()
        raise StoreError(f"{directory} is quarantined: {reason}; {_AFTER_QUARANTINE}")
