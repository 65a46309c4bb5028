"""Rename the files of a former node, so that they are kept but no longer used."""

import errno
import time
from collections.abc import Iterable
from pathlib import Path

from txvbcast.runtime.links import pinned
from txvbcast.runtime.paths import exists, is_dir
from txvbcast.store.directory import node_files


def set_aside(paths: Iterable[Path]) -> list[Path]:
    """Rename those of the files and directories that exist to ``NAME.old-TIME``, and return their new paths.

    A mount point cannot be renamed, so its files move into a folder of that name within it.
    """
    suffix = time.strftime(".old-%Y%m%d-%H%M%S", time.gmtime())
    return [_set_aside(path, path.name + suffix) for path in paths if exists(path)]


def _set_aside(path: Path, name: str) -> Path:
    from txvbcast.store.database import DATABASE_NAME  # imported late: slow to load

    if not (is_dir(path) and path.is_mount()):
        try:
            with pinned(path.parent) as parent:
                (parent / path.name).rename(parent / name)
            return path.with_name(name)
        except OSError as error:
            if error.errno != errno.EBUSY or not is_dir(path):  # a bind mount is recognized only by this error
                raise
    with pinned(path) as volume, pinned(path / name, 0o700) as folder:
        # The database moves first, so that a node never starts from a part of its files.
        for each in sorted(node_files(volume), key=lambda each: each != DATABASE_NAME):
            (volume / each).rename(folder / each)
    return path / name
