"""``vbcast action``: run commands on every host or on none, and inspect the runs."""

import base64
import contextlib
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any, BinaryIO, Final, cast
from urllib.parse import quote

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import ApiResponse
from txvbcast.admin_client.status_fields import complete_actions
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.output.action_text import alarms, backlog, failed_hosts, host_lines, newcomers, verdict
from txvbcast.cli.session import CommandSession, node_command, text_argument, to_ms
from txvbcast.cli.submit import timeout_option
from txvbcast.runtime.randomness import fresh_bytes
from txvbcast.runtime.text import printable
from txvbcast.wire.actions import INPUT_BYTES_MAX
from txvbcast.wire.problems import FailureCode
from txvbcast.wire.status import RunHostStatus, RunStatus

#: The interval at which a run is polled.
POLL_INTERVAL_S: Final = 0.1
#: The outcome of a run is reported as unknown after no node has responded for this many request timeouts.
SILENT_TIMEOUTS: Final = 3

_EXIT_CODES: Final = {"applied": ExitCode.DONE, "passed": ExitCode.DONE, "failed": ExitCode.FAILED}

run_argument: Final = click.argument("run_id", metavar="RUN")


@click.group()
def action() -> None:
    """Run a configured command on every host or on none, and inspect the runs.

    Each host defines its actions under 'actions' in its configuration. All present hosts run the action's check
    command, and only if none refuses does each run its apply command. An absent host applies the run when it is back.
    """


