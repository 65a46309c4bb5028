"""Report the lines of core/, node/ and kv/ that random seeds do not run.

Only lines within functions count, because an import runs the others. The exit status is 1 if a seed fails.
"""

from __future__ import annotations

import argparse
import ast
import json
import os
import random
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import groupby
from pathlib import Path

from txvbcast.sim import campaign

PACKAGES = ("txvbcast/core", "txvbcast/node", "txvbcast/kv")
#: The number of seeds that one process simulates.
BATCH_SEEDS = 25

#: For each file, whether each of its executable lines has run.
Lines = Mapping[str, Mapping[int, bool]]


def function_lines(source: str) -> set[int]:
    """Return the numbers of the lines in function bodies, except for the bodies that only have a docstring."""
    functions = (
        each for each in ast.walk(ast.parse(source)) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)
    )
    bodies = (each.body[bool(ast.get_docstring(each)) :] for each in functions)
    return {line for body in bodies if body for line in range(body[0].lineno, body[-1].end_lineno + 1)}


def merge(reports: Iterable[dict]) -> Lines:
    """Combine SlipCover's JSON reports. A line has run if it has in any of them."""
    lines = {}
    for path, file in (each for report in reports for each in report["files"].items()):
        known = dict.fromkeys(file["missing_lines"], False) | lines.get(path, {})
        lines[path] = known | dict.fromkeys(file["executed_lines"], True)
    return lines


def gaps(lines: Mapping[int, bool]) -> str:
    """Return the ranges of a file's lines that have not run, as in ``3-7, 12``."""
    runs = (list(run) for has_run, run in groupby(sorted(lines), lines.get) if not has_run)
    return ", ".join(f"{run[0]}-{run[-1]}" if run[1:] else str(run[0]) for run in runs)


def describe(lines: Lines) -> Iterator[str]:
    """Yield each file's gaps, the largest last, and then the coverage of each package and of all."""
    missing = Counter({path: list(file.values()).count(False) for path, file in lines.items()})
    for path, count in reversed((+missing).most_common()):
        yield f"{count:4} of {len(lines[path]):3}  {path}: {gaps(lines[path])}"
    for name, prefixes in (*zip(PACKAGES, PACKAGES, strict=True), ("total", PACKAGES)):
        all_lines = [has_run for path, file in lines.items() if path.startswith(prefixes) for has_run in file.values()]
        yield f"{name}: {sum(all_lines)} of {len(all_lines)} lines have run ({sum(all_lines) / len(all_lines):.1%})"


def _simulate(seeds: Collection[int]) -> int:
    campaign.prepare_process()
    failing = [result for result in map(campaign.run_seed, seeds) if result.violation]
    for result in failing:
        print(f"seed {result.seed} fails: {result.violation.splitlines()[0][:300]}", flush=True)
    return int(bool(failing))


def _measure(directory: str, seeds: range) -> tuple[int, dict]:
    """Simulate seeds in a new process, and return its exit status and SlipCover's report."""
    output = Path(directory, f"{seeds.start}.json")
    tool = [sys.executable, "-m", "slipcover", "--json", "--out", output, "--source", ",".join(PACKAGES)]
    batch = ["--first", str(seeds.start), "--seeds", str(len(seeds)), "--only-simulate"]
    status = subprocess.run([*tool, "-m", __spec__.name, *batch], check=False).returncode
    return status, json.loads(output.read_text())


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/seed-coverage", description=__doc__)
    parser.add_argument("--first", type=int, default=random.randrange(1 << 24), help="the first seed (default: random)")
    parser.add_argument("--seeds", type=int, default=250, help="the number of seeds (default: 250)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="the number of processes (default: one per CPU)"
    )
    parser.add_argument("--only-simulate", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if min(arguments.seeds, arguments.jobs) < 1:
        parser.error("--seeds and --jobs must be at least 1")
    seeds = range(arguments.first, arguments.first + arguments.seeds)
    if arguments.only_simulate:
        return _simulate(seeds)
    print(f"Simulating seeds {seeds[0]} to {seeds[-1]}.", flush=True)
    batches = [seeds[start : start + BATCH_SEEDS] for start in range(0, len(seeds), BATCH_SEEDS)]
    with tempfile.TemporaryDirectory(prefix="seed-coverage-") as directory, ThreadPoolExecutor(arguments.jobs) as pool:
        statuses, reports = zip(*pool.map(partial(_measure, directory), batches), strict=True)
    counted = {}
    for path, file in merge(reports).items():
        counted[path] = {line: file[line] for line in file.keys() & function_lines(Path(path).read_text())}
    print(*describe(counted), sep="\n")
    return int(any(statuses))


if __name__ == "__main__":
    sys.exit(main())
