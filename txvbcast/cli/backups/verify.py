"""``vbcast verify``."""

import json
from pathlib import Path
from typing import Any

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.backups.backup_file import describe, read_backup
from txvbcast.cli.backups.backup_report import check_backup
from txvbcast.cli.session import json_command
from txvbcast.errors import StoreError
from txvbcast.runtime.paths import is_dir
from txvbcast.runtime.text import printable


@click.command()
@click.argument("path", metavar="PATH", type=click.Path(exists=True, path_type=Path))
@json_command
def verify(path: Path, as_json: bool) -> None:
    """Check every byte of a backup, an etcd snapshot or a node's data directory. The node may be running.

    If there is corruption, the command reports the first corrupt position and exits with 1. Nothing is modified.
    """
    try:
        details, text = _verify_directory(path) if is_dir(path) else _verify_backup(path)
    except StoreError as error:
        detail = str(error) if str(error).startswith(str(path)) else f"{path}: {error}"
        raise CommandError("damaged", detail, code=ExitCode.REFUSED) from error
    click.echo(json.dumps({"path": str(path), **details}) if as_json else f"{printable(str(path))} is intact: {text}")


def _verify_directory(path: Path) -> tuple[dict[str, Any], str]:
    from txvbcast.store.verify import verify as verify_directory  # imported late: a backup needs none of the store

    found = verify_directory(path)
    details = {"cluster_id": found.cluster_id, "node_id": found.node_id, "state_seq": found.state_seq, "seq": found.seq}
    snapshot = f"snapshot at seq {found.state_seq}, and " if found.state_seq else ""
    return details, f"data of node {found.node_id}: {snapshot}log up to seq {found.seq}"


def _verify_backup(path: Path) -> tuple[dict[str, Any], str]:
    with read_backup(str(path)) as (chunks, from_etcd, _):
        return describe(check_backup(chunks), from_etcd)
