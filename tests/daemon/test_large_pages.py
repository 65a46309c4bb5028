"""Large pages: what the kernel says of a process that has asked for them."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from txvbcast.daemon.large_pages import SETTING

#: Grows twice; prints by how much more of it is in large pages when it has been looked at afterwards.
PROGRAM = """
import queue, sys
from pathlib import Path
from txvbcast.daemon import large_pages

def large_kib():
    lines = Path("/proc/self/smaps").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("AnonHugePages:"))

def wait(seconds):
    looked.put(None)
    go_on.get()

large_pages.SETTING = Path(sys.argv[1])
pages, looked, go_on, kept = large_pages.LargePages(), queue.Queue(), queue.Queue(), []
pages._stopping.wait = wait
pages.start()
looked.get(timeout=60)
for _ in range(2):
    kept += [bytes(100) for _ in range(200_000)]
    before = large_kib()
    go_on.put(None)
    looked.get(timeout=60)
    print(large_kib() - before)
assert set(kept) == {bytes(100)}
"""


def can_collapse() -> bool:
    """Whether this kernel does it: since 6.1, unless it was built without large pages."""
    version = re.match(r"(\d+)\.(\d+)", os.uname().release)
    return SETTING.exists() and version is not None and (int(version[1]), int(version[2])) >= (6, 1)


class LargePagesTests(unittest.TestCase):
    """In a process of its own, since it changes that as a whole."""

    def moved_kib(self, setting: str) -> list[int]:
        """What the program prints on a machine with that setting."""
        path = Path(self.mktemp())
        path.write_text(setting)
        said = subprocess.run([sys.executable, "-c", PROGRAM, path], capture_output=True, text=True, check=True).stdout
        return [int(word) for word in said.split()]

    def test_growing(self) -> None:
        """Much of each 30 MB is in large pages then, and whole."""
        moved = self.moved_kib("always [madvise] never\n")
        self.assertEqual([each > 5_000 for each in moved], [can_collapse()] * 2)

    def test_never(self) -> None:
        """The machine's operator wants none, which Linux itself would not heed here."""
        self.assertLess(max(self.moved_kib("always madvise [never]\n")), 5_000)
