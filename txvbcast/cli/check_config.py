"""``vbcast check-config``: what a node would say to its configuration."""

from __future__ import annotations

import json
from pathlib import Path

import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command, printable
from txvbcast.errors import ConfigError
from txvbcast.node.hooks import flaws
from txvbcast.service import Service


@click.command("check-config", short_help="Say whether a node could start with a configuration.")
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@json_command
def check_config(file: Path, as_json: bool) -> None:
    """Say whether a node could start with the configuration in FILE.

    Everything that is wrong is told as at a start, with file, line and key, plugins and their options included. The
    exit code is then 1. A hook's program that is not there is told too, as a warning: the node starts without it.
    Nothing is started or changed, and the node may be running.
    """
    try:
        config = Service.from_config(file).config
    except ConfigError as error:
        raise CommandError("refused", str(error), code=ExitCode.REFUSED) from error
    warnings = flaws(config.hooks)
    if as_json:
        facts = {"node_id": config.node_id, "cluster": config.cluster_name, "warnings": warnings}
        click.echo(json.dumps({"file": str(file), **facts}))
        return
    for warning in warnings:
        click.echo(printable(f"{file}: warning: {warning}"), err=True)
    whom = f"node {config.node_id} ({config.node_name}) of cluster {config.cluster_name}"
    click.echo(printable(f"{file} is in order: {whom}"))
