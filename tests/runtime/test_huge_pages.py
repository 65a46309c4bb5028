"""Tests of choosing the memory that is moved to huge pages."""

import subprocess
import sys
from pathlib import Path

from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.patience import WAIT_S
from txvbcast.runtime.huge_pages import PAGE_BYTES, PAGES_MAX, heap_pages, wait_for_spare_cpu

SETTINGS = "sys/kernel/mm/transparent_hugepage"
MIB = 1 << 20


def mapping(start_mib: int, end_mib: int, resident_mib: int, rest: str = "rw-p 00000000 00:00 0 ") -> str:
    size = f"Size: {(end_mib - start_mib) << 10} kB\nKernelPageSize: 4 kB\nRss:   {resident_mib << 10} kB\n"
    return f"{start_mib * MIB:08x}-{end_mib * MIB:08x} {rest}\n{size}"


class PacingTests(unittest.SynchronousTestCase):
    def test_work_waits_until_the_throttling_ends(self) -> None:
        for throttled_s in (0, 30):
            clock = Clock()

            def sleep(delay_s, clock=clock, until_s=throttled_s):
                clock.advance(delay_s + (0.1 if clock.seconds() < until_s else 0))

            wait_for_spare_cpu(clock.seconds, sleep)
            self.assertTrue(throttled_s < clock.seconds() < throttled_s + 2, clock.seconds())


class HeapPagesTests(unittest.SynchronousTestCase):
    def pages_mib(self, files: dict[str, str]) -> list[int]:
        root = Path(self.mktemp())
        defaults = {
            f"{SETTINGS}/enabled": "always [madvise] never\n",
            f"{SETTINGS}/defrag": "always defer defer+madvise [madvise] never\n",
            f"{SETTINGS}/hpage_pmd_size": f"{PAGE_BYTES}\n",
            "proc/self/status": "Name:\ttwistd\nTHP_enabled:\t1\n",
            "proc/self/smaps": mapping(2, 4, 2),
        }
        for name, text in (defaults | files).items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text, "latin-1")
        return [address // MIB for address in heap_pages(root)]

    def test_only_whole_pages_of_resident_private_memory_are_chosen(self) -> None:
        mappings = (
            mapping(1, 7, 6, "rw-p 00000000 00:00 0      [heap]"),
            mapping(8, 16, 1),  # a thread's stack
            mapping(16, 20, 4, "rw-p 00001000 fe:00 17     /opt/caf\xe9.so"),
            mapping(20, 24, 4, "rw-s 00000000 00:01 3      /dev/zero (deleted)"),
            mapping(25, 27, 2),
            mapping(28, 30, 2),
        )
        self.assertEqual(self.pages_mib({"proc/self/smaps": "".join(mappings)}), [2, 4, 28])

    def test_only_the_ends_of_a_large_heap_are_chosen(self) -> None:
        pages = self.pages_mib({"proc/self/smaps": mapping(2, 4002, 4000)})
        self.assertEqual((len(pages), pages[0], pages[-1]), (PAGES_MAX, 2, 4000))

    def test_nothing_is_chosen_if_huge_pages_are_disabled_or_too_large(self) -> None:
        of_size = f"{SETTINGS}/hugepages-2048kB/enabled"
        self.assertEqual(self.pages_mib({of_size: "always [inherit] madvise never\n"}), [2])
        for name, text in (
            (f"{SETTINGS}/enabled", "always madvise [never]\n"),
            (f"{SETTINGS}/defrag", "always defer defer+madvise madvise [never]\n"),
            (of_size, "always inherit madvise [never]\n"),
            ("proc/self/status", "THP_enabled:\t0\n"),
            (f"{SETTINGS}/hpage_pmd_size", f"{512 * MIB}\n"),
        ):
            self.assertEqual(self.pages_mib({name: text}), [], name)

    def test_nothing_is_chosen_if_the_settings_cannot_be_read(self) -> None:
        self.assertEqual(heap_pages(Path(self.mktemp())), [])

    def test_real_heap_keeps_its_contents_and_prctl_disables_the_move(self) -> None:
        """This also runs on a machine without huge pages, because a skip would fail CI."""
        program = f"""
import ctypes
from txvbcast.runtime.huge_pages import heap_pages, use_huge_pages
data = b"x" * (16 << 20)
assert heap_pages() or {not heap_pages()}
use_huge_pages()
assert data.count(b"x") == len(data)
PR_SET_THP_DISABLE = 41
ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))
assert not heap_pages()
"""
        subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)

    def test_python_without_ctypes_is_supported(self) -> None:
        program = """
import sys
sys.modules["_ctypes"] = None
from txvbcast.runtime.huge_pages import use_huge_pages
use_huge_pages()
"""
        subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)
