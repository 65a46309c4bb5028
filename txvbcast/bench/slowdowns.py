"""Slow down the disks or the CPUs of running local servers, as a backup or a live migration does.

txvbcast and etcd are slowed down alike. A node that runs with a guest's CPU clocks is also charged for its stops.

Both methods are inexact. Slow disks use strace, which also delays the servers' other system calls a little. A throttled
server's threads can use several cores while it runs.
"""

import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import emulation, guest_clock

#: The time that is added to each sync of a slow disk.
SYNC_MS: Final = 150
#: A throttled server runs for this long in each period. QEMU's auto-converge uses the same time slice.
RUN_S, PERIOD_S = 0.01, 0.25
_ATTACH_S_MAX: Final = 30.0
_POLL_INTERVAL_S: Final = 0.01


def no_slow_disks_reason() -> str:
    """Return why :func:`slow_disks` cannot be used, or an empty string."""
    if emulation.delays().get("sync_ms"):
        return "--sync already delays the syncs; omit it"
    return "" if shutil.which("strace") else "it needs the program strace; install the package strace"


@contextmanager
def slow_disks(pids: Collection[int]) -> Iterator[None]:
    """Delay every sync of the processes for the duration of the ``with`` block.

    :raises CommandError: if a process cannot be traced.
    """
    with ExitStack() as stack:
        for pid in pids:
            command = [*emulation.strace_command(SYNC_MS), "-p", str(pid)]
            tracer = stack.enter_context(subprocess.Popen(command))
            stack.callback(tracer.terminate)
            until_s = time.monotonic() + _ATTACH_S_MAX
            while tracers_of(pid) != {tracer.pid}:
                if tracer.poll() is not None or time.monotonic() > until_s:
                    text = f"cannot delay syncs: strace did not attach to process {pid}; run the benchmark as root"
                    raise CommandError("unreachable", text)
                time.sleep(_POLL_INTERVAL_S)
        yield


def tracers_of(pid: int) -> set[int]:
    """Return the IDs of the processes that trace the threads of a process, with 0 for an untraced thread."""
    found = set()
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        with suppress(OSError):  # the thread has ended
            found.add(int(status.read_text().partition("TracerPid:")[2].split()[0]))
    return found


@contextmanager
def throttled(pids: Collection[int]) -> Iterator[None]:
    """Let the processes run only briefly, and at different times, for the duration of the ``with`` block."""
    over = threading.Event()
    with ThreadPoolExecutor(len(pids)) as pool:
        try:
            throttles = [pool.submit(_throttle, pid, PERIOD_S * k / len(pids), over) for k, pid in enumerate(pids)]
            yield
        finally:
            over.set()
    for each in throttles:
        each.result()


def _throttle(pid: int, delay_s: float, over: threading.Event) -> None:
    clock = guest_clock.find_clock(pid)
    over.wait(delay_s)
    while not over.wait(RUN_S):
        is_computing, began_s = guest_clock.is_computing(pid), time.monotonic()
        os.kill(pid, signal.SIGSTOP)
        try:
            over.wait(PERIOD_S - RUN_S)
            if clock is not None and is_computing:
                guest_clock.charge(clock, time.monotonic() - began_s)
        finally:
            os.kill(pid, signal.SIGCONT)
