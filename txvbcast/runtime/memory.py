"""Find out how much memory this process may use."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import Final

#: For cgroup v2 and v1: the line that names the process's group, the mount point, and the file with the limit.
_HIERARCHIES: Final = (
    (r"^0::/(.*)", "sys/fs/cgroup", "memory.max"),
    (r"^\d+:[\w,]*\bmemory\b[\w,]*:/(.*)", "sys/fs/cgroup/memory", "memory.limit_in_bytes"),
)


def memory_limit_bytes(root: Path = Path("/")) -> int:
    """Return the machine's physical memory, or the limit of this process's cgroup if that is lower.

    :param root: the directory that contains ``proc`` and ``sys``.
    """
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with suppress(OSError):
        groups = os.fsdecode((root / "proc/self/cgroup").read_bytes())
        for line, mount, file in _HIERARCHIES:
            found = re.search(line, groups, re.MULTILINE)
            group = Path(found[1] if found else "")
            for each in (group, *group.parents):
                with suppress(OSError, ValueError):  # a group without a limit has no such file, or the value "max"
                    limits.append(int((root / mount / each / file).read_text()))
    return min(limits)
