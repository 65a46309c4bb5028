"""``python -m tests.simulation.explore``: the command line of the model checker."""

import sys
import time
from pathlib import Path

import click
from twisted.logger import globalLogBeginner

from tests.simulation.explore.replay import replay
from tests.simulation.explore.scopes import SCOPES
from tests.simulation.explore.search import Search, SearchResult
from tests.simulation.explore.trace import TraceError, read, shown, written

#: Interval between progress lines, in seconds.
PROGRESS_INTERVAL_S = 5.0


class SearchProgress:
    """A progress callback that periodically prints a line to stderr."""

    def __init__(self, scope: str) -> None:
        self._scope = scope
        self._began_s = self._printed_s = time.monotonic()

    def __call__(self, states: int, depth: int, waiting: int) -> None:
        """Print the search's progress, unless it was printed recently."""
        now_s = time.monotonic()
        if now_s - self._printed_s < PROGRESS_INTERVAL_S:
            return
        self._printed_s = now_s
        rate = states / (now_s - self._began_s)
        click.echo(
            f"{self._scope}: {states:,} states, depth {depth}, {waiting:,} to expand, {rate:,.0f} per second", err=True
        )


def summary(result: SearchResult) -> str:
    """Format the statistics of a search."""
    ended = "exhausted: every state of the scope was visited" if result.exhausted else f"bounded: {result.stopped}"
    return (
        f"{result.scope.name}: {result.states:,} states, {result.transitions:,} transitions, depth {result.depth}, "
        f"{result.states / max(result.seconds, 0.001):,.0f} states per second, {result.seconds:.1f} s; {ended}\n"
        f"  {result.local_states:,} local states, {result.packets:,} messages, "
        f"{result.runs:,} replica executions"
    )


@click.command(
    context_settings={"help_option_names": ["-h", "--help"]},
    epilog="\n\n".join(f"{scope.name}: {scope.about}." for scope in SCOPES.values()),
)
@click.option(
    "--scope", "names", multiple=True, type=click.Choice(tuple(SCOPES)),
    help="Scope to search. May be repeated. Default: all.",
)  # fmt: skip
@click.option(
    "--states-max", type=click.IntRange(1), metavar="N", default=1_000_000, show_default=True,
    help="Stop each search after it has visited N distinct states.",
)  # fmt: skip
@click.option(
    "--seconds-max", type=click.FloatRange(0, min_open=True), metavar="S", default=300.0, show_default=True,
    help="Stop a scope after S seconds.",
)  # fmt: skip
@click.option(
    "--save", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="Write a counterexample to FILE, for use with --replay.",
)  # fmt: skip
@click.option(
    "--replay", "replayed", type=click.Path(exists=True, dir_okay=False, path_type=Path), metavar="FILE",
    help="Replay the trace in FILE with production drivers, and report any violation.",
)  # fmt: skip
def main(names: tuple[str, ...], states_max: int, seconds_max: float, save: Path | None, replayed: Path | None) -> None:
    """Search all reachable states of small clusters, breadth first.

    Each node runs the production core. The network may deliver any message at any time, any number of times, or never.
    The search of a scope ends at the first invariant violation and prints the shortest trace that leads to it. The exit
    status is 1 if a violation is found.

    The available scopes are listed below.
    """
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)
    if replayed is not None:
        _replay(replayed)
        return
    violations = 0
    for name in names or tuple(SCOPES):
        result = Search(SCOPES[name], SearchProgress(name)).run(states_max, seconds_max)
        click.echo(summary(result))
        if result.counterexample is not None:
            violations += 1
            click.echo(shown(result.counterexample))
            if save is not None:
                save.write_text(written(result.counterexample), "utf-8")
                click.echo(f"written to {save}; reproduce it with --replay {save}")
    sys.exit(1 if violations else 0)


def _replay(path: Path) -> None:
    try:
        trace = read(path.read_text("utf-8"))
        what = replay(trace)
    except TraceError as error:
        raise click.ClickException(f"{path}: {error}") from error
    click.echo(f"{len(trace.lines)} events replayed in scope {trace.scope.name}")
    click.echo(what or "every invariant holds at the end")
    if what != trace.what:
        raise click.ClickException(f"{path}: the trace was recorded with a different outcome: {trace.what or 'none'}")
    sys.exit(1 if what else 0)


if __name__ == "__main__":
    main(prog_name="python -m tests.simulation.explore")
