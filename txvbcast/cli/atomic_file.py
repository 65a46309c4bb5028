"""Files that are there as a whole or not at all."""

from __future__ import annotations

import errno
import os
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from txvbcast.store.directory import sync_directory
from txvbcast.store.private_files import open_private


@contextmanager
def whole_file(name: str, keep_mode: bool = False) -> Iterator[IO[bytes]]:
    """A file to write to, which takes the name when the block has ended well; until then that stays what it is.

    :param keep_mode: copy the mode of the existing file.  Otherwise the mode is 0600, whatever the umask.
    :raises OSError: it cannot be written.
    """
    if os.path.exists(name) and not os.path.isfile(name):
        with open(name, "wb") as device:  # or a pipe: nothing may take its place
            yield device
        return
    path = Path(name).resolve()  # a symbolic link goes on leading to it
    draft = path.with_name(f"vbcast-{uuid.uuid4().hex}.part")
    try:
        with open(draft, "xb", opener=open_private) as file:
            if keep_mode:
                shutil.copymode(path, draft)
            yield file
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
        _keep_name(path.parent)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise


def _keep_name(directory: Path) -> None:
    """Make the new name durable, too, if the file system can do that and this user may read the directory."""
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise
