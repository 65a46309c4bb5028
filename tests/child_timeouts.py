"""Timeouts for the child processes of low-priority tests (docs/contributing/testing.md).

Next to busy nodes, such a child gets about 1% of a CPU, so the time that it spends waiting for a CPU does not count.
"""

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

#: The interval at which a child's CPU wait time is read.
POLL_INTERVAL_S: Final = 0.2


def run(command: Sequence[str], seconds: float, **options: Any) -> subprocess.CompletedProcess[Any]:
    """Run a command and capture its output, with the timeout of :func:`communicate`."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as child:
        stdout, stderr = communicate(child, seconds)
    return subprocess.CompletedProcess(command, child.returncode, stdout, stderr)


def communicate(child: subprocess.Popen[Any], seconds: float) -> tuple[Any, Any]:
    """Wait for a child to exit, and return its stdout and stderr.

    :raises subprocess.TimeoutExpired: if the child had to be killed.
    """
    with killed_after(child, seconds):
        stdout, stderr = child.communicate()
    if child.returncode == -signal.SIGKILL:
        raise subprocess.TimeoutExpired(child.args, seconds, stdout, stderr)
    return stdout, stderr


@contextlib.contextmanager
def killed_after(child: subprocess.Popen[Any], seconds: float) -> Iterator[None]:
    """Kill a child and its descendants if the context lasts longer than ``seconds``, not counting CPU wait time."""
    over = threading.Event()
    watchdog = threading.Thread(target=_watch, args=(child.pid, seconds, over), daemon=True)
    watchdog.start()
    try:
        yield
    finally:
        over.set()
        watchdog.join()


class CpuWaits:
    """Measures how long a process and its descendants are runnable without getting a CPU."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._before: dict[int, float] = {}

    def since_last_s(self) -> float:
        """Return the longest time that one of the processes has waited since the last call."""
        before, self._before = self._before, {member: _waited_s(member) for member in family(self._pid)}
        return max(max(waited_s - before.get(member, 0.0), 0.0) for member, waited_s in self._before.items())


def _watch(pid: int, seconds: float, over: threading.Event) -> None:
    end_s = time.monotonic() + seconds
    waits = CpuWaits(pid)
    while time.monotonic() < end_s:
        if over.wait(POLL_INTERVAL_S):
            return
        end_s += waits.since_last_s()
    for member in family(pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)


def family(pid: int) -> list[int]:
    """Return a process and its descendants."""
    return [pid, *(member for child in _numbers(pid, "children") for member in family(child))]


def _waited_s(pid: int) -> float:
    """Return the total time that a process was runnable but had no CPU."""
    _, waited_ns, _ = _numbers(pid, "schedstat") or (0, 0, 0)
    return waited_ns / 1e9


def _numbers(pid: int, name: str) -> list[int]:
    """Return the numbers in a ``/proc`` file of a process's main thread, or an empty list if it has exited."""
    try:
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/{name}").read_text().split()]
    except OSError:
        return []