class _InputFile(click.File):
    """A file option that reports a closed stdin as a usage error."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> IO[Any]:
        if value == "-" and sys.stdin is None:
            self.fail("stdin is closed", param, ctx)
        return super().convert(value, param, ctx)


@action.command()
@click.argument("name", metavar="NAME")
@click.option(
    "--input", "source", metavar="FILE", type=_InputFile("rb"), help="Standard input of the commands; - for stdin."
)
@click.option("--arg", "args", metavar="NAME=VALUE", multiple=True, help="An argument that the action declares.")
@click.option("--dry-run", is_flag=True, help="Only check; no host applies the run.")
@click.option(
    "--id", "run_id", metavar="RUN", help="ID of the run. A run that is repeated with its ID starts only once."
)
@timeout_option
@node_command
def run(
    session: CommandSession,
    name: str,
    source: BinaryIO | None,
    args: Sequence[str],
    dry_run: bool,
    run_id: str | None,
    timeout: float,
) -> int:
    """Run the action NAME, and show each host's progress until all present hosts have finished.

    \b
    Exit codes: 0 applied on all present hosts; 1 vetoed or rejected, so no host applies it;
    4 outcome unknown; 5 committed, but failed on some host.
    """
    content = b"" if source is None else source.read(INPUT_BYTES_MAX + 1)
    if len(content) > INPUT_BYTES_MAX:
        raise click.BadParameter(f"the input exceeds the limit of {INPUT_BYTES_MAX} bytes", param_hint="--input")
    run_id = fresh_bytes(6).hex() if run_id is None else text_argument(run_id, "ID")
    path = f"/v1/actions/{_quoted(name, 'name')}/runs"
    body = {
        "id": run_id,
        "input_b64": base64.b64encode(content).decode(),  # as a JSON string, control characters would grow sixfold
        "args": _arguments(args),
        "dry_run": dry_run,
        "timeout_ms": to_ms(timeout),
    }
    with _naming(run_id):
        # The node waits for a read barrier and then for the commit.
        started = session.nodes.send("POST", path, body=body, wait_s=2 * timeout)
        return _EXIT_CODES.get(_follow(session, _run_of(started), timeout)["outcome"], ExitCode.REFUSED)


@action.command()
@run_argument
@click.option(
    "--host", "hosts", metavar="NAME", multiple=True, help="Retry only on this host (name or id); repeatable."
)
@timeout_option
@node_command
def retry(session: CommandSession, run_id: str, hosts: Sequence[str], timeout: float) -> int:
    """Check and apply a run again on the hosts where it failed, and on hosts that joined after it.

    Only an action's latest committed run can be retried. The exit codes are those of vbcast action run, but ignore
    former members and the hosts that --host leaves out.
    """
    with _naming(run_id):
        query = {"timeout_ms": to_ms(timeout), "hosts": text_argument(",".join(hosts), "host") if hosts else None}
        retried = session.nodes.send("POST", f"{_path_of(run_id)}/retry", query, wait_s=2 * timeout)
        ended = _follow(session, _run_of(retried), timeout)
    named = set(",".join(hosts).split(","))
    failed = [{each["name"], str(each["node_id"])} for each in failed_hosts(ended) if each["standing"] is not None]
    return ExitCode.FAILED if any(not hosts or each & named for each in failed) else ExitCode.DONE


@action.command()
@click.argument("name", metavar="NAME")
@timeout_option
@node_command
def dismiss(session: CommandSession, name: str, timeout: float) -> None:
    """Stop reporting the failures of the action NAME on former members, or after the action was removed."""
    path, query = f"/v1/actions/{_quoted(name, 'name')}/dismiss", {"timeout_ms": to_ms(timeout)}
    response = session.nodes.send("POST", path, query, wait_s=2 * timeout)
    session.emit(response.to_json(), printable(f"dismissed the failures of action {name}"))


@action.command(name="list")
@timeout_option
@node_command
def list_actions(session: CommandSession, timeout: float) -> None:
    """List the actions, with their latest run and the hosts that have failed or are behind."""
    response = session.nodes.get("/v1/actions", {"timeout_ms": to_ms(timeout)}, timeout)
    actions = complete_actions(response.objects("actions"))
    rows = (
        (
            each["name"],
            each["missed"] or "(not on this node)",
            ", ".join(each["args"]),
            each["last_run"],
            each["last_outcome"],
            backlog(each),
        )
        for each in actions
    )
    _print_table(session, response, ("name", "missed", "arguments", "last run", "outcome", "pending runs"), rows)
    for name, detail, advice in () if session.json else alarms(actions):
        click.echo(printable(f"{name}: {detail}; {advice}"))
    for line in () if session.json else newcomers(actions):
        click.echo(line)


@action.command()
@click.argument("name", metavar="[NAME]", required=False)
@timeout_option
@node_command
def history(session: CommandSession, name: str | None, timeout: float) -> None:
    """List the recent runs of all actions, or of the action NAME, oldest first."""
    query = {"action": None if name is None else text_argument(name, "name"), "timeout_ms": to_ms(timeout)}
    response = session.nodes.get("/v1/runs", query, timeout)
    rows = (
        (
            each["id"],
            each["action"],
            _time(each["began"]),
            each["user"],
            each["outcome"],
            ", ".join(f"{host['name']} {host['state']}" for host in each["hosts"]),
        )
        for each in response.objects("runs")
    )
    _print_table(session, response, ("run", "action", "started", "user", "outcome", "hosts"), rows)


@action.command()
@run_argument
@timeout_option
@node_command
def show(session: CommandSession, run_id: str, timeout: float) -> None:
    """Show a run, with the result and the last output of each host's commands."""
    found = _run_of(session.nodes.get(_path_of(run_id), {"timeout_ms": to_ms(timeout)}, timeout))
    details = [f"started {_time(found['began'])}{' by ' + found['user'] if found['user'] else ''}"]
    details += [f"{found['input_bytes']} bytes of input", *(f"{name}={value}" for name, value in found["args"].items())]
    hosts = [line for host in found["hosts"] for line in host_lines(found, host, all_output=True)]
    session.emit(found, "\n".join([verdict(found), printable("; ".join(details)), *hosts]))


def _arguments(given: Iterable[str]) -> dict[str, str]:
    found: dict[str, str] = {}
    for each in given:
        name, has_value, value = text_argument(each, "argument").partition("=")
        if not has_value or name in found:
            raise click.BadParameter(f"expected NAME=VALUE, once for each name, got {each!r}", param_hint="--arg")
        found[name] = value
    return found


