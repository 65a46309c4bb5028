"""A command group that imports its commands on demand, so that none adds to the startup time of the others."""

import sys
from collections.abc import Mapping
from importlib import import_module
from typing import Any, NamedTuple

import click


class LazyCommand(NamedTuple):
    """A command that has not been imported.

    :ivar path: its module and attribute, as in ``txvbcast.cli.submit:submit``.
    :ivar summary: its line in the help of its group.
    """

    path: str
    summary: str


class LazyGroup(click.Group):
    """A click group that has the commands in ``lazy``, besides those that are added to it."""

    def __init__(self, *args: Any, lazy: Mapping[str, LazyCommand], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._lazy = lazy

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted([*self.commands, *self._lazy])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or return None if it does not exist."""
        if cmd_name not in self._lazy:
            return super().get_command(ctx, cmd_name)
        module, _, attribute = self._lazy[cmd_name].path.partition(":")
        command: click.Command = getattr(import_module(module), attribute)
        command.short_help = self._lazy[cmd_name].summary
        _keep_summaries_whole(command)
        return command


def _keep_summaries_whole(command: click.Command) -> None:
    """Make click wrap the summaries of a command and its subcommands, instead of cutting them off."""
    command.short_help = command.get_short_help_str(limit=sys.maxsize)
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            _keep_summaries_whole(inner)
