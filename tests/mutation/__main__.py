"""Make a random sample of small changes to new code, and report those that the nearest tests do not notice.

The changes are made in a temporary copy. See docs/contributing/testing.md.
"""

from __future__ import annotations

import argparse
import difflib
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import get_args

from tests import ROOT
from tests.mutation.lines import Mutant, draw, new_lines, statement_line
from tests.mutation.nearest import nearest_tests
from tests.mutation.workspace import Outcome, Workspace

report = partial(print, flush=True)


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive whole number")
    return int(text)


def _earlier_sample(text: str) -> tuple[int, int]:
    if not (match := re.fullmatch(r"(\d+):(\d+)", text)):
        raise argparse.ArgumentTypeError(f"{text!r} is not a sample's size and seed, such as 60:1")
    return int(match[1]), int(match[2])


def _commit(text: str) -> str:
    command = ["git", "rev-parse", "--verify", "--quiet", "--end-of-options", f"{text}^{{commit}}"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise argparse.ArgumentTypeError(f"{text!r} is not a commit of this repository; see 'git log'")
    return found.stdout.strip()


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line, or exit with status 2."""
    parser = argparse.ArgumentParser(prog="scripts/mutate", description=__doc__)
    add = parser.add_argument
    add("--since", type=_commit, required=True, metavar="COMMIT", help="Mutate lines that are new since this commit.")
    add("--sample", type=_positive, default=30, metavar="SIZE", help="Number of mutants. Default: 30.")
    add("--seed", type=_positive, default=1, help="Seed of the sample. Default: 1.")
    add(
        "--exclude",
        type=_earlier_sample,
        action="append",
        default=[],
        metavar="SIZE:SEED",
        help="Avoid the places of an earlier sample. Repeat the option for several, in the order of their runs.",
    )
    add("--only", type=_positive, nargs="+", metavar="N", help="Run only the mutants with these numbers.")
    add("--timeout", type=_positive, default=120, metavar="SECONDS", help="Time limit for a mutant. Default: 120.")
    add("--python", default=str(ROOT / ".venv/bin/python"), help="Interpreter of the tests. Default: that of .venv.")
    options = parser.parse_args(arguments)
    if options.only and max(options.only) > options.sample:
        parser.error(f"argument --only: a sample of {options.sample} has no mutant {max(options.only)}")
    if not Path(options.python).is_file():
        parser.error(f"argument --python: {options.python!r} is not a file; give the path of an interpreter")
    return options


def _run(options: argparse.Namespace, workspace: Workspace) -> None:
    from tests.mutation.operators import mutants_of, mutated  # needs Cosmic Ray

    lines = new_lines(ROOT, options.since)
    mutants = [mutant for path in lines for mutant in mutants_of(path, workspace.sources[path], lines[path])]
    excluded: list[Mutant] = []
    for size, seed in options.exclude:
        excluded += draw(mutants, size, seed, excluded)
    sample = draw(mutants, options.sample, options.seed, excluded)
    report(f"{sum(map(len, lines.values()))} new lines have {len({mutant[:2] for mutant in mutants})} places to mutate")

    surveys = workspace.survey(ROOT / "build" / "mutation", report)
    outcomes: Counter[Outcome] = Counter()
    for number in options.only or range(1, len(sample) + 1):
        mutant, began_s = sample[number - 1], time.monotonic()
        path, line, original = mutant.path, mutant.start[0], workspace.sources[mutant.path]
        source = mutated(original, mutant)
        tests = nearest_tests(path, statement_line(original, line), surveys)
        outcome, detail = workspace.judge(path, source, tests, options.timeout)
        outcomes[outcome] += 1
        change = mutant.operator.rpartition("/")[2]
        report(f"{number}. {outcome} in {time.monotonic() - began_s:.0f} s: {path}:{line} {change} ({detail})")
        if outcome == "survived":
            diff = difflib.unified_diff(original.splitlines(True), source.splitlines(True), f"a/{path}", f"b/{path}")
            report("".join(diff))
    report(f"Seed {options.seed}: " + ", ".join(f"{outcomes[outcome]} {outcome}" for outcome in get_args(Outcome)))


def main() -> None:
    options = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="txvbcast-mutation-") as directory:
            _run(options, Workspace(ROOT, Path(directory), str(Path(options.python).absolute())))
    except (ValueError, ChildProcessError) as error:
        sys.exit(f"scripts/mutate: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
