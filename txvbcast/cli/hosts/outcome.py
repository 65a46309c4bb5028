"""The last step of ``vbcast create``, ``vbcast join`` and ``vbcast restore``: start the node, and print the result."""

import json

import click

from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.node_service import service_name, start_command, start_service
from txvbcast.cli.platform.summary import of_new_node
from txvbcast.config import Config
from txvbcast.config.quota import check_quota
from txvbcast.runtime.memory import memory_limit_bytes
from txvbcast.runtime.text import printable


def start_and_report(
    host: Host,
    config: Config,
    no_start: bool,
    as_json: bool,
    summary: str,
    next_step: str,
    setup_platform: bool = False,
    **details: object,
) -> None:
    """Start a newly installed node if it is a service, and print the result of the command.

    :param summary: the first lines of the output.
    :param next_step: the last line of the output.
    :param setup_platform: whether to run ``vbcast platform setup``.
    :param details: further fields of the JSON output.
    """
    assert config.file is not None
    warn_about_quota(config)
    is_started = not no_start and start_service(host, config)
    if as_json:
        node = {"node_id": config.node_id, "data_dir": str(config.data_dir)}
        state = {"started": is_started, "platform": of_new_node(config, setup_platform, lambda text: None)}
        click.echo(json.dumps({**details, "file": str(config.file), **node, **state}))
        return
    click.echo(f"{summary}\nConfiguration: {printable(str(config.file))}")
    if is_started:
        click.echo(f"Started the service {service_name(config)}.")
    else:
        click.echo(f"Start the node with:\n  {start_command(host, config)}")
    of_new_node(config, setup_platform, click.echo)
    click.echo(next_step)


def report_existing(config: Config, setup_platform: bool, as_json: bool) -> None:
    """Print the result of ``--if-missing`` on a host that already has the node, and set up its platform if asked."""
    say = (lambda text: None) if as_json else click.echo
    details = {"platform": of_new_node(config, True, say)} if setup_platform else {}
    is_changed = setup_platform and bool(details["platform"]["changes"])
    if as_json:
        node = {"file": str(config.file), "node_id": config.node_id, "data_dir": str(config.data_dir)}
        click.echo(json.dumps({**node, **details, "started": False, "changed": is_changed}))
    else:
        text = f"This host is already node {config.node_id} of cluster {config.cluster_name}"
        click.echo(printable(f"{text}; nothing {'else ' * is_changed}was changed."))


def warn_about_quota(config: Config) -> None:
    """Warn if the node's key-value stores would not fit in this host's memory when they are full."""
    stores = 0 if config.protocol.witness else sum(each.plugin == "kv" for each in config.resource_managers)
    if warning := check_quota(config.kv.quota_bytes, config.kv.history_bytes, stores, memory_limit_bytes()):
        click.echo(f"Warning: {warning}", err=True)
