"""``vbcast watch``."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any
from uuid import UUID

import click

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.session import CommandSession, first_node_command
from txvbcast.watcher.sources import DEFAULT_URI

_PAIR = "GUEST=MEMBER"

_pairs_argument = click.argument("pairs", metavar=f"{_PAIR}...", nargs=-1, required=True)
_url_option = click.option("--url", metavar="URL", required=True, help="The platform's API, as https://HOST:PORT.")
_token_option = click.option("--token-file", metavar="FILE", required=True, help="Absolute path of the API's token.")
_ca_option = click.option("--ca-file", metavar="FILE", help="Absolute path of the API's CA. Default: the system's.")


@click.group()
def watch() -> None:
    """Announce the pauses of members' guests from their platform.

    In GUEST=MEMBER, MEMBER is the member that runs in the guest. A watcher only reads, and never delays a guest.

    It needs the permission announce for each member. Give all watchers tokens of the same user, in $VBCAST_TOKEN, so
    that they can end each other's absences. It finds the other nodes through those in --node.

    A watcher logs to stderr. It exits if its set-up is wrong, but waits for a platform or a cluster that is
    unreachable. Stopping it ends no absence.
    """


@watch.command(short_help="Announce the pauses that libvirt causes.")
@click.option("--uri", metavar="URI", default=DEFAULT_URI, help=f"The libvirt daemon. Default: {DEFAULT_URI}.")
@_pairs_argument
@first_node_command
def libvirt(session: CommandSession, uri: str, pairs: Sequence[str]) -> None:
    """Announce an absence whenever libvirt pauses, saves, dumps, snapshots or migrates a member's guest.

    Run this on each hypervisor. It uses libvirt's read-only socket. GUEST is a guest's UUID or name.
    """
    members = parse_pairs(pairs)
    if not uri.strip():
        raise click.BadParameter(f"expected a URI such as {DEFAULT_URI}", param_hint="--uri")
    try:
        import_module("libvirt")
    except ImportError as error:
        remedy = "install libvirt0 for the Debian package, or else libvirt-python; see docs/adapters/libvirt.md"
        raise CommandError("bad-request", f"cannot load libvirt's Python module: {error}; {remedy}") from error
    from txvbcast.watcher import platforms, process  # imported late: they are slow to load

    make_adapters = partial(platforms.libvirt_adapters, uri, members)
    click.get_current_context().exit(process.run(session.nodes.all, make_adapters, members))


@watch.command(short_help="Announce the pauses that Proxmox VE causes.")
@_url_option
@_token_option
@_ca_option
@_pairs_argument
@first_node_command
def proxmox(session: CommandSession, pairs: Sequence[str], **options: str | None) -> None:
    """Announce the migrations of members' VMs, and their VM snapshots with RAM. GUEST is a VM's ID, such as 103."""
    _watch_api(session, "proxmox", options, pairs)


@watch.command(short_help="Announce the pauses that vCenter causes.")
@_url_option
@click.option("--login", "user", metavar="NAME", required=True, help="The vCenter user.")
@click.option("--password-file", metavar="FILE", required=True, help="Absolute path of that user's password.")
@_ca_option
@_pairs_argument
@first_node_command
def vcenter(session: CommandSession, pairs: Sequence[str], **options: str | None) -> None:
    """Announce the migrations and VM snapshots of members' VMs. GUEST is a managed object ID, such as vm-42."""
    _watch_api(session, "vcenter", options, pairs)


@watch.command(short_help="Announce the pauses that KubeVirt causes.")
@_url_option
@click.option("--namespace", metavar="NAME", required=True, help="The namespace of the VMs.")
@_token_option
@_ca_option
@_pairs_argument
@first_node_command
def kubevirt(session: CommandSession, pairs: Sequence[str], **options: str | None) -> None:
    """Announce the live migrations of members' VMs. GUEST is the name of a VirtualMachineInstance."""
    _watch_api(session, "kubevirt", options, pairs)


def _watch_api(session: CommandSession, name: str, options: Mapping[str, str | None], pairs: Sequence[str]) -> None:
    """Run the watcher for a management API. ``options`` have the names of its adapter's options."""
    members = parse_pairs(pairs)
    from txvbcast.watcher import platforms, process  # imported late: they are slow to load

    context = click.get_current_context()
    given = {option: value for option, value in options.items() if value is not None}

    def make_adapters(reactor: Any) -> platforms.GuestAdapters:
        try:
            return platforms.management_adapters(name, given, members, reactor)
        except ValueError as error:
            option, _, problem = str(error).partition(": ")
            hint = next((each.opts[0] for each in context.command.params if each.name == option), _PAIR)
            raise click.BadParameter(problem, param_hint=hint) from error

    context.exit(process.run(session.nodes.all, make_adapters, members))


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
