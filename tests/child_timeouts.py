"""Bounds for the child processes of tests that give way to others (docs/contributing/testing.md).

Beside busy nodes such a child gets a hundredth of a processor.  So the time for which it waits for one does not count.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

#: How often it is looked how long a child has waited.
POLL_INTERVAL_S: Final = 0.2


def run(command: Sequence[str], seconds: float, **options: Any) -> subprocess.CompletedProcess[Any]:
    """Run a command and take what it prints, as :func:`communicate` does."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as child:
        stdout, stderr = communicate(child, seconds)
    return subprocess.CompletedProcess(command, child.returncode, stdout, stderr)


def communicate(child: subprocess.Popen[Any], seconds: float) -> tuple[Any, Any]:
    """What a child prints until it ends.

    :raises subprocess.TimeoutExpired: it had to be killed.
    """
    with killed_after(child, seconds):
        stdout, stderr = child.communicate()
    if child.returncode == -signal.SIGKILL:
        raise subprocess.TimeoutExpired(child.args, seconds, stdout, stderr)
    return stdout, stderr


@contextlib.contextmanager
def killed_after(child: subprocess.Popen[Any], seconds: float) -> Iterator[None]:
    """Meanwhile, kill a child and what it has started once they have had so much time."""
    over = threading.Event()
    watchdog = threading.Thread(target=_watch, args=(child.pid, seconds, over), daemon=True)
    watchdog.start()
    try:
        yield
    finally:
        over.set()
        watchdog.join()


def _watch(pid: int, seconds: float, over: threading.Event) -> None:
    end_s = time.monotonic() + seconds
    before: dict[int, float] = {}
    while time.monotonic() < end_s:
        if over.wait(POLL_INTERVAL_S):
            return
        waited = {member: _waited_s(member) for member in _family(pid)}
        end_s += max(max(waited_s - before.get(member, 0.0), 0.0) for member, waited_s in waited.items())
        before = waited
    for member in _family(pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(member, signal.SIGKILL)


def _family(pid: int) -> list[int]:
    return [pid, *(member for child in _numbers(pid, "children") for member in _family(child))]


def _waited_s(pid: int) -> float:
    """For how long a process was ready to run, and had no processor."""
    _, waited_ns, _ = _numbers(pid, "schedstat") or (0, 0, 0)
    return waited_ns / 1e9


def _numbers(pid: int, name: str) -> list[int]:
    """What Linux says of a process's first thread; nothing once that is gone."""
    try:
        return [int(word) for word in Path(f"/proc/{pid}/task/{pid}/{name}").read_text().split()]
    except OSError:
        return []
