"""The entry point of the ``vbcast`` command."""

import atexit
import gc
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from txvbcast import __version__
from txvbcast.admin_client.exit_codes import CommandError, ExitCode, OutputClosed
from txvbcast.cli.connection.options import root_options
from txvbcast.cli.lazy_group import LazyCommand, LazyGroup
from txvbcast.runtime.text import printable

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

#: The number of new objects after which the garbage collector runs.
GC_THRESHOLD = 100_000

#: The commands, in the order of the command reference.
COMMANDS: dict[str, LazyCommand] = {
    "demo": LazyCommand("txvbcast.cli.demo.command:demo", "Run a local cluster through freezes and a crash."),
    "create": LazyCommand("txvbcast.cli.hosts.create:create", "Create a cluster on this host."),
    "join": LazyCommand("txvbcast.cli.hosts.join:join", "Join a cluster with a token."),
    "reset": LazyCommand("txvbcast.cli.hosts.reset:reset", "Set this host's node aside."),
    "init": LazyCommand("txvbcast.cli.hosts.init:init", "Write the configuration for a new cluster or a new node."),
    "check-config": LazyCommand("txvbcast.cli.hosts.check_config:check_config", "Validate a configuration file."),
    "reload": LazyCommand("txvbcast.cli.hosts.reload:reload", "Reload a node's configuration."),
    "cert": LazyCommand("txvbcast.cli.access.cert:cert", "Show, renew, issue and revoke certificates."),
    "status": LazyCommand("txvbcast.cli.diagnostics.status:status", "Show the cluster's status, as one node sees it."),
    "wait": LazyCommand("txvbcast.cli.cluster.wait:wait", "Wait until a node is ready."),
    "kv": LazyCommand("txvbcast.cli.kv.command:kv", "Use the built-in key-value store."),
    "submit": LazyCommand(
        "txvbcast.cli.submit:submit", "Submit a transaction to the resource manager RM and print the result."
    ),
    "settle": LazyCommand("txvbcast.cli.settle:settle", "Find out whether the request ID took effect."),
    "query": LazyCommand("txvbcast.cli.query:query", "Read the resource manager RM and print its raw result."),
    "action": LazyCommand("txvbcast.cli.action:action", "Run a command on every host or on none."),
    "inactive": LazyCommand("txvbcast.cli.absences.inactive:inactive", "Announce, update, end and list absences."),
    "hook": LazyCommand(
        "txvbcast.cli.absences.hook:hook", "Hook scripts that announce VM changes for a hypervisor or its guest agent."
    ),
    "watch": LazyCommand("txvbcast.cli.watch:watch", "Announce the pauses of members' guests from their platform."),
    "platform": LazyCommand(
        "txvbcast.cli.hosts.platform:platform", "Show and set up the announcement of this machine's pauses."
    ),
    "members": LazyCommand("txvbcast.cli.cluster.members:members", "List, invite, add and remove members."),
    "master": LazyCommand("txvbcast.cli.cluster.master:master", "Show or move the master (the leader)."),
    "user": LazyCommand("txvbcast.cli.access.user:user", "Manage users, passwords and tokens."),
    "role": LazyCommand("txvbcast.cli.access.role:role", "Manage roles and their permissions."),
    "events": LazyCommand("txvbcast.cli.diagnostics.events:events", "Show the cluster's events, as one node saw them."),
    "backup": LazyCommand("txvbcast.cli.backups.backup:backup", "Back up the cluster's data to a file."),
    "restore": LazyCommand("txvbcast.cli.backups.restore:restore", "Restore a backup into a new cluster."),
    "verify": LazyCommand("txvbcast.cli.backups.verify:verify", "Check a backup or a data directory for corruption."),
    "new-disk": LazyCommand("txvbcast.cli.hosts.new_disk:new_disk", "Mark a data directory as restored or copied."),
    "doctor": LazyCommand(
        "txvbcast.cli.diagnostics.doctor:doctor", "Diagnose a node and its environment, and suggest fixes."
    ),
    "check-corruption": LazyCommand(
        "txvbcast.cli.diagnostics.check_corruption:check_corruption", "Compare the data of all nodes now."
    ),
    "support": LazyCommand("txvbcast.cli.diagnostics.support:support", "Collect a diagnostic bundle for a bug report."),
    "conformance": LazyCommand(
        "txvbcast.cli.conformance:conformance", "Test a node's conformance to the wire protocol."
    ),
    "bench": LazyCommand("txvbcast.bench.command:bench", "Measure throughput, latency and the cost of absences."),
    "version": LazyCommand("txvbcast.cli.about:version", "Show the version of this command."),
    "completion": LazyCommand("txvbcast.cli.about:completion", "Print the completion script for a shell."),
}

#: The sections of the help, each with its commands.
SECTIONS: dict[str, tuple[str, ...]] = {
    "Setup": ("demo", "create", "join", "init", "check-config", "reset"),
    "Data": ("kv", "submit", "settle", "query"),
    "Planned pauses": ("inactive", "hook", "watch", "platform"),
    "Cluster": ("status", "wait", "members", "master", "reload", "action"),
    "Security": ("cert", "user", "role"),
    "Backup and recovery": ("backup", "restore", "verify", "new-disk"),
    "Diagnosis": ("doctor", "events", "check-corruption", "support"),
    "Other": ("bench", "conformance", "version", "completion"),
}


class RootGroup(LazyGroup):
    """The group of all commands. Its help and its completion import none of them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return all command names, in the order of :data:`COMMANDS`."""
        return list(COMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands by section, with all summaries in one column."""
        width = max(map(len, COMMANDS))
        formatter.write("\nCommands:\n")  # scripts find the commands after this heading, indented by two spaces
        for title, names in SECTIONS.items():
            with formatter.section(f" {title}"):
                formatter.write_dl([(name.ljust(width), COMMANDS[name].summary) for name in names])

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


@click.group(
    cls=RootGroup, lazy=COMMANDS, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100}
)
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
    if arguments is None:  # this process is ours: by default, imports and long listings cause hundreds of collections
        gc.set_threshold(GC_THRESHOLD)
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
        subject = error.filename or "cannot write the output"
        click.echo(printable(f"vbcast: {subject}: {error.strerror}"), err=True)
        return ExitCode.OUTPUT_FAILED
    return int(code or ExitCode.DONE)


def _discard_stdout() -> None:
    """Redirect stdout to /dev/null, so that the interpreter's final flush does not fail again."""
    nothing = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nothing, 1)
    os.close(nothing)


if __name__ == "__main__":
    sys.exit(main())
