"""Information about the machine that runs a benchmark, and about its processes."""

import contextlib
import os
import platform
import resource
import tempfile
import time
from importlib.metadata import version
from pathlib import Path

from txvbcast.bench.emulation import delays

#: Write size and duration of the fsync measurement.
FSYNC_BYTES = 512
FSYNC_S = 0.5


def describe() -> dict[str, object]:
    """Return the software versions, kernel, CPU model, load average and added delays as a JSON object."""
    return {
        "txvbcast": version("txvbcast"),
        "python": platform.python_version(),
        "twisted": version("twisted"),
        "kernel": f"{platform.system()} {platform.release()}",
        "processor": _processor(),
        "cores": os.cpu_count(),
        "load_average_1m": round(os.getloadavg()[0], 2),
        **delays(),
    }


def _processor() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except FileNotFoundError:
        lines = []
    models = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return models[0] if models else platform.machine()


def cpu_s(pid: int) -> float | None:
    """Return a process's total CPU time (user and system) in seconds, or None if it is unavailable."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:  # the latter if the process exits during the read
        return None
    fields = stat.rpartition(")")[2].split()  # skip the PID and the name, which may contain any character
    user, system = int(fields[11]), int(fields[12])
    return (user + system) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pid: int) -> int | None:
    """Return a process's resident memory in bytes, or None if it is unavailable."""
    try:
        pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
    except FileNotFoundError, ProcessLookupError:  # the latter if the process exits during the read
        return None
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def peak_memory_bytes(pid: int) -> int | None:
    """Return the highest resident memory that a process has had, in bytes, or None if it is unavailable."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except FileNotFoundError, ProcessLookupError:  # the latter if the process exits during the read
        return None
    return next((int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:")), None)


def reset_peak_memory(pid: int) -> None:
    """Lower the value of :func:`peak_memory_bytes` to the process's current resident memory."""
    with contextlib.suppress(FileNotFoundError):
        Path(f"/proc/{pid}/clear_refs").write_text("5")


def fsyncs_per_s(directory: Path) -> float:
    """Measure how many 512-byte appends with fsync per second a file in ``directory`` sustains."""
    block = b"\xa5" * FSYNC_BYTES
    with tempfile.TemporaryFile(dir=directory) as file:
        count, began_s = 0, time.perf_counter()
        while time.perf_counter() - began_s < FSYNC_S:
            os.pwrite(file.fileno(), block, count * FSYNC_BYTES)
            os.fsync(file.fileno())
            count += 1
        return count / (time.perf_counter() - began_s)


def allow_open_files(needed: int) -> None:
    """Raise the open file limit of this process and its children to at least ``needed``.

    :raises ValueError: if the hard limit is too low.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise ValueError(f"{needed} open files are needed but the limit is {hard}; raise it with ulimit -n")
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))
