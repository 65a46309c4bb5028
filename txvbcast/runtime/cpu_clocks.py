"""The CPU clocks by which a node tells its own work from a lack of CPU.

Like the reactor, they belong to the process. A benchmark installs those of a throttled guest before its node starts.
"""

import time
from collections.abc import Callable

import attrs


@attrs.frozen
class CpuClocks:
    """Functions that return CPU time in seconds.

    :ivar thread_s: the CPU time of the calling thread.
    :ivar process_s: the CPU time of all threads.
    """

    thread_s: Callable[[], float] = time.thread_time
    process_s: Callable[[], float] = time.process_time


_installed = [CpuClocks()]


def install_cpu_clocks(clocks: CpuClocks) -> None:
    """Set the clocks of the nodes that this process creates from now on."""
    _installed[0] = clocks


def cpu_clocks() -> CpuClocks:
    """Return the installed clocks, which are the system's by default."""
    return _installed[0]
