"""The bank ends its own node's former sessions, and no others."""

import psycopg

from examples.postgres_bank.bank.ledger import OK, Ledger
from examples.postgres_bank.bank.session import Owner
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.postgres_bank.test_ledger import LedgerCase, tx

NODE_1, NODE_2 = Owner("cluster", 1), Owner("cluster", 2)
TRANSFER = tx(b"a 1 2 5", 1)


class SessionTests(LedgerCase):
    def setUp(self) -> None:
        super().setUp()
        self.disconnect(self.ledger)

    def disconnect(self, ledger: Ledger) -> None:
        ledger.disconnect()
        wait_until("the session has ended", lambda: not self.holders())

    def holders(self) -> list[tuple[int]]:
        return self.server.query("SELECT pid FROM pg_locks WHERE locktype = 'advisory'")

    def connected(self, owner: Owner | None, dsn: str = "") -> Ledger:
        ledger = Ledger(dsn or self.server.dsn, owner)
        self.addCleanup(ledger.disconnect)
        ledger.connect()
        return ledger

    def test_restarted_node_ends_its_predecessors_session_and_no_other(self) -> None:
        self.server.query("CREATE DATABASE second TEMPLATE postgres")
        second = self.connected(NODE_1, f"{self.server.dsn} dbname=second")
        reader = self.enterContext(psycopg.connect(self.server.dsn, autocommit=True))
        vanished = self.connected(NODE_1)
        vanished.prepare(TRANSFER)
        self.connected(NODE_1)
        self.assert_settled(0)
        self.assertRaises(psycopg.OperationalError, vanished.commit, TRANSFER)
        self.assertEqual((reader.execute("SELECT 1").fetchone(), second.applied_seq()), ((1,), 0))

    def test_reconnection_ends_the_session_that_the_server_still_keeps(self) -> None:
        for owner in (NODE_1, None):
            ledger = self.connected(owner)
            lost = ledger._session._connection
            self.addCleanup(lost.close)
            ledger._session._connection = None
            ledger.connect()
            self.assertRaises(psycopg.OperationalError, lost.execute, "SELECT 1")
            self.disconnect(ledger)

    def test_other_application_with_the_lock_is_named_and_left_alone(self) -> None:
        with psycopg.connect(self.server.dsn, autocommit=True, application_name="report") as other:
            other.execute("SELECT pg_advisory_lock(1)")
            pid = other.info.backend_pid
            self.assert_outage(lambda: self.connected(NODE_1), rf"'report'.*pg_terminate_backend\({pid}\)")
            self.assertEqual(self.holders(), [(pid,)])

    def test_node_without_an_identity_ends_no_other_process(self) -> None:
        first = self.connected(None)
        self.assert_outage(lambda: self.connected(None), "in use")
        self.assertEqual(first.commit(TRANSFER), OK)

    def test_node_whose_number_begins_like_anothers_does_not_end_it(self) -> None:
        first = self.connected(Owner("cluster", 12))
        self.assertIn("node 12", str(self.assertRaises(RuntimeError, self.connected, NODE_1)))
        self.assertEqual(first.commit(TRANSFER), OK)

    def test_replaced_process_reports_its_successor_and_does_not_end_it(self) -> None:
        first, second = self.connected(NODE_1), self.connected(NODE_1)
        first.disconnect()
        self.assert_outage(first.connect, "in use.*node 1")
        self.assertEqual(second.commit(TRANSFER), OK)

    def test_node_does_not_continue_on_a_database_that_another_used_meanwhile(self) -> None:
        first = self.connected(NODE_1)
        self.disconnect(first)
        second = self.connected(NODE_2)
        second.commit(TRANSFER)
        self.assert_outage(first.connect, "in use.*node 2")
        self.disconnect(second)
        self.assert_outage(first.connect, "commits that this process has not made")
