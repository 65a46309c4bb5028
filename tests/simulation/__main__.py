"""``python -m tests.simulation``: run randomized simulations, scheduling-noise tests and message counts."""

import re
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import TextIO

import attrs
import click
from twisted.logger import globalLogBeginner

from tests.simulation import campaign
from tests.simulation.campaign import CampaignResult, Result, skipped_checks
from tests.simulation.faults.noise import Noise, NoiseResult, NoisyCluster
from tests.simulation.options import Options
from tests.simulation.progress import CampaignProgress, rate_of
from tests.simulation.reports.cost import SIZES, table
from tests.simulation.reports.diagram import draw
from tests.simulation.reports.trace import Trace
from txvbcast.config import HeartbeatConfig
from txvbcast.config.units import format_duration, parse_duration

#: Default number of events to print before an invariant violation (``--events``).
EVENTS_SHOWN = 60
#: Maximum number of false alarms (failure reports in a healthy cluster) that ``--noise`` prints.
ALARMS_SHOWN = 20
#: How many virtual seconds at the end of a failing run are traced to list its last events.
TRACED_S = 20.0
#: Default length of a diagram, in virtual seconds.
DRAWN_S = 3.0
#: Virtual time of the first fault. The diagram of a passing run starts here by default.
FAULTS_BEGIN_S = 1.5


