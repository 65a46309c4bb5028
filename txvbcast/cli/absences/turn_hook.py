"""``vbcast hook libvirt-turn``: the libvirt hook that makes members' guests migrate one at a time.

Its standard output must stay empty, because libvirt would take it for the guest's new domain XML.
"""

import json
import os
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.absences.hook_script import domain_xml, install_script, warn
from txvbcast.cli.absences.installation import own_program
from txvbcast.cli.absences.turn import Turn, pass_to_watcher, wait_for_turn
from txvbcast.cli.connection.failover import apis
from txvbcast.cli.session import DURATION, NODE_VARIABLE, CommandSession, first_node_command, json_command
from txvbcast.config.units import format_duration

SETTINGS_AT: Final = "/etc/txvbcast-watch/libvirt.env"
INSTALL_AT: Final = "/etc/libvirt/hooks/qemu.d/vbcast-turn"

_BEFORE: Final = '[ "$2 $3" = "migrate begin" ] || exit 0\n'
_ON_FAILURE: Final = """\
# A guest is nobody's member if the settings have neither its name nor its UUID.
uuid=$(sed -n 's|.*<uuid>\\(.*\\)</uuid>.*|\\1|p')
if listed=$(grep -v '^[#;]' {settings}); then
    case "$listed" in
        *[![:alnum:]._-]"$1"[=\\"\\']*) ;;
        *) [ -z "$uuid" ] || printf %s "$listed" | grep -qiF -e "$uuid" || rejects=false ;;
    esac
elif [ $? -eq 1 ] || [ ! -e {settings} ]; then
    rejects=false
fi
"""


@click.command(name="libvirt-turn", short_help="Make members' guests migrate one at a time.")
@click.option("--wait", type=DURATION, default="5m", show_default=True, help="Maximum time to wait for the turn.")
@click.option("--veto", is_flag=True, help="Reject a listed guest that does not get its turn.")
@click.option("--veto-status", type=int, default=int(ExitCode.REFUSED), hidden=True, help="Exit status for a veto.")
@click.option(
    "--settings",
    type=click.Path(path_type=Path),
    default=SETTINGS_AT,
    show_default=True,
    help="The watcher's settings.",
)
@click.option("--install", is_flag=True, help="Install a hook script with these options, instead of running.")
@click.option(
    "--path", type=click.Path(path_type=Path), default=INSTALL_AT, show_default=True, help="Script path for --install."
)
@click.argument("arguments", nargs=-1, metavar="[GUEST OPERATION SUBOPERATION EXTRA]")
@json_command
def libvirt_turn(
    wait: float,
    veto: bool,
    veto_status: int,
    settings: Path,
    install: bool,
    path: Path,
    arguments: tuple[str, ...],
    as_json: bool,
) -> int:
    """Act as libvirt's QEMU hook: make an incoming migration of a member's guest wait for its turn.

    Install it on each hypervisor that runs vbcast watch libvirt. It takes the guests, the nodes and the credentials
    from the watcher's settings. If the turn does not come or the cluster has no quorum, the guest passes, unless
    --veto is given. Errors go to stderr and syslog.
    """
    if install:
        _load_settings(settings)
        _nodes()  # a wrong setting must show now, because the hook would let every guest pass
        options = ["--settings", str(settings.absolute()), "--wait", format_duration(wait)]
        on_failure = _ON_FAILURE.format(settings=shlex.quote(str(settings.absolute())))
        message = install_script(path, "libvirt-turn", options, veto, _BEFORE, on_failure)
        click.echo(json.dumps({"path": str(path)}) if as_json else message)
        return ExitCode.DONE
    if len(arguments) != 4:
        raise click.UsageError("expected libvirt's four hook arguments: GUEST OPERATION SUBOPERATION EXTRA")
    guest, operation, suboperation, _ = arguments
    if (operation, suboperation) != ("migrate", "begin"):
        return ExitCode.DONE
    member = None
    try:
        members = _load_settings(settings)
        member = members.get(domain_xml().findtext("uuid") or "") or members.get(guest)
        if member is not None and (turn := wait_for_turn(_nodes(), member, wait)):
            _hold_in_background(turn)
    except CommandError as failed:
        if veto and member is not None:  # without the settings, the guest may be nobody's member
            warn(f"{guest} was rejected, because it did not get its turn: {failed.message}")
            return veto_status
        warn(f"{guest} migrates without its turn: {failed.message}")
    return ExitCode.DONE


@click.command(name="pass-turn", hidden=True)
@click.argument("key")
@first_node_command
def pass_turn(session: CommandSession, key: str) -> None:
    """Hold a migration's turn until the watcher has announced that migration."""
    pass_to_watcher(Turn(key, session.nodes.all))


def _hold_in_background(turn: Turn) -> None:
    """Start ``pass-turn`` detached, because the watcher sees the migration only after the hook has exited."""
    nodes, nothing = ",".join(api.address for api in turn.nodes), subprocess.DEVNULL
    command = [own_program(), "hook", "pass-turn", "--node", nodes, turn.key]
    subprocess.Popen(command, stdin=nothing, stdout=nothing, stderr=nothing, start_new_session=True)


def _load_settings(path: Path) -> Mapping[str, str]:
    """Copy the watcher's nodes and credentials into the environment, and return the member of each listed guest.

    :raises CommandError: if the file is unreadable or malformed, or lists no guest.
    """
    # Imported late, so that the other hooks start without them.
    from txvbcast.cli.watch import libvirt, parse_pairs
    from txvbcast.config.file import read_bytes
    from txvbcast.deploy.etcd_flags import assignments
    from txvbcast.errors import ConfigError

    try:
        variables = dict(assignments(path, read_bytes(path).decode("utf-8-sig", "surrogateescape")))
    except ConfigError as error:
        problem = str(error).partition(", got ")[0]  # the rest may quote the token
        raise CommandError("bad-request", f"cannot use the watcher's settings: {problem}") from error
    os.environ.update({name: value for name, value in variables.items() if name.startswith("VBCAST_")})
    if not variables.get("WATCH", "").strip():
        raise CommandError("bad-request", f"{path}: WATCH lists no guest; expected pairs such as web1=node1")
    try:
        arguments = libvirt.make_context("watch libvirt", shlex.split(variables["WATCH"])).params
        os.environ[NODE_VARIABLE] = arguments["node"] or os.environ.get(NODE_VARIABLE, "")
        return parse_pairs(arguments["pairs"])
    except ValueError as error:
        raise CommandError("bad-request", f"{path}: WATCH: {error}") from error
    except click.UsageError as error:
        raise CommandError("bad-request", f"{path}: WATCH: {error.format_message()}") from error


def _nodes() -> list[Api]:
    try:
        return apis(os.environ.get(NODE_VARIABLE) or None)
    except ValueError as error:
        raise CommandError("bad-request", f"{NODE_VARIABLE}: {error}") from error
