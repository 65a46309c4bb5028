"""A temporary copy of the checkout, in which tests run against changed source code."""

from __future__ import annotations

import hashlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Literal

import psutil

from tests.mutation.lines import PACKAGES, with_probes
from tests.mutation.nearest import Survey, candidate_modules, imports_of

Outcome = Literal["killed", "hung", "survived"]

#: A test hangs if it takes this much longer than three times its usual time. That allows for imports, and for the
#: start of a database server.
_HANG_S: Final = 20
#: The limit for one unmutated test module.
_MODULE_MAX_S: Final = 900
#: How long a worker gets to stop its database servers and delete their files.
_EXIT_S: Final = 5


class Workspace:
    """A copy of the files of ``root`` that Git does not ignore, in ``directory``. ``python`` runs its tests."""

    def __init__(self, root: Path, directory: Path, python: str) -> None:
        self._copy, self._log, self._python = directory / "copy", directory / "log", python
        files = subprocess.check_output(["git", "ls-files", "-zco", "--exclude-standard"], cwd=root, text=True)
        for name in files.split("\0"):
            if (root / name).is_file():
                (self._copy / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(root / name, self._copy / name)
        self.sources = {
            str(file.relative_to(self._copy)): file.read_text()
            for package in PACKAGES
            for file in sorted((self._copy / "txvbcast" / package).rglob("*.py"))
        }

    def survey(self, cache: Path, log: Callable[[str], None]) -> list[Survey]:
        """Return what each test runs. A test module is run again only if it or the mutated packages have changed."""
        modules, product = candidate_modules(self._copy), repr(self.sources)
        files = {
            name: cache / f"{name}-{hashlib.sha256((product + source).encode()).hexdigest()[:16]}.json"
            for name, source in modules.items()
        }
        cache.mkdir(parents=True, exist_ok=True)
        for outdated in set(cache.glob("*.json")) - set(files.values()):
            outdated.unlink()
        if missing := [name for name, file in files.items() if not file.exists()]:
            log(f"Running {len(missing)} test modules unmutated, to record which lines each test runs ...")
            probed = {path: with_probes(source, path) for path, source in self.sources.items()}
            with self._changed(probed), self._worker(paths=list(probed), modules=missing) as receive:
                for name in missing:
                    if not (report := receive(_MODULE_MAX_S)):
                        raise ChildProcessError(f"{name} did not finish unmutated:\n{self._log.read_text()[-2000:]}")
                    for test in report.pop("failed"):
                        log(f"Leaving out {test}, which failed or was skipped")
                    files[name].write_text(json.dumps({**report, "imports": imports_of(modules[name])}))
        return [Survey(**json.loads(file.read_text())) for file in files.values()]

    def judge(self, path: str, source: str, tests: dict[str, float], limit_s: float) -> tuple[Outcome, str]:
        """Run tests against a mutated module, and return the outcome with the deciding test or the number of passes.

        A test that fails or hangs is repeated unmutated. Unless it then passes, the remaining tests decide.
        """
        remaining, passed = dict(tests), 0
        while remaining:
            began_s = time.monotonic()
            with self._changed({path: source}):
                outcome, count = self._run(remaining, limit_s)
            limit_s -= time.monotonic() - began_s
            passed += count
            if outcome == "survived":
                break
            test = list(remaining)[count]
            if self._run({test: tests[test]}, _MODULE_MAX_S) == ("survived", 1):
                return outcome, test
            remaining = dict(list(remaining.items())[count + 1 :])
        return "survived", f"{passed} of {len(tests)} tests ran and passed"

    def _run(self, tests: dict[str, float], limit_s: float) -> tuple[Outcome, int]:
        """Return the outcome, and how many tests passed before it."""
        deadline_s = time.monotonic() + limit_s
        with self._worker(tests=list(tests)) as receive:
            for count, usual_s in enumerate(tests.values()):
                left_s, hang_s = deadline_s - time.monotonic(), _HANG_S + 3 * usual_s
                passed = receive(min(left_s, hang_s))
                if passed is None:
                    return "hung" if hang_s < left_s else "survived", count
                if not passed:
                    return "killed", count
        return "survived", len(tests)

    @contextmanager
    def _changed(self, sources: dict[str, str]) -> Iterator[None]:
        def write(path: str, source: str) -> None:
            file = self._copy / path
            file.write_text(source)
            # Python would trust the bytecode if the size and the second of the change are the same.
            for compiled in file.parent.glob(f"__pycache__/{file.stem}.*.pyc"):
                compiled.unlink()

        for path, source in sources.items():
            write(path, source)
        try:
            yield
        finally:
            for path in sources:
                write(path, self.sources[path])

    @contextmanager
    def _worker(self, **request: Any) -> Iterator[Callable[[float], Any]]:
        """Start a worker, and give a function that waits for its next report: None is a timeout, and False its exit."""
        reading, writing = os.pipe()
        buffer = bytearray()

        def receive(timeout_s: float) -> Any:
            while b"\n" not in buffer:
                if timeout_s <= 0 or not select.select([reading], [], [], timeout_s)[0]:
                    return None
                if not (chunk := os.read(reading, 1 << 16)):
                    return False
                buffer.extend(chunk)
            line, _, buffer[:] = buffer.partition(b"\n")
            return json.loads(line)

        environment = {**os.environ, "PYTHONPATH": str(self._copy), "PYTHONDONTWRITEBYTECODE": ""}
        with tempfile.TemporaryDirectory(dir=self._copy.parent) as scratch, self._log.open("wb") as log:
            Path(scratch, "request").write_text(json.dumps(request))
            worker = psutil.Popen(
                [self._python, "-m", "tests.mutation.worker", "request", str(writing)],
                cwd=scratch,
                env=environment,
                pass_fds=[writing],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            os.close(writing)
            try:
                yield receive
            finally:
                os.close(reading)  # a worker that still runs tests exits at its next report
                _stop(worker)


def _stop(worker: psutil.Popen) -> None:
    """Wait for a worker to exit, then interrupt it, and finally kill it and its descendants."""
    processes = {worker}
    for number in (signal.SIGINT, signal.SIGKILL):
        with suppress(psutil.NoSuchProcess):
            processes.update(worker.children(recursive=True))
        with suppress(psutil.TimeoutExpired):
            worker.wait(_EXIT_S)
            break
        worker.send_signal(number)
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    worker.wait()
