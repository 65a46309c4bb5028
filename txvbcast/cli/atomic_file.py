"""Atomic file replacement."""

from __future__ import annotations

import errno
import os
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from txvbcast.store.directory import sync_directory
from txvbcast.store.private_files import open_private


@contextmanager
def atomic_write(name: str, keep_mode: bool = False) -> Iterator[IO[bytes]]:
    """Open a temporary file that replaces the file ``name`` if the block exits without an exception.

    Devices and pipes are written directly.

    :param keep_mode: copy the mode and the owner of the existing file. Otherwise the mode is 0600, whatever the umask.
    :raises OSError: if the file cannot be written.
    """
    if os.path.exists(name) and not os.path.isfile(name):
        with open(name, "wb") as device:  # a device or pipe must not be replaced
            yield device
        return
    path = Path(name).resolve()  # replace the target of a symbolic link, not the link
    draft = path.with_name(f"vbcast-{uuid.uuid4().hex}.part")
    try:
        with open(draft, "xb", opener=open_private) as file:
            if keep_mode:
                before = path.stat()
                with suppress(PermissionError):  # only root can give a file to another user
                    os.fchown(file.fileno(), before.st_uid, before.st_gid)
                shutil.copymode(path, draft)
            yield file
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
        _sync_rename(path.parent)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def _sync_rename(directory: Path) -> None:
    """Make the rename durable, if the file system supports that and this user can read the directory."""
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise
