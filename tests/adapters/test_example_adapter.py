"""Tests of the example adapter plugin, ``examples/adapter.py``."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from twisted.internet.task import Clock
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests import ROOT
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.patience import WAIT_S
from txvbcast.interfaces import Clearance, IChangeAdapter, IChangeAdapterFactory

EXAMPLE = ROOT / "examples" / "adapter.py"

#: Python code that loads the plugin in the same way as a node whose configuration names it.
FIND = """
from tests.adapters.recording_sink import adapter_context
from txvbcast.config import PluginConfig
from txvbcast.adapters.supervisor import load
print(load(0, PluginConfig(name="markers", plugin="markers", kinds=("custom",)), adapter_context(None)).folder)
"""


class ExampleTests(unittest.SynchronousTestCase):
    """The example adapter's behaviour."""

    examples = EXAMPLE.parent

    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.folder.mkdir()
        self.clock = Clock()
        factory = runpy.run_path(str(self.examples / EXAMPLE.name))["Markers"]
        verifyObject(IChangeAdapterFactory, factory)
        self.adapter: Any = factory.make({"folder": str(self.folder)}, adapter_context(self.clock))
        verifyObject(IChangeAdapter, self.adapter)
        self.sink = RecordingSink()
        self.adapter.start(self.sink)

    def reports(self) -> list[tuple[Any, ...]]:
        """Return the sink's calls, except ``connected``."""
        return [call for call in self.sink.calls if call[0] != "connected"]

    def mark(self) -> Path:
        """Create a marker file, and return the path of the file that will hold the clearance."""
        (self.folder / "disks.maintenance").touch()
        self.clock.advance(1.0)
        return self.folder / "disks.go"

    def test_example_has_fewer_than_50_lines(self) -> None:
        self.assertLess(len(EXAMPLE.read_text().splitlines()), 50)

    def test_marker_begins_change_and_its_removal_ends_it(self) -> None:
        (self.folder / "else.txt").touch()
        answer = self.mark()
        begin = ("begin", "custom", {"expected_s": 60.0}, "disks.maintenance", True, {})
        self.assertEqual(self.reports(), [begin])
        self.assertFalse(answer.exists())
        self.sink.begun["disks.maintenance"].callback(Clearance(confirmed=True))
        self.assertEqual(answer.read_text(), "confirmed\n")
        self.clock.advance(1.0)
        self.assertEqual(self.reports(), [begin])
        (self.folder / "disks.maintenance").unlink()
        self.clock.advance(1.0)
        self.assertEqual(self.reports(), [begin, ("end", "disks.maintenance", "done")])
        self.assertEqual([path.name for path in self.folder.iterdir()], ["else.txt"])

    def test_unconfirmed_clearance_is_written_with_reason(self) -> None:
        answer = self.mark()
        self.sink.begun["disks.maintenance"].callback(Clearance(confirmed=False, unsafe="node 2 is away"))
        self.assertEqual(answer.read_text(), "not confirmed: node 2 is away\n")

    def test_clearance_after_end_writes_no_file(self) -> None:
        answer = self.mark()
        (self.folder / "disks.maintenance").unlink()
        self.clock.advance(1.0)
        self.sink.begun["disks.maintenance"].callback(Clearance(confirmed=False))
        self.assertFalse(answer.exists())

    def test_missing_folder_is_reported_until_it_returns(self) -> None:
        self.folder.rmdir()
        self.clock.advance(1.0)
        self.assertEqual(self.reports(), [("lost", f"{self.folder} cannot be read: No such file or directory")])
        self.folder.mkdir()
        self.mark()
        self.assertEqual(self.sink.calls[-2:][0][0], "connected")

    def test_stop_cancels_timers(self) -> None:
        self.adapter.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])


class PluginTests(unittest.SynchronousTestCase):
    """Discovery through Twisted's plugin system."""

    def test_plugin_is_found_and_loaded(self) -> None:
        folder = Path(self.mktemp()).absolute()
        (folder / "twisted" / "plugins").mkdir(parents=True)
        shutil.copy(EXAMPLE, folder / "twisted" / "plugins" / "markers_plugin.py")
        code = f"import sys; sys.path[:0] = [{str(folder)!r}, {str(EXAMPLE.parent.parent)!r}]\n" + FIND
        ran = subprocess.run([sys.executable, "-c", code], cwd=folder, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual((ran.stdout, ran.returncode), ("/run/maintenance\n", 0), ran.stderr)
