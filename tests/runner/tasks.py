"""The child processes of a test run, and their results."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import attrs

from tests import ROOT
from tests.child_timeouts import CpuWaits, family
from tests.runner.forking import ForkedProcess, ForkServer
from tests.runner.plan import Job, Priority

#: The number of output lines that are shown for a process that failed. A stack from faulthandler has up to 100.
_TAIL_LINES: Final = 120
#: How long an aborted process may take to print its stacks.
_ABORT_S: Final = 60.0


@attrs.frozen
class Result:
    """The outcome of a test or check: "passed", "skipped" or "failed".

    :ivar detail: the traceback, or the reason for the skip.
    :ivar rerun: the command that runs it again.
    """

    name: str
    outcome: str
    detail: str = ""
    rerun: str = ""
    wall_s: float = 0.0
    cpu_s: float = 0.0


@attrs.define(eq=False)
class Process:
    """A command that runs in a process group of its own, so that its children can be stopped with it."""

    child: ForkedProcess
    output: Path
    began_s: float = attrs.field(factory=time.monotonic)
    waits: CpuWaits = attrs.Factory(lambda self: CpuWaits(self.child.pid), takes_self=True)
    _progress: int = attrs.field(default=0, init=False)
    _stalled_s: float = attrs.field(default=0.0, init=False)

    @classmethod
    def start(cls, server: ForkServer, command: Sequence[str], niceness: int, output: Path) -> Process:
        return cls(server.fork(command, output, Path.cwd(), niceness=niceness, is_job=True), output)

    def has_exited(self) -> bool:
        return self.child.poll() is not None

    def add_stall(self, progress: int, period_s: float) -> float:
        """Count a period unless ``progress`` has changed in it, and return the time since the last change."""
        self._stalled_s = self._stalled_s + period_s if progress == self._progress else 0.0
        self._progress = progress
        return self._stalled_s

    def abort(self) -> None:
        """End the process so that a worker prints its stacks, and then kill its descendants, also in other groups."""
        _, *descendants = family(self.child.pid)
        self.child.send_signal(signal.SIGABRT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.child.wait(_ABORT_S)
        self.signal_group(signal.SIGKILL)
        for pid in descendants:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def signal_group(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, number)

    def tail(self) -> str:
        return "\n".join(self.output.read_text(errors="replace").splitlines()[-_TAIL_LINES:])


@attrs.frozen
class Account:
    """The means to run tasks as one user.

    :ivar scratch: a directory for the tasks' files, in which that user can write.
    """

    server: ForkServer
    scratch: Path

    def file(self, name: str) -> Path:
        """Create an empty file that belongs to the user."""
        path, owner = self.scratch / name, self.scratch.stat()
        path.touch()
        if owner.st_uid != os.geteuid():
            os.chown(path, owner.st_uid, owner.st_gid)
        return path


@attrs.frozen(eq=False)
class Check:
    """A linter or type checker from the virtual environment. It only counts if it fails."""

    name: str
    words: tuple[str, ...]
    account: Account
    priority = Priority.CPU_BOUND
    size = 0

    def command(self) -> list[str]:
        return [str(ROOT / ".venv" / "bin" / self.words[0]), *self.words[1:]]

    def progress(self) -> int:
        return 0

    def results_so_far(self) -> list[Result]:
        return []

    def results(self, process: Process) -> list[Result]:
        if process.child.returncode == 0:
            return []
        return [Result(self.name, "failed", process.tail(), f".venv/bin/{shlex.join(self.words)}")]


@attrs.frozen(eq=False)
class Trial:
    """A job that a worker process runs.

    :ivar number: the name, without a suffix, of the files that are exchanged with the worker.
    :ivar directory: trial's temporary directory.
    """

    job: Job
    account: Account
    number: int
    directory: Path

    @property
    def name(self) -> str:
        return self.job.name + ("" if self.priority is Priority.NORMAL else f" ({self.priority.value})")

    @property
    def priority(self) -> Priority:
        return self.job.priority

    @property
    def size(self) -> int:
        return self.job.size

    def command(self) -> list[str]:
        tests, results = self.account.file(f"{self.number}.json"), self.account.file(f"{self.number}.jsonl")
        tests.write_text(json.dumps(self.job.tests))
        results.write_text("")
        return [sys.executable, "-m", "tests.runner.worker", str(tests), str(results), str(self.directory)]

    def progress(self) -> int:
        """Return the number of tests that have finished."""
        return len({line["test"] for line in self._lines() if line["outcome"] != "started"})

    def results_so_far(self) -> list[Result]:
        """Return one result per test that has finished."""
        found: dict[str, Result] = {}
        for line in self._lines():
            name, outcome, detail = line["test"], line["outcome"], line["detail"]
            if name in found and found[name].outcome == "failed":  # a cleanup can fail after its test has failed
                outcome, detail = "failed", found[name].detail + detail
            if line["outcome"] != "started":
                found[name] = Result(name, outcome, detail, self._rerun(name), line["wall_s"], line["cpu_s"])
        return list(found.values())

    def results(self, process: Process) -> list[Result]:
        """Return one result per test, and a failure if the worker crashed or left tests out."""
        results = self.results_so_far()
        running = next((line["test"] for line in self._lines()[-1:] if line["outcome"] == "started"), None)
        status, missing = process.child.returncode, self.size - len(results)
        if missing > 0 or status < 0 or status != 0 and all(result.outcome != "failed" for result in results):
            detail = f"{process.tail()}\nThe test process exited with status {status}; {missing} tests did not finish."
            name = running or self.job.name
            results.append(Result(name, "failed", detail, self._rerun(name)))
        return results

    def _rerun(self, name: str) -> str:
        return f"scripts/test {name}" + " --drop-root" * self.job.drops_root

    def _lines(self) -> list[dict]:
        *complete, _ = (self.account.scratch / f"{self.number}.jsonl").read_text().split("\n")
        return [json.loads(line) for line in complete]


Task = Check | Trial
