"""The hooks of libvirt and the guest agents must exit even if syslog has stalled."""

import subprocess
import sys

from twisted.trial import unittest

from tests.net.samples import free_port
from tests.patience import WAIT_S

#: Runs ``vbcast`` with a ``syslog`` that never returns, as when the queue of its socket is full.
_STALLED = """\
import sys, syslog, threading
from txvbcast.cli.main import main

def stall(priority, line):
    print(line, flush=True)
    threading.Event().wait()

syslog.syslog = stall
sys.exit(main())
"""


class StalledSyslogTests(unittest.SynchronousTestCase):
    def assert_warns_and_exits(self, *words: str) -> None:
        command = [sys.executable, "-c", _STALLED, "--node", f"127.0.0.1:{free_port()}", "hook", *words]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("vbcast hook", done.stdout)

    def test_freeze_hook_exits_without_a_node(self) -> None:
        self.assert_warns_and_exits("freeze", "--wait", "1ms")

    def test_libvirt_hook_exits_without_a_node(self) -> None:
        self.assert_warns_and_exits("libvirt", "--state", self.mktemp(), "--", "g1", "migrate", "begin", "-")
