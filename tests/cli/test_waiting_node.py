"""What ``vbcast status`` and ``vbcast doctor`` say about a node that waits for its database at startup."""

import fcntl
from pathlib import Path
from typing import Any

from tests.cli.test_doctor import DoctorCase
from tests.node.database import Database, Table
from txvbcast.admin_client import waiting_nodes
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.cli.connection import waiting
from txvbcast.cli.diagnostics.waiting_checks import of_unreachable
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.node.databases.databases import Databases
from txvbcast.node.manager_kinds import AdaptedManager
from txvbcast.service.waiting_note import WaitingNote
from txvbcast.store.restore import reject_used_directory
from txvbcast.wire.status import WAITING_NAME

HINT = "waiting for its database"


class WaitingNodeTests(DoctorCase):
    def setUp(self) -> None:
        super().setUp()
        base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        paths = write_cluster(Path(self.mktemp()), 3, ["127.0.0.1"] * 3, base_port, "waiting", insecure=True)
        self.other, self.config = load(paths[1]), load(paths[2])
        self.waiting_url = f"http://{self.config.listen.http}"
        self.config.data_dir.mkdir(parents=True, exist_ok=True)
        self.path = self.config.data_dir / WAITING_NAME
        databases = Databases({"table": AdaptedManager(Table(Database()))})
        self.note = WaitingNote(self.config)
        self.addCleanup(self.note.remove)
        self.note.keep(databases)
        self.database = databases.calls["table"]
        self.database.unavailable("no \x1b[31mroute")

    async def reports(self, node: str, code: int = 3) -> list[str]:
        """Return the output of the doctor and of vbcast status."""
        results = [await self.run_here(command, node=node) for command in ("doctor", "status")]
        self.assertEqual([each[0] for each in results], [code, code])
        return [" ".join((out.decode() + err).split()) for _, out, err in results]

    def fail_member(self, **fields: Any) -> None:
        members = self.node.status()["members"]
        members[2] |= {"standing": "failed", "linked": False}
        self.change_status(members=members, **fields)

    async def test_commands_name_the_outage_and_do_not_advise_starting_the_node(self) -> None:
        for node in (self.waiting_url, f"http://{self.other.listen.http},{self.waiting_url}"):
            for report in await self.reports(node):
                self.assertRegex(report, "node 3 .*is running.*table is unavailable: no .*route.*start the database")
                self.assertNotRegex(report, "start the node|is the node running|\x1b")
        document = await self.to_json("status", code=3, node=self.waiting_url)
        self.assertEqual([each["node_id"] for each in document["waiting_nodes"]], [3])

    def test_without_a_named_node_the_error_stays_and_the_waiting_node_is_identified(self) -> None:
        failed = self.assertRaises(CommandError, Api(f"http://{self.other.listen.http}").get, "/v1/status")
        first, *others = of_unreachable(failed, None)
        self.assertEqual(first.detail, failed.message)
        message = waiting.explained(failed, None, may_be_closed=True).message
        self.assertTrue(message.startswith(failed.message))
        for text in (message, " ".join(each.detail for each in others)):
            self.assertIn(f"HTTP address {self.config.listen.http}, data directory {self.config.data_dir}", text)

    async def test_wait_without_an_outage_is_not_called_one(self) -> None:
        self.database.available()
        for report in await self.reports(self.waiting_url):
            self.assertIn("is running", report)
            self.assertNotIn("unavailable", report)

    async def test_another_address_gets_only_the_hint(self) -> None:
        for report in await self.reports(f"http://{self.other.listen.http}"):
            self.assertIn(HINT, report)
            self.assertNotIn("node 3", report)

    async def test_note_of_a_killed_process_is_ignored_and_does_not_prevent_a_restore(self) -> None:
        content = self.path.read_bytes()
        self.note.remove()
        self.path.write_bytes(content)
        with self.path.open(), open(self.mktemp(), "w") as other:  # a reader that holds some other lock
            fcntl.flock(other, fcntl.LOCK_EX)
            for report in await self.reports(self.waiting_url):
                self.assertNotIn("is running,", report)
        reject_used_directory(self.config)

    async def test_note_of_an_untrusted_user_or_with_other_contents_is_ignored(self) -> None:
        def found() -> bool:
            return any(each["data_dir"] == str(self.config.data_dir) for each in waiting_nodes.waiting_nodes())

        self.assertTrue(found())
        patch = self.patch(waiting_nodes, "is_trusted", lambda uid: False)
        self.assertFalse(found())
        patch.restore()
        for content in (b"", b"\xff", b"[]", b'{"node_id": "3"}'):
            self.path.write_bytes(content)
            self.assertFalse(found())

    async def test_failed_member_that_waits_on_this_machine_is_reported_as_waiting(self) -> None:
        self.fail_member(cluster_id=self.config.cluster_id)
        for report in await self.reports(self.url, 0):
            self.assertIn("table is unavailable", report)
            self.assertNotIn("start it,", report)

    async def test_failed_member_elsewhere_may_be_waiting_only_if_the_cluster_has_databases(self) -> None:
        self.fail_member()
        for report in await self.reports(self.url, 0):
            self.assertNotIn("database", report)
        self.fail_member(databases=[{"name": "bank"}])
        for report in await self.reports(self.url, 0):
            self.assertIn(HINT, report)
            self.assertNotIn("is running,", report)
        self.change_status(master=None, databases=[], witness=True)
        self.assertIn(f"if the node uses a database, it may be {HINT}", (await self.findings(1))["node 3"].advice)
