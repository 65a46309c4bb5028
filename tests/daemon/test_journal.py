"""Test a node's log against a real systemd-journald, which runs in its own namespaces."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from tests.blackbox.machine import isolated
from tests.test_tap import ROOT, TWISTD
from tests.tiers import extended
from txvbcast.deploy.init_files import write_cluster

JOURNALD = Path("/lib/systemd/systemd-journald")

#: A script that runs a command like a systemd service and prints its journal entries.
SERVICE = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /etc/systemd
printf '[Journal]\\nStorage=volatile\\nAudit=no\\nReadKMsg=no\\nForwardToWall=no\\n' >/etc/systemd/journald.conf
mkdir -p /run/systemd/journal /run/log/journal
"$0" 2>/dev/null &
while [ ! -S /run/systemd/journal/stdout ]; do sleep 0.05; done
systemd-cat --identifier=node sh -c 'exec 3>&1; JOURNAL_STREAM=$(stat -L -c %d:%i /dev/fd/3) exec "$@"' sh "$@" || true
journalctl --sync
journalctl --directory=/run/log/journal --identifier=node --output=json
"""


@extended
class JournalTests(unittest.SynchronousTestCase):
    """A node with an invalid data directory, which logs the error and exits."""

    def test_journal_gets_each_lines_priority_without_the_prefix(self) -> None:
        folder = Path(self.mktemp()).absolute()
        (config,) = write_cluster(folder, 1, ["127.0.0.1"], 8400, "test", insecure=True)
        shutil.rmtree(folder / "node1")
        (folder / "node1").touch()
        node = (sys.executable, "-c", TWISTD, "-n", "vbcast", "--config", str(config))
        command = isolated("sh", "-ec", SERVICE, str(JOURNALD), *node)
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
        if done.returncode:
            raise unittest.SkipTest(f"systemd-journald does not run here: {done.stderr}")
        lines = [json.loads(line) for line in done.stdout.splitlines()]
        found = {line["PRIORITY"]: line["MESSAGE"] for line in lines}
        self.assertEqual(set(found), {"6", "2"}, lines)
        self.assertRegex(found["2"], r"^2\S+ \[txvbcast\.daemon\.process#critical\] vbcast: data_dir")
        self.assertNotIn("<", "".join(line["MESSAGE"][0] for line in lines))
