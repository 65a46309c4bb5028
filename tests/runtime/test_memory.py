"""Tests of finding the memory that the process may use."""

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

    def test_limit_of_cgroup_v1_applies_on_a_host_and_in_a_container(self) -> None:
        for group in ("docker/a:b", "docker", ""):  # a container has its own group at the mount point
            root = Path(self.mktemp())
            for name, text in (
                ("proc/self/cgroup", "5:cpu,cpuacct:/other\n4:memory:/docker/a:b\n0::/other\n"),
                ("sys/fs/cgroup/memory/other/memory.limit_in_bytes", "1\n"),
                (f"sys/fs/cgroup/memory/{group}/memory.limit_in_bytes", "4096\n"),
            ):
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                (root / name).write_text(text)
            self.assertEqual(memory_limit_bytes(root), 4096)
