"""``vbcast new-disk``, on real data directories."""

from __future__ import annotations

import json
import os
from pathlib import Path

from click.testing import CliRunner, Result
from twisted.internet import reactor
from twisted.trial import unittest

from tests.store.samples import CLUSTER, NODE, OLD_DISK, entries, make_format_1
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.main import root
from txvbcast.core.inputs import StoredState
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.sqlite import SqliteStore, dump, inspect
from txvbcast.wire.messages import NEW_DISK


class NewDiskTests(unittest.TestCase):
    """What it says, and what the node finds at its next start."""

    def setUp(self) -> None:
        self.data_dir = Path(self.mktemp()) / "node 1"
        self.path = self.data_dir / DATABASE_NAME

    def open(self) -> tuple[SqliteStore, StoredState]:
        """Open the store as its node does."""
        return SqliteStore.open(self.data_dir, NODE, CLUSTER, reactor, self.fail)

    def run_command(self, *words: str) -> Result:
        """Run it in this process."""
        return CliRunner().invoke(root, [*words, "new-disk", str(self.data_dir)])

    def check_refused(self, *words: str) -> None:
        """It says these words, with ``--json`` in a document too, and exits with 1."""
        plain, as_json = self.run_command(), self.run_command("--json")
        document = json.loads(as_json.stdout)
        self.assertEqual(document["type"], "urn:txvbcast:error:refused")
        self.assertEqual(plain.stdout, "")
        for word in words:
            self.assertIn(word, plain.stderr)
            self.assertIn(word, document["detail"])
        self.assertEqual((plain.exit_code, as_json.exit_code), (ExitCode.REFUSED, ExitCode.REFUSED))

    async def test_done(self) -> None:
        """The disk is another one, which the log knows under its old name; nothing else is changed."""
        make_format_1(self.path, entries(1, 3))
        before = inspect(self.data_dir)
        result = self.run_command()
        after = inspect(self.data_dir)
        self.assertEqual(result.exit_code, ExitCode.DONE, result.output)
        self.assertTrue(str(after["disk_id"]).startswith(NEW_DISK))
        said = f"{self.data_dir} has the new disk id {after['disk_id']}; its log is kept.\nStart the node: "
        self.assertEqual(result.stdout, f"{said}the cluster takes it in anew.\n")
        changed = {name for name in after if after[name] != before[name]}
        self.assertEqual((changed, after["was"]), ({"disk_id", "was", "signs", "format"}, OLD_DISK))
        store, state = self.open()
        await store.close()
        self.assertEqual((state.disk_id, state.was, state.doubt), (after["disk_id"], OLD_DISK, ""))
        self.assertEqual(tuple(dump(self.data_dir)), entries(1, 3))

    def test_twice(self) -> None:
        """Each time another one; the log may know it under each. With ``--json`` the same as a document."""
        make_format_1(self.path, ())
        documents = [json.loads(self.run_command("--json").stdout) for _ in range(2)]
        self.assertNotEqual(documents[0]["disk_id"], documents[1]["disk_id"])
        expected = {
            "data_dir": str(self.data_dir),
            "disk_id": inspect(self.data_dir)["disk_id"],
            "was": [OLD_DISK, documents[0]["disk_id"]],
        }
        self.assertEqual(documents[1], expected)

    async def test_running(self) -> None:
        """A running node keeps its disk."""
        store, state = self.open()
        self.check_refused(f"{self.data_dir} is in use by process {os.getpid()};", "stop that process")
        await store.close()
        self.assertEqual(inspect(self.data_dir)["disk_id"], state.disk_id)

    def test_nothing_there(self) -> None:
        """A directory that is not a node's stays as it is."""
        self.check_refused(f"{self.path} is not there", "no node has used")
        self.data_dir.mkdir(parents=True)
        self.check_refused(f"{self.path} is not there")
        self.assertEqual(list(self.data_dir.iterdir()), [])

    def test_usage(self) -> None:
        """A directory has to be named."""
        result = CliRunner().invoke(root, ["new-disk"])
        self.assertEqual(result.exit_code, ExitCode.USAGE)
        self.assertIn("DATA_DIR", result.stderr)
