"""``vbcast kv lead``: run a command on one of several machines, and move it before an announced pause."""

from __future__ import annotations

import click

from txvbcast.cli.child.kill_after import kill_after_option
from txvbcast.cli.kv.lock import lock_arguments, ttl_option
from txvbcast.cli.session import CommandSession, patient_node_command


class _LeadCommand(click.Command):
    """A command whose options may follow NAME if ``--`` marks the start of CMD. Otherwise they are CMD's own."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.allow_interspersed_args = "--" in args
        return super().parse_args(ctx, args)


@click.command(cls=_LeadCommand)
@click.option("--runs-on", metavar="MEMBER", help="Name or id of the member on this machine. Default: never step down.")
@ttl_option
@kill_after_option
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@patient_node_command
def lead(
    session: CommandSession, name: str, command: tuple[str, ...], runs_on: str | None, ttl: float, kill_after: float
) -> int:
    """Run CMD whenever this process holds the lock NAME.

    Start it on several machines. One copy runs CMD, and the others wait. While the cluster is unreachable, it retries.

    When the member in --runs-on announces an absence and another copy can take over, CMD's process group gets SIGTERM,
    and SIGKILL after --kill-after. The lock is released only when the group has ended. If the lock is lost, CMD is
    stopped as by vbcast kv lock. In both cases, this process contends again.

    Exits with CMD's exit code when CMD ends by itself. A terminating signal ends CMD, releases the lock and exits.
    Messages go to stderr, and with --json, so does CMD's output.

    CMD gets $VBCAST_LOCK_KEY and the fencing token $VBCAST_LOCK_TOKEN: see vbcast kv lock.
    """
    name, command = lock_arguments(name, command)
    from txvbcast.cli.kv.leader_process import LeaderProcess  # imported late: these are slow to load
    from txvbcast.client.recipes import lock_name

    try:
        lock_name(name)
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    code = LeaderProcess(command, session.json, kill_after).run(session.nodes, name, int(ttl), runs_on)
    if session.json:
        session.emit({"lock": name, "command": list(command), "exit_code": code}, "")
    return code
