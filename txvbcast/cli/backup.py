"""``vbcast backup``, ``vbcast restore`` and ``vbcast verify``."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import IO, Any

import click

from txvbcast.cli.atomic_file import whole_file
from txvbcast.cli.backup_source import choose_source
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.http_client import STREAM_SILENCE_S
from txvbcast.cli.session import NODE_ID, CommandSession, json_command, node_command, printable
from txvbcast.config import Config
from txvbcast.config.file import load
from txvbcast.errors import ConfigError, StoreError
from txvbcast.node.backup_format import BackupHeader, mark_without_quorum, unpack
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.restore import refuse_used
from txvbcast.store.restore import restore as restore_to
from txvbcast.store.space import about_size
from txvbcast.store.verify import verify as verify_directory

#: So much of a file is read at once.
CHUNK_BYTES = 1 << 18

_WITHOUT_QUORUM = "Warning: this backup was taken without a quorum, so it may be stale and lack acknowledged writes."


@click.command(short_help="Back up the cluster's data to a file.")
@click.argument("file", metavar="FILE")
@node_command
def backup(session: CommandSession, file: str) -> None:
    """Back up the cluster's data to FILE, or to stdout (-).

    The backup comes from the first node in --node that a quorum confirms to be up to date. If there is none, it comes
    from the node that has applied the most, and both the output and the file say that it was taken without a quorum.

    The node keeps serving. The data are checked as they arrive, and FILE is replaced only when the backup is complete
    and on disk. FILE gets mode 0600.
    """
    if file == "-" and (sys.stdout is None or sys.stdout.isatty()):
        raise click.UsageError("a backup is no text for a terminal: name a FILE, or redirect stdout")
    source = choose_source(session.nodes.all)
    pieces = source.api.pieces("/v1/backup", STREAM_SILENCE_S)
    if not source.is_current and not source.checks_quorum:
        pieces = mark_without_quorum(pieces)
    if file == "-":
        title, size = _receive(pieces, sys.stdout.buffer)
        sys.stdout.buffer.flush()
        click.echo(_told("stdout", title, size), err=True)
        return
    try:
        with whole_file(file) as opened:
            title, size = _receive(pieces, opened)
    except OSError as error:
        detail = f"cannot write {file!r}: {error.strerror}"
        raise CommandError("output-failed", detail, code=ExitCode.OUTPUT_FAILED) from error
    session.emit({"file": file, "bytes": size, **_facts(title)}, _told(file, title, size))


@click.command(short_help="Make a new cluster of a backup.")
@click.argument("file", metavar="FILE", type=click.Path(exists=True, dir_okay=False, allow_dash=True))
@click.argument("directory", metavar="DIR", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option(
    "--node", "node_id", metavar="ID", type=NODE_ID, help="Whose data directory is written. Default: the first."
)
@json_command
def restore(file: str, directory: Path, node_id: int | None, as_json: bool) -> None:
    """Make a new cluster of the backup in FILE, or on stdin (-).

    DIR is what vbcast init has written for the new cluster, with any number of nodes, none of which has run. The data
    directory of one node is written. Then start all nodes: when every one is there the cluster goes on with the keys,
    versions and answers that the backup has. The key-value store's revision jumps ahead and its history counts as
    compacted, so fencing tokens keep rising.

    Nothing is overwritten. If FILE is damaged, or this is interrupted, nothing is restored, and it can be run again.
    """
    config = _config(directory, node_id)
    try:
        with _opened(file) as opened:
            title = restore_to(_pieces(opened), config)
    except StoreError as error:
        raise _refused(f"{file} is not restored: {error}") from error
    if as_json:
        click.echo(json.dumps({"data_dir": str(config.data_dir), "node_id": config.node_id, **_facts(title)}))
        return
    click.echo(printable(f"{config.data_dir} has {_as_of(title)}.") + _warning(title))
    click.echo(f"Start all nodes of the new cluster: it goes on when every one is there ({len(config.members)}).")


@click.command(short_help="Look for damage in a backup or a data directory.")
@click.argument("path", metavar="PATH", type=click.Path(exists=True, path_type=Path))
@json_command
def verify(path: Path, as_json: bool) -> None:
    """Read every byte of a backup, or of the data directory of a node, which may be running.

    The first damage is told with its place, and the exit code is 1 then. Nothing is changed.
    """
    try:
        facts, text = _verify_directory(path) if path.is_dir() else _verify_backup(path)
    except StoreError as error:
        told = str(error) if str(error).startswith(str(path)) else f"{path}: {error}"
        raise CommandError("damaged", told, code=ExitCode.REFUSED) from error
    click.echo(json.dumps({"path": str(path), **facts}) if as_json else f"{printable(str(path))} is in order: {text}")


def _verify_directory(path: Path) -> tuple[dict[str, Any], str]:
    found = verify_directory(path)
    facts = {"cluster_id": found.cluster_id, "node_id": found.node_id, "state_seq": found.state_seq, "seq": found.seq}
    state = f"a state as of seq {found.state_seq}, and " if found.state_seq else ""
    return facts, f"data of node {found.node_id}: {state}the log up to seq {found.seq}"


def _verify_backup(path: Path) -> tuple[dict[str, Any], str]:
    with _opened(str(path)) as file:
        title = _check(_pieces(file))
    return _facts(title), printable(_as_of(title)) + _warning(title)


# --- what they share -------------------------------------------------------------------------------


def _receive(pieces: Iterable[bytes], out: IO[bytes]) -> tuple[BackupHeader, int]:
    """Write a backup as it comes, and check it; what it is, and its size."""
    size = 0

    def written() -> Iterator[bytes]:
        nonlocal size
        for piece in pieces:
            out.write(piece)
            size += len(piece)
            yield piece

    try:
        return _check(written()), size
    except StoreError as error:
        raise _refused(f"what the node has sent is of no use: {error}; ask another node") from error
    except CommandError as failed:
        if not size:
            raise
        raise failed.saying(f"{failed.message}; the backup is not complete, and the node's log says why") from failed


def _check(pieces: Iterable[bytes]) -> BackupHeader:
    contents = unpack(pieces)
    title = next(contents)
    assert isinstance(title, BackupHeader)
    for _ in contents:
        pass
    return title


def _opened(file: str) -> Any:
    if file == "-":
        if sys.stdin is None:
            raise click.UsageError("the backup is to come from stdin, which is closed")
        return nullcontext(sys.stdin.buffer)
    return open(file, "rb")


def _pieces(file: IO[bytes]) -> Iterator[bytes]:
    try:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")
    except OSError as error:
        raise StoreError(f"the backup cannot be read: {error.strerror}") from error


def _refused(detail: str) -> CommandError:
    return CommandError("refused", detail, code=ExitCode.REFUSED)


def _config(directory: Path, node_id: int | None) -> Config:
    """Of the node that is to have the data.

    :raises CommandError: this is no new cluster.
    """
    if (directory / DATABASE_NAME).exists():
        raise _refused(
            f"{directory} is the data directory of a node; name the directory that 'vbcast init' has written"
        )
    files = sorted(directory.glob("node*.yaml"))
    if not files:
        raise _refused(f"{directory} has no node1.yaml: make a new cluster there with 'vbcast init'")
    try:
        configs = {config.node_id: config for config in map(load, files)}
        for config in configs.values():
            refuse_used(config)
    except (ConfigError, StoreError) as error:
        raise _refused(str(error)) from error
    if node_id is not None and node_id not in configs:
        known = ", ".join(map(str, sorted(configs)))
        raise click.BadParameter(f"{directory} has no node {node_id}; there are: {known}", param_hint="--node")
    return configs[node_id or min(configs)]


def _facts(title: BackupHeader) -> dict[str, Any]:
    facts = {"seq": title.seq, "cluster": title.cluster_name, "cluster_id": title.cluster_id}
    stale = {"without_quorum": True} if title.without_quorum else {}
    return {**facts, "made_by": title.node_id, "made": title.made_unix_s, **stale}


def _as_of(title: BackupHeader) -> str:
    made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(title.made_unix_s))
    return f"cluster {title.cluster_name} as of seq {title.seq}, backed up from node {title.node_id} at {made}"


def _told(file: str, title: BackupHeader, size: int) -> str:
    return printable(f"{file}: {about_size(size)}: {_as_of(title)}") + _warning(title)


def _warning(title: BackupHeader) -> str:
    return f"\n{_WITHOUT_QUORUM}" if title.without_quorum else ""
