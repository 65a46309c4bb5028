"""``vbcast watch libvirt``."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from uuid import UUID

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.session import CommandSession, first_node_command
from txvbcast.watcher.sources import DEFAULT_URI

_PAIR = "GUEST=MEMBER"


@click.group()
def watch() -> None:
    """Announce the pauses of members' guests from their hypervisor."""


@watch.command(short_help="Announce the pauses that libvirt causes.")
@click.option("--uri", metavar="URI", default=DEFAULT_URI, help=f"The libvirt daemon. Default: {DEFAULT_URI}.")
@click.argument("pairs", metavar=f"{_PAIR}...", nargs=-1, required=True)
@first_node_command
def libvirt(session: CommandSession, uri: str, pairs: Sequence[str]) -> None:
    """Announce an absence whenever libvirt pauses, saves, dumps, snapshots or migrates a member's guest.

    Run this on each hypervisor. GUEST is a guest's UUID or name, and MEMBER is the member that runs in it. The watcher
    uses libvirt's read-only socket, and never delays a guest.

    It needs the permission announce for each member. Give all watchers tokens of the same user, in $VBCAST_TOKEN, so
    that they can end each other's absences. It finds the other nodes through those in --node.

    The watcher logs to stderr, and waits for libvirt and the cluster if they are unreachable. Stopping it ends no
    absence.
    """
    members = parse_pairs(pairs)
    if not uri.strip():
        raise click.BadParameter(f"expected a URI such as {DEFAULT_URI}", param_hint="--uri")
    try:
        import_module("libvirt")
    except ImportError as error:
        remedy = "with the Debian package, install python3-libvirt; otherwise see docs/adapters/libvirt.md"
        raise CommandError("bad-request", f"cannot load libvirt's Python module: {error}; {remedy}") from error
    from txvbcast.watcher.process import run  # imported late: it needs that module

    click.get_current_context().exit(run(session.nodes.all, uri, members))


def parse_pairs(pairs: Sequence[str]) -> dict[str, str]:
    """Return the member of each guest. A UUID is converted to libvirt's spelling.

    :raises click.BadParameter: if a pair is malformed, or a guest is listed twice.
    """
    members: dict[str, str] = {}
    for pair in pairs:
        guest, _, member = (each.strip() for each in pair.partition("="))
        if not guest or not member:
            raise click.BadParameter(f"expected a pair such as web1=node1, got {pair!r}", param_hint=_PAIR)
        with suppress(ValueError):
            guest = str(UUID(guest)) if "-" in guest else guest
        if guest in members:
            raise click.BadParameter(f"guest {guest!r} is listed twice; list it with one member", param_hint=_PAIR)
        members[guest] = member
    return members
