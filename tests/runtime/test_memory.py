"""Tests of finding the memory that the process may use."""

from __future__ import annotations

from pathlib import Path

from twisted.trial import unittest

from txvbcast.runtime.memory import memory_limit_bytes


class MemoryLimitTests(unittest.SynchronousTestCase):
    def test_lowest_limit_of_the_enclosing_cgroups_applies(self) -> None:
        root = Path(self.mktemp())
        self.assertGreater(memory_limit_bytes(root), 1 << 20)
        for name, text in (
            ("proc/self/cgroup", "0::/a/b/c\n"),
            ("sys/fs/cgroup/a/memory.max", "4096\n"),
            ("sys/fs/cgroup/a/b/memory.max", "8192\n"),
            ("sys/fs/cgroup/a/b/c/memory.max", "max\n"),
        ):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text)
        self.assertEqual(memory_limit_bytes(root), 4096)
