"""``vbcast conformance``: test an implementation of the wire protocol.

The suite is imported only when the command runs, because it loads trial and the TLS libraries.
"""

import contextlib
import itertools
import json
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.cli.atomic_file import second_output
from txvbcast.cli.session import json_command
from txvbcast.conformance.target import DEFAULT_COMMAND, PROFILES, Target, split_command
from txvbcast.runtime.links import open_target

if TYPE_CHECKING:
    from txvbcast.conformance.catalog import Case
    from txvbcast.conformance.results import Result

_DEFAULTS = Target()
_SECONDS = click.FloatRange(0, 3600, min_open=True)


@click.command()
@click.argument("selectors", nargs=-1, metavar="[SECTION | REQUIREMENT | CASE]...")
@click.option(
    "--command",
    metavar="COMMAND",
    help="Program to test, in which {config} stands for its configuration file. It is split into arguments, and runs "
    "without a shell. Default: the installed twistd vbcast.",
)
@click.option("--profile", type=click.Choice(PROFILES), default="full", help="Profile to test. Default: full.")
@click.option("--list", "list_only", is_flag=True, help="List the selected cases instead of running them.")
@click.option(
    "--junit",
    type=click.Path(dir_okay=False),
    callback=second_output,
    metavar="FILE",
    help="Also write JUnit XML to FILE.",
)
@click.option(
    "--jobs", type=click.IntRange(1, 64), default=2, metavar="N", help="Number of cases to run at a time. Default: 2."
)
@click.option(
    "--timeout",
    type=_SECONDS,
    default=_DEFAULTS.timeout_s,
    metavar="SECONDS",
    help=f"Time to wait for an expected message. Default: {_DEFAULTS.timeout_s:g}.",
)
@click.option(
    "--start-timeout",
    type=_SECONDS,
    default=_DEFAULTS.start_timeout_s,
    metavar="SECONDS",
    help=f"Time to wait for the program to listen. Default: {_DEFAULTS.start_timeout_s:g}.",
)
@json_command
def conformance(
    selectors: tuple[str, ...],
    command: str | None,
    profile: str,
    list_only: bool,
    junit: Path | None,
    jobs: int,
    timeout: float,
    start_timeout: float,
    as_json: bool,
) -> ExitCode:
    """Test a node's conformance to the wire protocol.

    Each case starts the node on the loopback interface, and plays the other members and the clients. Arguments select
    cases by section (REPL or replication), by requirement (REPL-3) or by name. The exit code is 1 if any case fails.
    """
    from txvbcast.conformance import catalog, report
    from txvbcast.conformance.results import Outcome
    from txvbcast.conformance.runner import run_cases

    try:
        target = Target(DEFAULT_COMMAND if command is None else split_command(command), profile, timeout, start_timeout)
    except ValueError as error:
        raise CommandError("bad-request", f"invalid --command: {error}") from None
    try:
        cases = catalog.select(selectors)
    except ValueError as error:
        raise CommandError("bad-request", str(error)) from None
    if list_only:
        _list(cases, profile, as_json)
        return ExitCode.DONE
    if junit is not None:
        _write(junit, b"", ExitCode.USAGE)  # fail before the run, and leave no stale report if it is interrupted
    done = itertools.count(1)

    def show_progress(result: Result) -> None:
        click.echo(report.progress_line(result, next(done), len(cases)), err=as_json)

    with _termination_as_interrupt():
        run = run_cases(target, cases, jobs, show_progress)
    if junit is not None:
        _write(junit, report.to_junit(run), ExitCode.OUTPUT_FAILED)
    click.echo(json.dumps(report.to_json(run)) if as_json else f"\n{report.to_text(run)}")
    return ExitCode.REFUSED if run.having(Outcome.FAILED) else ExitCode.DONE


def _list(cases: Sequence[Case], profile: str, as_json: bool) -> None:
    """Print the cases whose requirements apply to ``profile``."""
    from txvbcast.conformance.case import skip_reason

    listed = [case for case in cases if not skip_reason(case.requirements, profile)]
    if as_json:
        rows = [{"case": case.name, "section": case.section, "requirements": case.requirements} for case in listed]
        click.echo(json.dumps({"cases": rows}))
        return
    for case in listed:
        click.echo(f"{case.section:7}{case.name} ({', '.join(case.requirements)})")


def _write(path: Path, data: bytes, code: ExitCode) -> None:
    try:
        with open(path, "wb", opener=open_target) as file:
            file.write(data)
    except OSError as error:
        raise CommandError("bad-request", f"cannot write {path}: {error.strerror}", code=code) from None


@contextlib.contextmanager
def _termination_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, unless they are ignored."""
    numbers = [each for each in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(each) is not signal.SIG_IGN]
    with contextlib.ExitStack() as stack:
        for number in numbers:
            stack.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        yield
