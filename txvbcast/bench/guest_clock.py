"""Run a benchmark's node with the CPU clocks of a guest, which keep running while its hypervisor withholds the CPU.

No signal or cgroup has that effect. ``python -m txvbcast.bench.guest_clock`` therefore runs ``python -m twisted`` with
clocks that add the stops that another process charges to it, through shared memory.
"""

import mmap
import os
import runpy
import struct
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from txvbcast.runtime.cpu_clocks import CpuClocks, install_cpu_clocks

_MEMORY_NAME: Final = "txvbcast-charged"
_SECONDS: Final = struct.Struct("d")


def install() -> None:
    """Give this process's node CPU clocks to which :func:`charge` adds, for the process and for its main thread."""
    memory, path = tempfile.mkstemp(prefix=_MEMORY_NAME, dir="/dev/shm")  # some builds of Python lack os.memfd_create
    os.unlink(path)
    os.ftruncate(memory, _SECONDS.size)
    charged = memoryview(mmap.mmap(memory, _SECONDS.size)).cast("d")
    main = threading.get_ident()
    install_cpu_clocks(
        CpuClocks(
            thread_s=lambda: time.thread_time() + (charged[0] if threading.get_ident() == main else 0.0),
            process_s=lambda: time.process_time() + charged[0],
        )
    )


def is_computing(pid: int) -> bool:
    """Return whether the main thread of a process is runnable, so that a guest would charge a stop to it."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "R"


def find_clock(pid: int) -> Path | None:
    """Return the file for :func:`charge`, or None if the process has its ordinary clocks."""
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor was closed
            if path.readlink().name.startswith(_MEMORY_NAME):
                return path
    return None


def charge(clock: Path, seconds: float) -> None:
    """Advance the CPU clocks of a stopped process."""
    with clock.open("r+b", buffering=0) as file:
        (charged_s,) = _SECONDS.unpack(file.read(_SECONDS.size))
        file.seek(0)
        file.write(_SECONDS.pack(charged_s + seconds))


if __name__ == "__main__":
    install()
    runpy.run_module("twisted", run_name="__main__")