class Seeds(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """A command-line parameter for an inclusive range of seeds, written ``A-B``."""

    name = "A-B"

    def convert(self, value: str | range, param: click.Parameter | None, ctx: click.Context | None) -> range:
        if isinstance(value, range):
            return value
        found = re.fullmatch(r"(\d+)-(\d+)", value)
        if found is None or int(found[1]) > int(found[2]):
            self.fail(f"{value!r} is not a range of seeds; write it like 1-1000, with the lower seed first", param, ctx)
        return range(int(found[1]), int(found[2]) + 1)


class VirtualDuration(click.ParamType):  # type: ignore[type-arg]
    """A command-line parameter for a positive duration such as ``800ms`` or ``1h``, converted to seconds."""

    name = "duration"

    def convert(self, value: str | float, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, float):
            return value
        try:
            duration_s = parse_duration(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)
        if duration_s == 0.0:
            self.fail(f"{value!r} must be greater than zero", param, ctx)
        return duration_s


@attrs.frozen
class DiagramWindow:
    """The time range to draw, in virtual seconds. A limit is None if the user did not specify it."""

    from_s: float | None
    to_s: float | None

    def of(self, result: Result) -> tuple[float, float]:
        """Return the time range to draw for a simulation run.

        By default, the range ends at the violation, if there is one.
        """
        if self.to_s is not None:
            to_s = self.to_s
        elif self.from_s is not None and not result.violation:
            to_s = self.from_s + DRAWN_S
        else:
            to_s = result.virtual_s if result.violation else FAULTS_BEGIN_S + DRAWN_S
        return max(0.0, to_s - DRAWN_S) if self.from_s is None else self.from_s, to_s


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--seed", type=click.IntRange(0), metavar="N", help="Run one seed and print a summary.")
@click.option("--seeds", type=Seeds(), help="Run every seed from A to B.")
@click.option("--soak", is_flag=True, help="Simulate about half an hour, with rarer faults and a lower load.")
@click.option("--copies", is_flag=True, help="Simulate differing databases, and their copies to members and backups.")
@click.option("--jobs", type=click.IntRange(1), metavar="J", help="Number of worker processes. Default: one per CPU.")
@click.option(
    "--failures", type=click.IntRange(1), metavar="K", default=3, show_default=True,
    help="Start no further runs after K violations.",
)  # fmt: skip
@click.option("--keep-going", is_flag=True, help="Run all seeds, regardless of violations.")
@click.option("--reverts", is_flag=True, help="Run only those of the seeds in which machines are reverted.")
@click.option("--marks", is_flag=True, help="Fail if any coverage probe is not hit by any seed.")
@click.option(
    "--events", type=click.IntRange(0), metavar="N",
    help=f"Print the last N events. Default: {EVENTS_SHOWN} after a violation, otherwise none.",
)  # fmt: skip
@click.option(
    "--svg", type=click.File("w", "utf-8", lazy=False), metavar="FILE", help="Write a diagram of the run to FILE."
)
@click.option(
    "--from", "from_s", type=click.FloatRange(0.0), metavar="SECONDS",
    help=f"Start the diagram at this virtual time. Default: {DRAWN_S:g} s before --to.",
)  # fmt: skip
@click.option(
    "--to", "to_s", type=click.FloatRange(0.0), metavar="SECONDS",
    help="End the diagram at this virtual time. Default: the time of the violation.",
)  # fmt: skip
@click.option("--heartbeats", is_flag=True, help="Include heartbeats in the diagram.")
@click.option(
    "--noise", "noise_s", type=VirtualDuration(), metavar="DURATION",
    help="Run a healthy cluster under scheduling noise for this long, and report false alarms.",
)  # fmt: skip
@click.option(
    "--nodes", type=click.IntRange(2, 101), metavar="N", default=3, show_default=True, help="Cluster size for --noise."
)
@click.option(
    "--timeout", "timeout_s", type=VirtualDuration(), metavar="DURATION", default="800ms", show_default=True,
    help="Heartbeat timeout for --noise.",
)  # fmt: skip
@click.option(
    "--worst-stall", "stall_s", type=VirtualDuration(), metavar="DURATION", default="500ms", show_default=True,
    help="Longest stall of a node for --noise.",
)  # fmt: skip
@click.option(
    "--cost", is_flag=True, help="Count the messages per log entry and per heartbeat in clusters of 2 to 101 nodes."
)
@click.pass_context
def main(
    context: click.Context,
    seed: int | None,
    seeds: range | None,
    soak: bool,
    copies: bool,
    jobs: int | None,
    failures: int,
    keep_going: bool,
    reverts: bool,
    marks: bool,
    events: int | None,
    svg: TextIO | None,
    from_s: float | None,
    to_s: float | None,
    heartbeats: bool,
    noise_s: float | None,
    nodes: int,
    timeout_s: float,
    stall_s: float,
    cost: bool,
) -> None:
    """Run simulated clusters under random faults and check the protocol's invariants.

    The exit status is 0 on success, 1 after a violation, 2 for a usage error, and 130 after Ctrl-C.
    """
    _check_usage(context)
    if cost:
        for line in table(SIZES):
            click.echo(line)
        return
    if noise_s is not None:
        heartbeat, noise = HeartbeatConfig(timeout_s=timeout_s), Noise(stall_worst_s=stall_s)
        cluster = NoisyCluster(1 if seed is None else seed, nodes, heartbeat, noise)
        context.exit(report_noise(cluster.run(noise_s), timeout_s))
    if seed is not None:
        drawing = DiagramRequest(svg, DiagramWindow(from_s, to_s), heartbeats) if svg is not None else None
        context.exit(replay(seed, soak, events, drawing, copies))
    assert seeds is not None
    chosen = [each for each in seeds if Options.draw(each, soak).reverts] if reverts else seeds
    if not chosen:
        raise click.UsageError("None of these seeds has reverts; specify a larger range, without --soak.")
    with CampaignProgress(len(chosen), campaign.jobs_for(chosen, jobs)) as progress:
        task: campaign.Task = campaign.run_copies if copies else campaign.run_seed
        failures_max = None if keep_going else failures
        done = campaign.run(chosen, jobs, soak, progress.on_result, failures_max=failures_max, task=task)
    context.exit(report(done, EVENTS_SHOWN if events is None else events, marks))


#: For each mode of operation, the options that are valid only in that mode.
_OPTIONS_BY_MODE = {
    "seed": ("svg", "from_s", "to_s", "heartbeats"),
    "seeds": ("jobs", "failures", "keep_going", "reverts", "marks"),
    "noise_s": ("nodes", "timeout_s", "stall_s"),
    "cost": (),
}


def _check_usage(context: click.Context) -> None:
    option_of = {parameter.name: parameter.opts[0] for parameter in context.command.params}
    given = {
        name for name in context.params if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
    }
    modes = given & set(_OPTIONS_BY_MODE)
    if "noise_s" in modes:
        modes -= {"seed"}  # with --noise, --seed only seeds the noise
    if len(modes) != 1:
        raise click.UsageError("Specify exactly one of --seed N, --seeds A-B, --noise DURATION and --cost.")
    for mode, names in _OPTIONS_BY_MODE.items():
        wrong = [name for name in names if name in given and mode not in modes]
        if wrong:
            raise click.UsageError(f"{option_of[wrong[0]]} can only be used with {option_of[mode]}.")
    if modes & {"noise_s", "cost"} and given & {"soak", "events"}:
        raise click.UsageError("--soak and --events can only be used with --seed or --seeds.")
    if "copies" in given and given & {"noise_s", "cost", "soak", "reverts"}:
        raise click.UsageError("--copies cannot be used with --noise, --cost, --soak or --reverts.")
    if "svg" not in given and given & {"from_s", "to_s", "heartbeats"}:
        raise click.UsageError("--from, --to and --heartbeats require --svg FILE.")
    from_s, to_s = context.params["from_s"], context.params["to_s"]
    if from_s is not None and to_s is not None and from_s >= to_s:
        raise click.UsageError(f"--from {from_s:g} must be before --to {to_s:g}.")


# --- one run --------------------------------------------------------------------------------


@attrs.frozen
class DiagramRequest:
    """The output file and the options of a diagram."""

    file: TextIO
    window: DiagramWindow
    heartbeats: bool


def replay(seed: int, soak: bool, events: int | None, drawing: DiagramRequest | None, copies: bool = False) -> int:
    """Simulate one seed, print a report and return the exit status.

    The seed is first simulated without tracing, because the time range of interest is only known afterwards. It is
    simulated again if events or a diagram are needed.
    """
    _print_section(f"seed {seed}{_flags(soak, copies)}", options_lines(_options(seed, soak, copies)))
    result = campaign.run_copies(seed) if copies else campaign.run_seed(seed, soak)
    _print_section("summary", result_lines(result))
    event_count = events if events is not None else EVENTS_SHOWN if result.violation else 0
    if result.violation:
        click.echo(f"\nVIOLATION\n{_indented(result.violation)}")
    if event_count:
        _print_section(f"the last {event_count} events", last_events(result, event_count))
    if drawing is not None:
        _draw(result, drawing)
    if result.violation:
        _print_section("to reproduce", [command(result)])
        return 1
    click.echo("\nAll invariants held, and the cluster settled.")
    return 0


def command(result: Result) -> str:
    """Return the command line that reproduces a run."""
    return f"python -m tests.simulation --seed {result.seed}{_flags(result.soak, result.copies)}"


def _flags(soak: bool, copies: bool) -> str:
    return " --copies" if copies else " --soak" if soak else ""


def _options(seed: int, soak: bool, copies: bool) -> Options:
    return Options.draw_copies(seed) if copies else Options.draw(seed, soak)


def last_events(result: Result, count: int) -> list[str]:
    """Repeat a run with tracing enabled, and return its last ``count`` events."""
    return _traced(result, Trace(max(0.0, result.virtual_s - TRACED_S))).lines(count)


def _traced(result: Result, trace: Trace) -> Trace:
    if result.copies:
        again = campaign.run_seed(result.seed, observers=(trace,), options=Options.draw_copies(result.seed))
    else:
        again = campaign.run_seed(result.seed, result.soak, (trace,))
    if again.trace_hash != result.trace_hash:
        click.echo(
            f"The second run of seed {result.seed} differed from the first "
            f"(trace hash {again.trace_hash}, not {result.trace_hash}): "
            "the simulation is not deterministic."
        )
    return trace


def _draw(result: Result, drawing: DiagramRequest) -> None:
    from_s, to_s = drawing.window.of(result)
    trace = _traced(result, Trace(from_s, to_s, drawing.heartbeats))
    options = _options(result.seed, result.soak, result.copies)
    notes = [
        f"{options.nodes} nodes, heartbeats {options.preset}, faults: {', '.join(options.faults)}",
        command(result),
    ]
    picture = draw(trace, f"Simulated run, seed {result.seed}", notes, result.violation)
    drawing.file.write(picture)
    click.echo(f"\n{drawing.file.name} shows the run from {from_s:.3f} s to {to_s:.3f} s.")


# --- many runs ------------------------------------------------------------------------------


def report(done: CampaignResult, events: int, marks: bool) -> int:
    """Print the totals of a multi-seed run and the details of each failing seed. Return the exit status."""
    _print_section("summary", summary_lines(done))
    _print_section("coverage probes", done.reached.report())
    for result in done.failing:
        report_failing(result, events)
    failed = bool(done.failing or (marks and done.reached.missing))
    if done.failing:
        _print_section("seeds with a violation", [", ".join(str(result.seed) for result in done.failing)])
    elif failed:
        click.echo(f"\n{len(done.reached.missing)} coverage probes were never hit.")
    if done.interrupted:
        click.echo("\nInterrupted.")
    return 1 if failed else 130 if done.interrupted else 0


def report_failing(result: Result, events: int) -> None:
    """Print a failing seed's options, the violated invariant and, if the simulation finished, its last events."""
    _print_section(f"seed {result.seed}", options_lines(_options(result.seed, result.soak, result.copies)))
    click.echo(f"\nVIOLATION\n{_indented(result.violation)}")
    if events and not result.lost:
        _print_section(f"the last {events} events", last_events(result, events))
    _print_section("to reproduce", [command(result)])


def summary_lines(done: CampaignResult) -> Iterator[str]:
    """Yield the totals over all simulated seeds as aligned lines."""
    yield from _columns(
        {
            "seeds": f"{len(done.results)} of {done.asked}, {len(done.failing)} with a violation",
            "virtual time": f"{done.virtual_s / 3600:.3f} h",
            "rate": f"{rate_of(done.virtual_s, done.wall_s * done.jobs):.2f} virtual h per minute and core, "
            f"{done.wall_s:.1f} s on {done.jobs} cores",
            "CPU time": f"{done.cpu_s:.1f} s, {rate_of(done.virtual_s, done.cpu_s):.2f} virtual h per CPU minute",
            "transactions": _counts(done.total(lambda result: result.outcomes)),
            "faults": _counts(done.total(lambda result: result.faults)),
            "exemptions": _counts(done.total(lambda result: result.exemptions)),
            "skipped checks": skipped_checks(done.results),
            "standings": _counts(done.total(lambda result: result.standings)),
            "epochs": str(sum(result.epochs for result in done.results)),
        }
    )


# --- a noisy run ----------------------------------------------------------------------------


def report_noise(result: NoiseResult, timeout_s: float) -> int:
    """Print the result of a ``--noise`` run, which tests for false failure reports. Return the exit status."""
    _print_section("summary", noise_lines(result, timeout_s))
    if not result.alarms:
        click.echo("\nNo false alarms.")
        return 0
    _print_section("false alarms", [f"{at_s:12.6f}  {text}" for at_s, text in result.alarms[:ALARMS_SHOWN]])
    click.echo(f"\n{len(result.alarms)} false alarms.")
    return 1


def noise_lines(result: NoiseResult, timeout_s: float) -> Iterator[str]:
    """Yield the statistics of a ``--noise`` run, such as stall counts and the longest silence, as aligned lines."""
    stalls = ", ".join(f">= {step_ms} ms {count}" for step_ms, count in result.stalls.items())
    yield from _columns(
        {
            "virtual time": f"{format_duration(result.virtual_s)}, {result.cpu_s:.1f} s of CPU time",
            "transactions": _counts(result.outcomes),
            "stalls": f"{stalls}; {result.stalled:.1%} of the time",
            "longest silence": f"{result.longest_silence_s * 1000:.0f} ms, the timeout is {format_duration(timeout_s)}",
            "nearest to an alarm": f"{result.nearest:.0%} of the timeout at that moment",
            "trace hash": result.trace_hash,
        }
    )


# --- lines ----------------------------------------------------------------------------------


def options_lines(options: Options) -> Iterator[str]:
    """Yield the options of a run, one per line, and then its reduced capacities."""
    values: dict[str, str] = {}
    capacities: dict[str, str] = {}
    for field in attrs.fields(Options):
        value = getattr(options, field.name)
        if isinstance(value, Mapping):
            capacities.update({name: _text(size) for name, size in value.items()})
        elif attrs.has(type(value)):
            values.update({name: _text(inner) for name, inner in attrs.asdict(value).items()})
        else:
            values[field.name] = "-" if value is None else _text(value)
    yield from _columns(values)
    if capacities:
        yield from _columns(capacities)


def result_lines(result: Result) -> Iterator[str]:
    """Yield the statistics of one run as aligned lines."""
    yield from _columns(
        {
            "virtual time": f"{result.virtual_s:.3f} s in {result.steps} steps, {result.cpu_s:.2f} s of CPU time",
            "transactions": _counts(result.outcomes),
            "faults": _counts(result.faults),
            "exemptions": _counts(result.exemptions),
            "skipped checks": skipped_checks([result]),
            "epochs": str(result.epochs),
            "standings": _counts(result.standings),
            "coverage probes": str(len(result.marks)),
            "trace hash": result.trace_hash,
        }
    )


def _text(value: object) -> str:
    if isinstance(value, tuple):
        return ", ".join(map(_text, value)) or "-"
    if isinstance(value, Enum):
        return str(value.value)
    return f"{value:g}" if isinstance(value, float) else str(value) or "-"


def _counts(counts: Mapping[str, int]) -> str:
    """Format counts in descending order."""
    ordered = sorted(counts.items(), key=lambda pair: (-pair[1], pair[0]))
    return ", ".join(f"{name} {count}" for name, count in ordered) or "none"


def _columns(values: Mapping[str, str]) -> Iterator[str]:
    width = max(map(len, values))
    return (f"{name:{width}}  {value}".rstrip() for name, value in values.items())


def _indented(text: str) -> str:
    return "\n".join(f"  {line}".rstrip() for line in text.splitlines())


def _print_section(title: str, lines: Iterator[str] | list[str]) -> None:
    click.echo(f"\n{title}")
    for line in lines:
        click.echo(f"  {line}")


if __name__ == "__main__":
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False, discardBuffer=True)  # discard the nodes' logs
    main(prog_name="python -m tests.simulation")
