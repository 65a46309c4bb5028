"""The output files of commands, which may be devices, pipes or symbolic links."""

import errno
import os
import signal
import stat
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

import click

from txvbcast.runtime.files import replacing, sync_directory, unique_draft
from txvbcast.runtime.links import open_target, pinned_target


def output_name(name: str) -> str:
    """Check the name of a command's output file. Return it, or ``-`` for any name of stdout, such as ``/dev/stdout``.

    :raises click.UsageError: if only a directory can have that name.
    """
    if os.path.basename(name) in ("", "."):  # Path would drop this ending, and so name another file
        raise click.UsageError(f"cannot write {name!r}: expected the name of a file, not of a directory")
    with suppress(OSError):
        found = os.stat(name)
        if os.path.samestat(found, os.fstat(1)) and not os.path.samestat(found, os.stat(os.devnull)):
            return "-"
    return name


def second_output(ctx: click.Context, parameter: click.Parameter, name: str | None) -> Path | None:
    """Check the file of an option whose command also prints a report. This is a callback for click."""
    if name is not None and output_name(name) == "-":
        raise click.BadParameter(f"cannot write {name!r}, because stdout gets the report; specify a file")
    return None if name is None else Path(name)


@contextmanager
def atomic_write(name: str, keep_mode: bool = False) -> Iterator[IO[bytes]]:
    """Open a temporary file that replaces the file ``name`` if the block exits without an exception.

    Devices and pipes are written directly.

    :param keep_mode: copy the mode and the owner of the existing file. Otherwise the mode is 0600, whatever the umask.
    :raises OSError: if the file cannot be written.
    """
    if os.path.exists(name) and not os.path.isfile(name):
        with open(name, "wb", opener=open_target) as device:  # a device or pipe must not be replaced
            yield device
        return
    with pinned_target(Path(name)) as path:  # replace the target of a symbolic link, not the link
        draft = unique_draft(path)
        with _removed_if_terminated(draft), replacing(path, draft) as file:
            if keep_mode and stat.S_ISREG((before := path.lstat()).st_mode):
                with suppress(PermissionError):  # only root can give a file to another user
                    os.fchown(file.fileno(), before.st_uid, before.st_gid)
                os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode))
            yield file
        _sync_rename(path.parent)


@contextmanager
def data_file(name: str) -> Iterator[IO[bytes]]:
    """Like :func:`atomic_write`, for a backup or an export. A new file gets mode 0600.

    An existing file keeps the access of its owner and group, unless another user owns it or anybody can write to it.
    Other users lose their access.
    """
    with atomic_write(name) as file:
        yield file
        with suppress(OSError), pinned_target(Path(name)) as path:  # the file then stays private
            before = path.lstat()
            if stat.S_ISREG(before.st_mode) and before.st_uid == os.geteuid() and not before.st_mode & stat.S_IWOTH:
                os.fchown(file.fileno(), -1, before.st_gid)
                os.fchmod(file.fileno(), before.st_mode & 0o770)


@contextmanager
def _removed_if_terminated(path: Path) -> Iterator[None]:
    """Remove ``path`` if SIGTERM or SIGHUP terminates the process during the block."""

    def terminate(number: int, frame: object) -> None:
        path.unlink(missing_ok=True)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
        raise SystemExit(128 + number)  # the first process of a container survives the signal

    numbers = (signal.SIGTERM, signal.SIGHUP) if threading.current_thread() is threading.main_thread() else ()
    fatal = [number for number in numbers if signal.getsignal(number) is signal.SIG_DFL]
    for number in fatal:
        signal.signal(number, terminate)
    try:
        yield
    finally:
        for number in fatal:
            signal.signal(number, signal.SIG_DFL)


def _sync_rename(directory: Path) -> None:
    """Make the rename durable, if the file system supports that and this user can read the directory."""
    try:
        sync_directory(directory)
    except OSError as error:
        if error.errno not in (errno.EACCES, errno.EINVAL, errno.ENOTSUP):
            raise
