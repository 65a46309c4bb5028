"""``python -m tests.fuzz``: run the fuzzer, replay a failing input, or update the corpus."""

import tempfile
import time
from pathlib import Path

import click

from tests.fuzz import CORPUS, TARGETS, check_of, corpus_selection, runner


@click.command()
@click.option("--target", type=click.Choice(TARGETS), default=TARGETS[0], show_default=True, help="Target to fuzz.")
@click.option("--seconds", type=click.IntRange(1), default=60, show_default=True, help="Duration of the run.")
@click.option("--seed", type=click.IntRange(0), default=0, help="Random seed, or 0 for a new seed on each run.")
@click.option(
    "--replay", type=click.Path(exists=True, dir_okay=False, path_type=Path), help="Check the input in this file."
)
@click.option("--grow", is_flag=True, help="Add inputs with new coverage to the corpus.")
def main(target: str, seconds: int, seed: int, replay: Path | None, grow: bool) -> None:
    """Fuzz a parser of external input, searching for an input that violates one of its properties."""
    if replay is not None:
        replay_input(target, replay)
    elif reason := runner.unavailable_reason():
        raise click.ClickException(reason)
    else:
        fuzz(target, seconds, seed, grow)


def replay_input(target: str, path: Path) -> None:
    """Check the input in ``path``, and let any violation propagate."""
    data = path.read_bytes()
    check_of(target)(data)
    click.echo(f"{path}: {len(data)} bytes, no property violated")


def fuzz(target: str, seconds: int, seed: int, grow: bool) -> None:
    """Run the fuzzer, and print its progress and result."""
    began_s = time.monotonic()

    def on_progress(progress: runner.Progress) -> None:
        took_s = time.monotonic() - began_s
        click.echo(
            f"{took_s:5.0f} s: {progress.runs} executions, {progress.runs / took_s:.0f}/s, "
            f"coverage {progress.coverage}, corpus {progress.corpus}"
        )

    with tempfile.TemporaryDirectory(prefix="fuzz-grown-") as folder:
        outcome = runner.fuzz(target, seconds, seed, on_progress=on_progress, grown=Path(folder))
        if grow:
            click.echo(f"{corpus_selection.keep(target, Path(folder))} new files in {CORPUS / target}")
    if outcome.found is not None:
        raise click.ClickException(runner.finding(target, outcome))
    if outcome.status != 0:
        raise click.ClickException(f"the fuzzer exited with status {outcome.status}:\n{outcome.output}")


if __name__ == "__main__":
    main(prog_name="python -m tests.fuzz")
