"""``vbcast new-disk``: for a data directory that was set back in a way that its node cannot notice."""

from __future__ import annotations

import json
from pathlib import Path

import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command, printable
from txvbcast.errors import StoreError
from txvbcast.store.sqlite import draw_disk_id


@click.command(short_help="Say that a data directory was restored or copied.")
@click.argument("data_dir", metavar="DATA_DIR", type=click.Path(path_type=Path))
@json_command
def new_disk(data_dir: Path, as_json: bool) -> None:
    """Say that the data directory of a stopped node was restored or copied.

    It may then lack what the node has promised to the others since. With a new disk id the cluster does not count on
    that, and takes the node in anew at its next start; the log in DATA_DIR is kept.

    A node notices by itself that its files were copied, or restored as new ones. Run this before the node starts if a
    whole disk or machine was set back to a snapshot, or an older state was written over the files. Run it as the user
    who runs the node.
    """
    try:
        disk_id, was = draw_disk_id(data_dir)
    except StoreError as error:
        raise CommandError("refused", str(error), code=ExitCode.REFUSED) from error
    if as_json:
        click.echo(json.dumps({"data_dir": str(data_dir), "disk_id": disk_id, "was": was.split()}))
        return
    click.echo(f"{printable(str(data_dir))} has the new disk id {disk_id}; its log is kept.")
    click.echo("Start the node: the cluster takes it in anew.")
