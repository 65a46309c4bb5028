"""Read a file that holds a backup or an etcd snapshot."""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import IO, TYPE_CHECKING, Any

import click

from txvbcast.api.etcd.dbfile.reader import HEAD_BYTES, is_snapshot, open_snapshot
from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.cli.backups.backup_report import as_of, header_details, header_warnings
from txvbcast.cli.input_files import peek, seekable
from txvbcast.errors import StoreError
from txvbcast.node.formats.backup_format import BackupHeader
from txvbcast.runtime.text import printable

if TYPE_CHECKING:
    from txvbcast.cli.backups.backup_from_etcd import EtcdImport
    from txvbcast.config import Config

#: Number of bytes read from a file at a time.
CHUNK_BYTES = 1 << 18


@contextmanager
def read_backup(
    name: str,
    get_config: Callable[[], Config | None] = lambda: None,
    checks_hash: bool = True,
    examines: bool = False,
) -> Iterator[tuple[Iterator[bytes], EtcdImport | None, BackupOrigin]]:
    """Provide the chunks of the backup in a file. If the file is an etcd snapshot, also provide its conversion.

    :param get_config: returns the configuration of the node that an etcd snapshot is for, if any.
    :param examines: whether to read a backup beforehand, to find its origin. A pipe is then copied to a file.
    """
    with ExitStack() as stack:
        from_etcd, origin = None, BackupOrigin()
        try:
            head, file = peek(stack.enter_context(_opened(name)), HEAD_BYTES)
            if is_snapshot(head):
                # Imported late: the conversion loads the store and Twisted, which doubles the time of a verification.
                from txvbcast.cli.backups.backup_from_etcd import EtcdImport

                config = get_config()
                snapshot = stack.enter_context(open_snapshot(stack.enter_context(seekable(file)), checks_hash))
                from_etcd = EtcdImport(snapshot, config)
                origin = BackupOrigin.of_etcd(snapshot)
            elif examines:
                file = stack.enter_context(seekable(file))
                origin = BackupOrigin.of_backup(_from_start(file))
                file.seek(0)
        except OSError as error:
            raise StoreError(f"cannot read the backup: {error.strerror}") from error
        yield _chunks(file) if from_etcd is None else from_etcd.backup(), from_etcd, origin


def describe(header: BackupHeader, from_etcd: EtcdImport | None, end: str = "") -> tuple[dict[str, Any], str]:
    """Describe what :func:`read_backup` has read, as JSON and as text."""
    if from_etcd is None:
        return header_details(header), printable(as_of(header)) + end + header_warnings(header)
    return from_etcd.to_json(), "\n".join(map(printable, from_etcd.describe()))


def _opened(file: str) -> Any:
    if file == "-":
        if sys.stdin is None:
            raise click.UsageError("cannot read the backup: stdin is closed")
        return nullcontext(sys.stdin.buffer)
    return open(file, "rb")


def _from_start(file: IO[bytes]) -> Iterator[bytes]:
    file.seek(0)
    return _chunks(file)


def _chunks(file: IO[bytes]) -> Iterator[bytes]:
    try:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")
    except OSError as error:
        raise StoreError(f"cannot read the backup: {error.strerror}") from error
