"""The options that the commands for a host's node share."""

from pathlib import Path
from typing import Final

import click

from txvbcast.config.addresses import check_host

PORT: Final = click.IntRange(1, 65535 - 3)


home_option: Final = click.option(
    "--home",
    metavar="DIR",
    type=click.Path(path_type=Path),
    envvar="VBCAST_HOME",
    help="Directory of this host's node. Default: $VBCAST_HOME; /etc/txvbcast with the Debian package or --systemd; "
    "otherwise ~/.local/share/txvbcast.",
)
start_option: Final = click.option(
    "--no-start", is_flag=True, help="Do not start the service, for example to edit the configuration."
)
systemd_option: Final = click.option(
    "--systemd", is_flag=True, help="Without the Debian package, as root: install and start the same service."
)
platform_option: Final = click.option(
    "--setup-platform", is_flag=True, help="Also run vbcast platform setup, so that this host's pauses are announced."
)
if_missing_option: Final = click.option(
    "--if-missing", is_flag=True, help="If this host already has the requested node, change nothing and succeed."
)


def _listen_host(context: click.Context, option: click.Parameter, given: str | None) -> str:
    if given is None:
        return ""
    host = given[1:-1] if given.startswith("[") and given.endswith("]") else given
    try:
        check_host(host)
    except ValueError as error:
        raise click.BadParameter(f"{error}; expected an address without a port, such as 0.0.0.0") from error
    return host


listen_option: Final = click.option(
    "--listen",
    metavar="L",
    callback=_listen_host,
    help="Address to listen on, such as 0.0.0.0, if H is a NAT or floating address. Default: H.",
)
