"""``vbcast kv lead``: run a command on one of several machines, and move it before an announced pause."""

import click

from txvbcast.cli.child.kill_after import locked_kill_after_option
from txvbcast.cli.kv.lock import lock_arguments, ttl_option
from txvbcast.cli.session import CommandSession, patient_node_command


class _LeadCommand(click.Command):
    """A command whose options may follow NAME if ``--`` marks the start of CMD. Otherwise they are CMD's own."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.allow_interspersed_args = "--" in args
        words_max = len(args) - args.index("--") - 1 if "--" in args else len(args)
        rest = super().parse_args(ctx, args)
        if not ctx.resilient_parsing and len(ctx.params["command"]) > words_max:  # CMD would lose its own "--"
            ctx.fail("an argument is between the lock name and --: put -- before the command")
        return rest


@click.command(cls=_LeadCommand)
@click.option("--runs-on", metavar="MEMBER", help="Name or id of the member on this machine. Default: never step down.")
@ttl_option
@locked_kill_after_option
@click.argument("name")
@click.argument("command", nargs=-1, required=True, metavar="-- CMD...")
@patient_node_command
def lead(
    session: CommandSession, name: str, command: tuple[str, ...], runs_on: str | None, ttl: float, kill_after: float
) -> int:
    """Run CMD whenever this process holds the lock NAME.

    Start it on several machines. One copy runs CMD, and the others wait. While the cluster is unreachable, it retries.

    When the member in --runs-on announces an absence and another copy can take over, CMD's processes are ended as by
    vbcast kv lock: with SIGTERM, and SIGKILL after --kill-after. The lock is released only when all have ended. If the
    lock is lost, they are stopped within the time that vbcast kv lock allows. In both cases, this process contends
    again.

    CMD must stay in the foreground. When it exits by itself, its process group gets --kill-after to finish, and its
    remaining processes are ended. This process then exits with CMD's exit code, but with 1 instead of 0 if that group
    had to be signalled.

    A terminating signal, including SIGHUP and SIGUSR1, ends CMD, releases the lock and exits, so send reload signals to
    the program itself. Messages go to stderr, and with --json, so does CMD's output.

    CMD gets $VBCAST_LOCK_KEY and the fencing token $VBCAST_LOCK_TOKEN: see vbcast kv lock.
    """
    name, command = lock_arguments(name, command)
    from txvbcast.cli.kv.leader_process import LeaderProcess  # imported late: slow to load

    code = LeaderProcess(session.nodes, command, session.json, kill_after).run(name, int(ttl), runs_on)
    if session.json:
        session.emit({"lock": name, "command": list(command), "exit_code": code}, "")
    return code
