"""``vbcast check-config``: validate a node's configuration file."""

import json
from pathlib import Path

import click

from txvbcast.actions.machine import action_problems
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import json_command
from txvbcast.errors import ConfigError
from txvbcast.node.processes.hooks import hook_problems
from txvbcast.runtime.text import printable
from txvbcast.security import etcd_credentials
from txvbcast.security.expiry import client_hosts, host_warnings, now
from txvbcast.security.renewal import load_renewable
from txvbcast.service import Service


@click.command("check-config")
@click.argument("file", metavar="FILE", type=click.Path(path_type=Path))
@json_command
def check_config(file: Path, as_json: bool) -> None:
    """Check whether a node could start with the configuration in FILE.

    Reports the same errors as a node's startup, with file, line and key, including errors in plugins and their options.
    Exits with 1 if there are any. A missing program of a hook or an action is only a warning, as is a certificate that
    expires soon or lacks the node's address. Nothing is started or modified, and the node may be running.

    Relative paths, such as those of the certificates, start at the directory of FILE. To check a new configuration
    before it is in place, put it into the node's directory under another name.
    """
    try:
        config = Service.from_config(file).config
    except ConfigError as error:
        raise CommandError("refused", str(error), code=ExitCode.REFUSED) from error
    warnings = hook_problems(config.hooks) + action_problems(config.actions)
    if (credentials := load_renewable(config)) is not None:
        warnings += [*credentials.warnings(now()), *host_warnings(credentials, client_hosts(config))]
        warnings += etcd_credentials.warnings(config, etcd_credentials.load(config), now())
    if as_json:
        details = {"node_id": config.node_id, "cluster": config.cluster_name, "warnings": warnings}
        click.echo(json.dumps({"file": str(file), **details}))
        return
    for warning in warnings:
        click.echo(printable(f"{file}: warning: {warning}"), err=True)
    identity = f"node {config.node_id} ({config.node_name}) of cluster {config.cluster_name}"
    click.echo(printable(f"{file} is valid: {identity}"))
