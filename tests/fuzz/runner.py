"""Run the fuzzer in a child process with time and memory limits, and report the outcome."""

import platform
import re
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

import attrs

from tests import ROOT, child_timeouts
from tests.fuzz import INPUT_BYTES_MAX, samples

#: The folder for inputs that violated a property.
FOUND: Final = Path(__file__).parent / "found"

#: Timeout for one input, generous enough for a busy machine. A slower input counts as a hang.
INPUT_TIMEOUT_S: Final = 30

#: Maximum number of consecutive mutations of one input. More mutations rarely leave it parseable.
MUTATIONS_MAX: Final = 2

#: Extra time for the child to start, run the corpus and exit.
MARGIN_S: Final = 120

#: Memory limit for the child, which needs about 80 MB.
RSS_MB_MAX: Final = 512

#: An intermediate shell, because a child inherits the peak RSS of the process that starts it.
_IN_BETWEEN: Final = ("sh", "-c", '"$@"; exit $?', "sh")

_STATUS: Final = re.compile(
    r"#(?P<runs>[0-9]+)\s+(?P<what>\w+)\s+cov: (?P<coverage>[0-9]+) .*corp: (?P<corpus>[0-9]+)/"
)
_WRITTEN: Final = re.compile(r"Test unit written to (?P<path>.*)")
_DONE: Final = re.compile(r"stat::number_of_executed_units:\s+(?P<runs>\d+)")
_CHATTER: Final = re.compile(r"INFO: |WARNING: Failed to find function|stat::|#+ |\"|Done |artifact_prefix=|MS: |\s*$")
_PROGRESS_EVENTS: Final = ("INITED", "pulse", "DONE")

#: Number of trailing output lines to keep, enough for a traceback.
OUTPUT_LINES_MAX: Final = 200


@attrs.frozen
class Progress:
    """The number of inputs tried, branches covered, and inputs kept for their new coverage."""

    runs: int
    coverage: int
    corpus: int


@attrs.frozen
class Outcome:
    """The outcome of a fuzzer run.

    :ivar found: the file with the input that violated a property, or None.
    :ivar output: the end of the child's output, including any traceback.
    """

    progress: Progress
    found: Path | None
    output: str
    status: int


def unavailable_reason() -> str | None:
    """Return the reason why the fuzzer is unavailable on this platform, or None if it is supported."""
    machine = (platform.system(), platform.machine(), platform.python_implementation())
    if machine != ("Linux", "x86_64", "CPython") or sys.version_info >= (3, 15):
        return f"atheris 3.1.0 has no wheel for {' '.join(machine)} {platform.python_version()}"
    return None


def fuzz(
    target: str,
    seconds: int,
    seed: int = 0,
    runs: int = -1,
    mutant: str = "",
    found: Path = FOUND,
    on_progress: Callable[[Progress], None] = lambda progress: None,
    grown: Path | None = None,
) -> Outcome:
    """Fuzz a target for ``seconds``, starting from the shipped corpus, until an input violates a property.

    :param seed: the random seed, or 0 for a new seed on each run.
    :param runs: the maximum number of inputs to try, or -1 for no limit.
    :param mutant: the name of a mutant in :mod:`tests.fuzz.mutants` to install.
    :param found: the folder in which to save a failing input.
    :param on_progress: called periodically with the progress so far.
    :param grown: a folder for inputs that add coverage to the shipped corpus.
    """
    found.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"fuzz-{target}-") as folder:
        for name, data in samples.corpus(target).items():
            Path(folder, name).write_bytes(data)
        options = (
            f"-max_total_time={seconds}",
            f"-runs={runs}",
            f"-seed={seed}",
            f"-max_len={INPUT_BYTES_MAX}",
            f"-mutate_depth={MUTATIONS_MAX}",
            f"-timeout={INPUT_TIMEOUT_S}",
            f"-report_slow_units={INPUT_TIMEOUT_S}",  # slow inputs would be saved as findings
            f"-rss_limit_mb={RSS_MB_MAX}",
            f"-artifact_prefix={found}/{target}-",
            "-print_final_stats=1",
            *([str(grown)] if grown else []),  # the fuzzer writes to the first folder
            folder,
        )
        command = [*_IN_BETWEEN, sys.executable, "-m", "tests.fuzz.child", target, mutant, *options]
        with subprocess.Popen(
            command,
            cwd=ROOT,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            process_group=0,
        ) as child:
            return followed(child, seconds + MARGIN_S, on_progress)


def followed(child: subprocess.Popen[str], timeout_s: float, on_progress: Callable[[Progress], None]) -> Outcome:
    """Parse the child's output until it exits, and kill it after ``timeout_s``."""
    assert child.stdout is not None
    progress, found = Progress(0, 0, 0), None
    output: deque[str] = deque(maxlen=OUTPUT_LINES_MAX)
    with child_timeouts.killed_after(child, timeout_s):
        for line in child.stdout:
            if status := _STATUS.match(line):
                progress = Progress(*map(int, status.group("runs", "coverage", "corpus")))
                if status["what"] in _PROGRESS_EVENTS:
                    on_progress(progress)
            elif done := _DONE.match(line):
                progress = attrs.evolve(progress, runs=int(done["runs"]))
            elif written := _WRITTEN.search(line):
                found = Path(written["path"])
            elif not _CHATTER.match(line):
                output.append(line)
        status_code = child.wait()
    return Outcome(progress, found, "".join(output), status_code)


def finding(target: str, outcome: Outcome) -> str:
    """Describe a failing input, and give the command that replays it."""
    assert outcome.found is not None
    data = outcome.found.read_bytes()
    return (
        f"an input violated a property of {target}\n{outcome.output}\n{len(data)} bytes: {data.hex()}\n"
        f"saved in {outcome.found}\n"
        f"to replay: python -m tests.fuzz --target {target} --replay {outcome.found}"
    )
