"""The entry point of the ``vbcast`` command.

Subcommands are imported on demand, so that none adds to the startup time of the others.
"""

from __future__ import annotations

import atexit
import gc
import os
import sys
from collections.abc import Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any

import click

from txvbcast import __version__
from txvbcast.admin_client.exit_codes import CommandError, ExitCode, OutputClosed
from txvbcast.cli.session import root_options

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: The module and attribute of each command, in the order of the command reference.
COMMANDS: dict[str, tuple[str, str]] = {
    "demo": ("txvbcast.cli.demo.command", "demo"),
    "create": ("txvbcast.cli.hosts.create", "create"),
    "join": ("txvbcast.cli.hosts.join", "join"),
    "reset": ("txvbcast.cli.hosts.reset", "reset"),
    "init": ("txvbcast.cli.hosts.init", "init"),
    "check-config": ("txvbcast.cli.hosts.check_config", "check_config"),
    "reload": ("txvbcast.cli.hosts.reload", "reload"),
    "cert": ("txvbcast.cli.access.cert", "cert"),
    "status": ("txvbcast.cli.diagnostics.status", "status"),
    "wait": ("txvbcast.cli.cluster.wait", "wait"),
    "kv": ("txvbcast.cli.kv.command", "kv"),
    "submit": ("txvbcast.cli.submit", "submit"),
    "settle": ("txvbcast.cli.settle", "settle"),
    "action": ("txvbcast.cli.action", "action"),
    "inactive": ("txvbcast.cli.absences.inactive", "inactive"),
    "hook": ("txvbcast.cli.absences.hook", "hook"),
    "watch": ("txvbcast.cli.watch", "watch"),
    "platform": ("txvbcast.cli.hosts.platform", "platform"),
    "members": ("txvbcast.cli.cluster.members", "members"),
    "master": ("txvbcast.cli.cluster.master", "master"),
    "user": ("txvbcast.cli.access.user", "user"),
    "role": ("txvbcast.cli.access.role", "role"),
    "events": ("txvbcast.cli.diagnostics.events", "events"),
    "backup": ("txvbcast.cli.backups.backup", "backup"),
    "restore": ("txvbcast.cli.backups.backup", "restore"),
    "verify": ("txvbcast.cli.backups.backup", "verify"),
    "new-disk": ("txvbcast.cli.hosts.new_disk", "new_disk"),
    "doctor": ("txvbcast.cli.diagnostics.doctor", "doctor"),
    "check-corruption": ("txvbcast.cli.diagnostics.check_corruption", "check_corruption"),
    "support": ("txvbcast.cli.diagnostics.support", "support"),
    "conformance": ("txvbcast.cli.conformance", "conformance"),
    "bench": ("txvbcast.bench.command", "bench"),
    "version": ("txvbcast.cli.about", "version"),
    "completion": ("txvbcast.cli.about", "completion"),
}

#: The sections of the help, each with its commands.
SECTIONS: dict[str, tuple[str, ...]] = {
    "Setup": ("demo", "create", "join", "init", "check-config", "reset"),
    "Data": ("kv", "submit", "settle"),
    "Planned pauses": ("inactive", "hook", "watch", "platform"),
    "Cluster": ("status", "wait", "members", "master", "reload", "action"),
    "Security": ("cert", "user", "role"),
    "Backup and recovery": ("backup", "restore", "verify", "new-disk"),
    "Diagnosis": ("doctor", "events", "check-corruption", "support"),
    "Other": ("bench", "conformance", "version", "completion"),
}


def _keep_summaries_whole(command: click.Command) -> None:
    """Make click wrap the summaries of a command and its subcommands, instead of cutting them off."""
    command.short_help = command.get_short_help_str(limit=sys.maxsize)
    if isinstance(command, click.Group):
        for inner in command.commands.values():
            _keep_summaries_whole(inner)


class LazyGroup(click.Group):
    """A click group that imports its commands on demand, and omits those whose module is not installed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return all command names, in the order of :data:`COMMANDS`."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or return None if it does not exist."""
        if cmd_name not in COMMANDS:
            return None
        module, attribute = COMMANDS[cmd_name]
        try:
            command: click.Command = getattr(import_module(module), attribute)
        except ModuleNotFoundError as error:
            if error.name != module:
                raise
            return None
        _keep_summaries_whole(command)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section, with all summaries in one column."""
        width = max(map(len, COMMANDS))
        formatter.write("\nCommands:\n")  # scripts find the commands after this heading, indented by two spaces
        for title, names in SECTIONS.items():
            found = {name: command for name in names if (command := self.get_command(ctx, name))}
            with formatter.section(f" {title}"):
                formatter.write_dl([(name.ljust(width), each.get_short_help_str()) for name, each in found.items()])

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Resolve the command named by the first argument, suggesting a similar name after a typo.

        :raises click.UsageError: if there is no such command.
        """
        if args[0] not in COMMANDS:
            from difflib import get_close_matches

            if near := get_close_matches(args[0], COMMANDS, n=1):
                ctx.fail(f"No such command {args[0]!r}. Did you mean {near[0]!r}?")
        return super().resolve_command(ctx, args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        """Return shell completions for ``incomplete``. Commands are completed by name only, so none is imported."""
        from click.shell_completion import CompletionItem

        names = [CompletionItem(name) for name in COMMANDS if name.startswith(incomplete)]
        return [*names, *click.Command.shell_complete(self, ctx, incomplete)]

    def invoke(self, ctx: click.Context) -> Any:
        """Run the selected command.

        :raises OutputClosed: if the reader of standard output has closed the pipe.
        """
        try:
            return super().invoke(ctx)
        except BrokenPipeError as error:
            raise OutputClosed from error


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(__version__, prog_name="vbcast")
@root_options
def root() -> None:
    """Manage and use txvbcast, a replicated log and etcd-compatible key-value store.

    \b
    To start a node on this machine:
      vbcast init cluster --nodes 1
      twistd -n vbcast --config cluster/node1.yaml

    \b
    Exit codes: 0 success; 1 rejected (aborted, not found); 2 usage error;
    3 unreachable or no quorum; 4 outcome unknown;
    5 an action failed on some host; 130 interrupted.
    """


def main(arguments: Sequence[str] | None = None) -> int:
    """Run ``vbcast`` with ``arguments`` (default: those of the process) and return its exit code."""
    atexit.register(gc.freeze)  # the interpreter's final collections would take a tenth of a short command's time
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")  # do not fail on characters that the terminal cannot encode
    try:
        code = root.main(arguments, prog_name="vbcast", standalone_mode=False)
    except CommandError as failed:
        failed.show()
        return failed.code
    except click.ClickException as failure:
        failure.show()
        return failure.exit_code
    except click.Abort:
        return ExitCode.INTERRUPTED
    except OutputClosed:
        _discard_stdout()
        return ExitCode.OUTPUT_CLOSED
    except OSError as error:
        _discard_stdout()
        click.echo(f"vbcast: cannot write the output: {error.strerror}", err=True)
        return ExitCode.OUTPUT_FAILED
    return int(code or ExitCode.DONE)


def _discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's final flush does not fail again."""
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, 1)
    os.close(nothing)


if __name__ == "__main__":
    sys.exit(main())
