"""Find out how much memory this process may use."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the machine's physical memory, or the limit of this process's cgroup (version 2) if that is lower.

    :param root: the directory that contains ``proc`` and ``sys``.
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with suppress(OSError):
        _, _, name = os.fsdecode((root / "proc/self/cgroup").read_bytes()).partition("0::/")
        group = Path(name.partition("\n")[0])
        for each in (group, *group.parents):
            with suppress(OSError, ValueError):  # a group without a limit has no such file, or the value "max"
                limits.append(int((root / "sys/fs/cgroup" / each / "memory.max").read_text()))
    return min(limits)