def _quoted(argument: str, what: str) -> str:
    return quote(text_argument(argument, what), safe="")


def _path_of(run_id: str) -> str:
    return f"/v1/runs/{_quoted(run_id, 'ID')}"


def _run_of(response: ApiResponse) -> RunStatus:
    response.field("outcome", str)
    response.objects("hosts")
    return cast(RunStatus, response.to_json())


def _time(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_s))


def _print_table(
    session: CommandSession, response: ApiResponse, headings: Sequence[str], rows: Iterable[Sequence[Any]]
) -> None:
    if session.json:
        session.emit(response.to_json(), "")
        return
    from txvbcast.cli.output.tables import console, table  # imported late: slow to load, and only listings need it

    console().print(table(headings, rows))


# --- following a run ---


@contextlib.contextmanager
def _naming(run_id: str) -> Iterator[None]:
    """Add the run's ID to an error in the block that leaves its outcome unknown, such as Ctrl-C."""
    advice = printable(f"to learn the outcome, run: vbcast action show {run_id}")
    try:
        yield
    except KeyboardInterrupt:
        raise CommandError("outcome-unknown", f"interrupted; the run continues; {advice}", {"id": run_id}) from None
    except CommandError as failed:
        if failed.code is not ExitCode.UNKNOWN or failed.document.get("code") == FailureCode.RESULT_DROPPED:
            raise
        raise failed.with_detail(f"{failed.message}; {advice}", id=run_id) from failed


def _follow(session: CommandSession, current: RunStatus, timeout_s: float) -> RunStatus:
    """Show a run's progress until all present hosts have finished, and return its final state."""
    with session.nodes.persistent() as nodes, _display(session) as update:
        update(current)
        while current["outcome"] == "running":
            time.sleep(POLL_INTERVAL_S)
            current = _poll(nodes, current["id"], timeout_s)
            update(current)
    if session.json:
        session.emit(current, "")
    else:
        click.echo(verdict(current), err=True)
    return current


def _poll(nodes: Failover, run_id: str, timeout_s: float) -> RunStatus:
    """Fetch a run, trying again while the nodes are unreachable or have no quorum.

    :raises CommandError: with an unknown outcome, because the run has already started.
    """
    give_up_s = time.monotonic() + SILENT_TIMEOUTS * timeout_s
    while True:
        try:
            return _run_of(nodes.get(_path_of(run_id), {"timeout_ms": to_ms(timeout_s)}, timeout_s))
        except CommandError as failed:
            is_transient = failed.code is ExitCode.UNREACHABLE or failed.kind == "overloaded"
            if not is_transient or time.monotonic() >= give_up_s:
                raise CommandError("outcome-unknown", f"cannot follow the run: {failed.message}") from failed
        time.sleep(POLL_INTERVAL_S)


@contextlib.contextmanager
def _display(session: CommandSession) -> Iterator[Callable[[RunStatus], None]]:
    """Yield a function that shows a run's current state.

    A terminal shows all hosts and is redrawn. Any other output gets each host's lines once, when they are final.
    """
    if session.json:
        yield lambda current: None
    elif sys.stdout is not None and sys.stdout.isatty():
        from rich.live import Live
        from rich.text import Text

        from txvbcast.cli.output.tables import console

        with Live(console=console(), auto_refresh=False) as live:
            yield lambda current: live.update(Text("\n".join(_lines(current, current["hosts"]))), refresh=True)
    else:
        printed: set[int] = set()

        def print_finished(current: RunStatus) -> None:
            is_over = current["outcome"] != "running"
            hosts = [host for host in current["hosts"] if host["node_id"] not in printed]
            finished = [host for host in hosts if is_over or not host["pending"]]
            printed.update(host["node_id"] for host in finished)
            for line in _lines(current, finished):
                click.echo(line)

        yield print_finished


def _lines(current: RunStatus, hosts: Iterable[RunHostStatus]) -> list[str]:
    return [line for host in hosts for line in host_lines(current, host)]
