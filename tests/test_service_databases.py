"""Tests of starting and stopping an embedded node whose resource manager has a database."""

from pathlib import Path

from twisted.internet.defer import gatherResults
from twisted.logger import capturedLogs
from twisted.trial import unittest

from tests.node.database import Database, Table
from tests.patience import WAIT_S
from tests.polling import until
from txvbcast import NoQuorum, OutcomeUnknown, Service
from txvbcast.admin_client.status_fields import complete
from txvbcast.admin_client.waiting_nodes import waiting_nodes
from txvbcast.cli.diagnostics.doctor import of_status
from txvbcast.cli.output import status_text
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import StoreError
from txvbcast.node.databases import database_calls
from txvbcast.store import recovery_mark
from txvbcast.wire.status import WAITING_NAME


class DatabaseServiceTests(unittest.TestCase):
    timeout = 60

    def setUp(self) -> None:
        base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], base_port, "databases", insecure=True)
        self.config = load(path)
        self.halts: list[BaseException] = []

    def start(self, database: Database) -> Service:
        service = Service(self.config, [Table(database)], on_halt=self.halts.append)
        self.assertEqual(database.calls, [])
        self.addCleanup(service.stopService)
        service.startService()
        return service

    async def serve(self, database: Database) -> Service:
        service = self.start(database)
        await service.listening
        await service.submit("table", b"a", "2pc", timeout=WAIT_S)
        return service

    async def test_overlapping_stops_share_one_shutdown(self) -> None:
        database = Database(held={"stop"})
        service = await self.serve(database)
        with capturedLogs() as events:
            stops = [service.stopService(), service.stopService()]
            await until(lambda: database.waiting)
            self.assertNoResult(stops[1])
            database.release()
            await gatherResults(stops)
        self.assertEqual(database.calls, ["start", "snapshot", "prepare", "commit", "stop"])
        self.assertEqual(sum("has stopped" in event["log_format"] for event in events), 1)

    async def test_node_waits_for_its_database_and_can_stop_meanwhile(self) -> None:
        first = await self.serve(Database())
        await first.driver.rewrite_snapshot()
        await first.submit("table", b"b")
        await first.submit("table", b"c")
        await first.stopService()
        for method in ("start", "restore", "commit"):
            database = Database(held={method})
            service = self.start(database)
            await until(lambda database=database: database.waiting)
            database.status.unavailable("down")
            self.failureResultOf(service.submit("table", b"d"), NoQuorum)
            self.failureResultOf(service.begin_change("snapshot"), NoQuorum)
            self.assertEqual(service.status()["node_id"], 1)
            await service.stopService()
            self.assertNoResult(service.listening)
            self.assertEqual((database.calls[-2:], database.mistakes), ([method, "stop"], []))
        database = Database(held={"start"})
        service = self.start(database)
        database.release()
        await service.listening
        await service.read_barrier(30)
        self.assertEqual((database.rows, self.halts), ([b"a", b"b", b"c"], []))

    def waiting(self) -> list[str | None]:
        """Return the outage that this node has noted in its data directory, if it is waiting."""
        return [each["outage"] for each in waiting_nodes() if each["cluster_id"] == self.config.cluster_id]

    async def test_data_directory_tells_of_each_wait_until_the_node_listens_or_stops(self) -> None:
        first = await self.serve(Database())
        await first.submit("table", b"b")  # records that the entry before it is committed, so that it is replayed
        await first.stopService()
        for method, is_released in (("start", False), ("commit", False), ("commit", True)):
            database = Database(held={method})
            service = self.start(database)
            await until(lambda database=database: database.waiting)
            self.assertEqual(self.waiting(), [None])
            database.status.unavailable("down")
            self.assertEqual(self.waiting(), ["the database of resource manager table is unavailable: down"])
            if is_released:
                database.come_back()
                await service.listening
                database.status.unavailable("down again")
            else:
                await service.stopService()
            self.assertEqual((self.waiting(), (self.config.data_dir / WAITING_NAME).exists()), ([], False))

    async def test_node_that_cannot_start_is_not_waiting(self) -> None:
        self.start(Database(failing={"start"}))
        self.assertEqual((len(self.halts), self.waiting()), (1, []))

    async def test_node_starts_although_it_cannot_write_the_note(self) -> None:
        (self.config.data_dir / WAITING_NAME).mkdir(parents=True)
        await self.serve(Database())

    async def test_node_stops_while_a_commit_waits_for_a_dead_database(self) -> None:
        database = Database()
        service = await self.serve(database)
        database.go_down()
        pending = service.submit("table", b"b", timeout=WAIT_S)
        await until(lambda: database.waiting)
        await service.stopService()
        self.failureResultOf(pending, OutcomeUnknown)
        self.assertEqual((database.calls[-1], database.mistakes, self.halts), ("stop", [], []))

    async def test_second_process_does_not_start_its_manager(self) -> None:
        await self.serve(Database())
        second = Database()
        self.assertRaises(StoreError, self.start, second)
        self.assertEqual(second.calls, [])

    async def test_new_directory_refuses_a_database_that_is_not_empty_at_every_start(self) -> None:
        for _ in range(2):
            await self.start(Database(position=(8, 0))).stopService()
            self.assertIn("table has applied_seq 7, but it has never run", str(self.halts.pop()))

    async def test_directory_of_an_earlier_release_admits_its_database_and_gets_a_record(self) -> None:
        database = Database()
        await (await self.serve(database)).stopService()
        (self.config.data_dir / recovery_mark.MARK_NAME).unlink()
        await self.serve(Database(database.rows, database.position))
        self.assertIn("table", recovery_mark.read(self.config.data_dir).managers)

    async def test_doctor_warns_until_a_snapshot_succeeds(self) -> None:
        def warnings() -> list[str]:
            return [each.detail for each in of_status("", complete(service.status())) if each.about == "snapshots"]

        database = Database(failing={"snapshot"})
        service = await self.serve(database)
        await self.assertFailure(service.driver.rewrite_snapshot(), StoreError)
        self.assertRegex(warnings()[0], "the log cannot be compacted: .* table: .*snapshot failed")
        database.failing.clear()
        await service.driver.rewrite_snapshot()
        self.assertEqual(warnings(), [])

    def reports(self, service: Service) -> tuple[str, str, str]:
        """Return the state and the detail of the doctor's finding on the database, and the notes of vbcast status."""
        status = complete(service.status())
        (found,) = [each for each in of_status("", status) if each.about == "database of table"]
        return found.state, found.detail, "\n".join(map(str, status_text.notes(status)))

    async def test_status_and_doctor_give_the_reason_of_an_outage(self) -> None:
        database = Database()
        service = await self.serve(database)
        database.go_down()
        state, detail, notes = self.reports(service)
        self.assertEqual(state, "warning")
        self.assertIn("table is unavailable: connection refused", detail)
        self.assertIn(detail, notes)
        database.come_back()
        self.assertEqual(self.reports(service)[:2], ("ok", "available"))

    async def test_slow_call_without_an_outage_is_reported_and_logged_once(self) -> None:
        for module in (database_calls, status_text):
            self.patch(module, "SLOW_CALL_MS", 200)
        database = Database()
        service = await self.serve(database)
        database.held.add("commit")
        with capturedLogs() as events:
            pending = service.submit("table", b"b", timeout=WAIT_S)
            await until(lambda: service.status()["databases"][0]["pending_ms"] >= 700)
        state, detail, notes = self.reports(service)
        self.assertEqual(state, "warning")
        self.assertIn("commit() of resource manager table has been pending for", detail)
        self.assertIn("has been pending for", notes)
        self.assertEqual([event["method"] for event in events if "been pending" in event["log_format"]], ["commit"])
        database.release()
        await pending
        self.assertEqual(self.reports(service)[0], "ok")
