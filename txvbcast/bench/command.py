"""``vbcast bench``: the command group for benchmarking local or running clusters."""

from __future__ import annotations

from importlib import import_module

import click

COMMANDS: dict[str, tuple[str, str]] = {
    "rate": ("txvbcast.bench.rate", "rate"),
    "absence": ("txvbcast.bench.absence", "absence"),
    "freeze": ("txvbcast.bench.freeze", "freeze"),
    "tls": ("txvbcast.bench.tls", "tls"),
    "copy": ("txvbcast.bench.copy_baseline", "copy"),
    "floods": ("txvbcast.bench.floods", "floods"),
    "growth": ("txvbcast.bench.growth", "growth"),
    "snapshots": ("txvbcast.bench.snapshots", "snapshots"),
    "joining": ("txvbcast.bench.joining", "joining"),
    "size": ("txvbcast.bench.size", "size"),
    "etcd-api": ("txvbcast.bench.etcd_api", "etcd_api"),
    "kubernetes": ("txvbcast.bench.kubernetes", "kubernetes"),
    "targets": ("txvbcast.bench.targets", "targets"),
}
#: The command names of earlier releases, and the commands that they run.
ALIASES = {"closed": "tls", "states": "snapshots", "programs": "etcd-api"}
DEFAULT = "rate"
_GROUP_OPTIONS = ("-h", "--help")


class BenchGroup(click.Group):
    """A command group that imports its commands lazily, and runs ``rate`` if no command is given."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert the default command if the arguments name none."""
        if not args or (args[0].startswith("-") and args[0] not in _GROUP_OPTIONS):
            args = [DEFAULT, *args]
        return super().parse_args(ctx, args)

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the names in :data:`COMMANDS`, followed by those in :data:`ALIASES`."""
        return [*COMMANDS, *ALIASES]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or return None if the name is unknown."""
        name = ALIASES.get(cmd_name, cmd_name)
        if name not in COMMANDS:
            return None
        module, attribute = COMMANDS[name]
        command: click.Command = getattr(import_module(module), attribute)
        if name == cmd_name:
            return command
        return click.Command(cmd_name, callback=command.callback, params=command.params, help=f"Alias for {name}.")


@click.group(cls=BenchGroup, short_help="Measure throughput, latency and the cost of absences.")
def bench() -> None:
    """Measure throughput, latency and the cost of absences.

    Each command starts local clusters in temporary directories, and generates load from separate processes. The default
    command is rate.
    """
