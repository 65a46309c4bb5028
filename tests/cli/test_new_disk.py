"""Tests of ``vbcast new-disk`` on real data directories."""

import json
import os
from pathlib import Path

from click.testing import CliRunner, Result
from twisted.internet import reactor
from twisted.trial import unittest

from tests.store.samples import CLUSTER, NODE, OLD_DISK, entries, make_format_1
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.main import root
from txvbcast.core.base.inputs import StoredState
from txvbcast.store.database import DATABASE_NAME
from txvbcast.store.sqlite import SqliteStore, dump, inspect
from txvbcast.wire.messages import NEW_DISK


class NewDiskTests(unittest.TestCase):
    """Tests of the command's output, and of the store that the node opens afterwards."""

    def setUp(self) -> None:
        self.data_dir = Path(self.mktemp()) / "node 1"
        self.path = self.data_dir / DATABASE_NAME

    def open(self) -> tuple[SqliteStore, StoredState]:
        """Open the store as a node does."""
        return SqliteStore.open(self.data_dir, NODE, CLUSTER, reactor, self.fail)

    def run_command(self, *words: str) -> Result:
        """Run ``vbcast new-disk`` in this process."""
        return CliRunner().invoke(root, [*words, "new-disk", str(self.data_dir)])

    def check_refused(self, *words: str) -> None:
        """Assert that the command exits with 1 and that its message contains ``words``, also in JSON."""
        plain, as_json = self.run_command(), self.run_command("--json")
        document = json.loads(as_json.stdout)
        self.assertEqual(document["type"], "urn:txvbcast:error:refused")
        self.assertEqual(plain.stdout, "")
        for word in words:
            self.assertIn(word, plain.stderr)
            self.assertIn(word, document["detail"])
        self.assertEqual((plain.exit_code, as_json.exit_code), (ExitCode.REFUSED, ExitCode.REFUSED))

    async def test_disk_gets_a_new_id_and_keeps_its_log_and_former_id(self) -> None:
        make_format_1(self.path, entries(1, 3))
        before = inspect(self.data_dir)
        result = self.run_command()
        after = inspect(self.data_dir)
        self.assertEqual(result.exit_code, ExitCode.DONE, result.output)
        self.assertTrue(str(after["disk_id"]).startswith(NEW_DISK))
        first_line = f"{self.data_dir} has the new disk id {after['disk_id']}; its log is kept.\nStart the node: "
        self.assertEqual(result.stdout, f"{first_line}the cluster will re-admit it.\n")
        changed = {name for name in after if after[name] != before[name]}
        self.assertEqual((changed, after["was"]), ({"disk_id", "was", "signs", "format"}, OLD_DISK))
        store, state = self.open()
        await store.close()
        self.assertEqual((state.disk_id, state.was, state.untrusted_reason), (after["disk_id"], OLD_DISK, ""))
        self.assertEqual(tuple(dump(self.data_dir)), entries(1, 3))

    def test_each_run_draws_another_id_and_keeps_all_former_ones(self) -> None:
        make_format_1(self.path, ())
        documents = [json.loads(self.run_command("--json").stdout) for _ in range(2)]
        self.assertNotEqual(documents[0]["disk_id"], documents[1]["disk_id"])
        expected = {
            "data_dir": str(self.data_dir),
            "disk_id": inspect(self.data_dir)["disk_id"],
            "was": [OLD_DISK, documents[0]["disk_id"]],
        }
        self.assertEqual(documents[1], expected)

    async def test_directory_of_a_running_node_is_rejected(self) -> None:
        store, state = self.open()
        self.check_refused(f"{self.data_dir} is in use by process {os.getpid()};", "stop that process")
        await store.close()
        self.assertEqual(inspect(self.data_dir)["disk_id"], state.disk_id)

    def test_directory_without_data_is_rejected_and_left_unchanged(self) -> None:
        self.check_refused(f"{self.path} does not exist", "no node has used")
        self.data_dir.mkdir(parents=True)
        self.check_refused(f"{self.path} does not exist")
        self.assertEqual(list(self.data_dir.iterdir()), [])

    def test_missing_argument_is_a_usage_error(self) -> None:
        result = CliRunner().invoke(root, ["new-disk"])
        self.assertEqual(result.exit_code, ExitCode.USAGE)
        self.assertIn("DATA_DIR", result.stderr)
