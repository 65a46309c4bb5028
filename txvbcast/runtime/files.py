"""Replace files atomically, and make files and directories durable."""

import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Final

_REWRITE_CHUNK_BYTES: Final = 1 << 20


def unique_draft(path: Path) -> Path:
    """Return a temporary name next to ``path`` that no other process uses."""
    return path.with_name(f"vbcast-{uuid.uuid4().hex}.part")


def fixed_draft(path: Path) -> Path:
    """Return the temporary name for a file that has a single writer, so that crashes leave at most one draft."""
    return path.with_name(f"{path.name}.new")


@contextmanager
def replacing(path: Path, draft: Path, mode: int = 0o600) -> Iterator[IO[bytes]]:
    """Create the file ``draft``. At the end of the block, sync it and rename it to ``path``.

    After an error, ``path`` is unchanged and the draft is removed. The rename is durable only after
    :func:`sync_directory`.

    :param mode: the mode of the new file, to which the umask applies.
    :raises OSError: the file cannot be written.
    """
    draft.unlink(missing_ok=True)
    try:
        with open(draft, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    except BaseException:
        with suppress(OSError):
            draft.unlink()
        raise


def replace_file(path: Path, content: bytes, mode: int = 0o600) -> None:
    """Replace a file that has a single writer, atomically and durably.

    :param mode: the mode of the new file, to which the umask applies.
    :raises OSError: the file cannot be written.
    """
    with replacing(path, fixed_draft(path), mode) as file:
        file.write(content)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the directory entries of ``directory`` durable.

    :raises OSError: the sync failed.
    """
    _sync(directory, os.O_DIRECTORY)


def sync_file(path: Path) -> None:
    """Make the contents of the file at ``path`` durable.

    :raises OSError: the sync failed.
    """
    _sync(path, 0)


def rewrite_and_sync(path: Path, start: int = 0, end: int | None = None) -> None:
    """Make a part of a file durable, even if an earlier sync of it failed. By default, the part is the whole file.

    After a failed sync, Linux keeps the data readable in the page cache but marks it as clean. Another sync would
    succeed without writing it, so the same bytes are written again first.

    :raises OSError: the file cannot be written or synced.
    """
    with path.open("r+b", buffering=0) as file:
        end = path.stat().st_size if end is None else end
        while data := os.pread(file.fileno(), min(_REWRITE_CHUNK_BYTES, end - start), start):
            start += os.pwrite(file.fileno(), data, start)
        os.fsync(file.fileno())


def _sync(path: Path, flags: int) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
