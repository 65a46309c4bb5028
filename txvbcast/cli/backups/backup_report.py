"""Check and describe a backup, for the commands that write and read one."""

import time
from collections.abc import Iterable
from typing import Any

import click
from msgspec.structs import asdict

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.node.formats.backup_format import BackupHeader, Decode, unpack
from txvbcast.runtime.text import printable

_WITHOUT_QUORUM = "Warning: this backup was taken without a quorum, so it may be stale and lack acknowledged writes."


def warn(warnings: Iterable[str]) -> None:
    """Print warnings on stderr."""
    for warning in warnings:
        click.echo(printable(f"Warning: {warning}."), err=True)


def check_backup(chunks: Iterable[bytes], decode: Decode = unpack) -> BackupHeader:
    """Decode a whole backup, and return its header.

    :raises StoreError: if the backup is corrupt.
    """
    contents = decode(chunks)
    header = next(contents)
    assert isinstance(header, BackupHeader)
    for _ in contents:
        pass
    return header


def refused(detail: str) -> CommandError:
    """Return the error for a backup that cannot be used."""
    return CommandError("refused", detail, code=ExitCode.REFUSED)


def header_details(header: BackupHeader) -> dict[str, Any]:
    """Describe a backup as JSON."""
    details = {"seq": header.seq, "cluster": header.cluster_name, "cluster_id": header.cluster_id}
    stale = {"without_quorum": True} if header.without_quorum else {}
    caveats = {key: list(names) for key, names in asdict(header.caveats).items() if names}
    return {**details, "made_by": header.node_id, "made": header.made_unix_s, **stale, **caveats}


def as_of(header: BackupHeader) -> str:
    """Describe a backup's cluster, position and time."""
    made = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(header.made_unix_s))
    return f"cluster {header.cluster_name} as of seq {header.seq}, backed up from node {header.node_id} at {made}"


def header_warnings(header: BackupHeader) -> str:
    """Return a further line for each weakness that a backup has recorded."""
    lines = (printable(f"Warning: {warning}.") for warning in header.caveats.warnings())
    return quorum_warning(header) + "".join(f"\n{line}" for line in lines)


def quorum_warning(header: BackupHeader) -> str:
    """Return a further line for a backup that was taken without a quorum, and otherwise an empty string."""
    return f"\n{_WITHOUT_QUORUM}" if header.without_quorum else ""
