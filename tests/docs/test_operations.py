"""The operations guide matches the code, and the tutorial's commands run."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.docs.pages import DOCS, blocks, rows
from tests.tiers import extended, sensitive
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.config import LOG_PARTS, HookConfig
from txvbcast.config.validation import HOOKS_MAX
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.node.processes import command_process, hooks


@sensitive
@extended
class GettingStartedTests(unittest.TestCase):
    """The commands of ``README.md`` and ``docs/getting-started.md``."""

    timeout = 180

    def test_commands_run_in_order_and_read_back_their_writes(self) -> None:
        """The commands run unchanged in an empty directory, except that they use free ports."""
        run, stop = [text for text in blocks((ROOT / "README.md").read_text()) if "cluster/node$k" in text]
        *tutorial, last = blocks((DOCS / "getting-started.md").read_text())
        self.assertEqual(last, stop)
        text = "".join([run, *tutorial])
        base, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        text = re.sub(r"127\.0\.0\.1:84(\d\d)", lambda found: f"127.0.0.1:{base + int(found[1])}", text)
        text = text.replace("--nodes 3", f"--nodes 3 --base-port {base}")
        folder = Path(self.mktemp())
        folder.mkdir()
        environment = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": str(ROOT),
            "VBCAST_NODE": f"127.0.0.1:{base + 12}",
        }
        script = f"trap 'kill -CONT $(cat cluster/node1.pid); {stop}' EXIT\n{text}"
        ran = subprocess.run(["bash", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True)
        self.assertEqual(ran.returncode, 0, ran.stdout + ran.stderr)
        self.assertIn("\nhello", ran.stdout)
        self.assertIn("\nworks", ran.stdout)


class HookTests(unittest.SynchronousTestCase):
    """``docs/operations/hooks.md``."""

    def test_documented_limits_match_the_code(self) -> None:
        """The page states the current value of each limit."""
        page = " ".join((DOCS / "operations/hooks.md").read_text().split())
        for phrase in (
            f"up to {HOOKS_MAX} hooks.",
            f"Up to {hooks.WAITING_MAX} events are queued",
            f"SIGKILL {command_process.GRACE_S:g} seconds later",
            f"queued events have {hooks.STOP_S:g} seconds",
            f"longer than {command_process.VARIABLE_CHARS_MAX} characters",
            f"up to {command_process.PRINTED_BYTES_MAX} bytes",
            f"by default `{HookConfig((), ()).timeout_s:g}s`",
        ):
            self.assertIn(phrase, page)


class LogTests(unittest.SynchronousTestCase):
    """``docs/operations/monitoring.md``."""

    def test_component_table_matches_the_configuration(self) -> None:
        """The table lists exactly the components that ``log.levels`` accepts."""
        table = rows((DOCS / "operations/monitoring.md").read_text(), "### Log components")
        self.assertEqual(tuple(row[0] for row in table), tuple(LOG_PARTS))


class RunningTests(unittest.TestCase):
    """``docs/operations/running.md``."""

    def test_exit_code_table_matches_the_command_line(self) -> None:
        """The table lists exactly the exit codes of ``vbcast``."""
        table = rows((DOCS / "operations/running.md").read_text(), "## Exit codes")
        self.assertEqual([int(row[0]) for row in table], [code.value for code in ExitCode])
