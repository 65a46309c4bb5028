"""The bank's calls and reports while its database is down or in use, without a node."""

from psycopg import OperationalError
from psycopg.conninfo import make_conninfo
from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.trial import unittest

from examples.postgres_bank.bank.manager import Bank
from examples.postgres_bank.sandbox.postgres import temporary_postgres
from tests.polling import until
from tests.postgres_bank.programs import postgres_programs
from tests.tiers import thorough
from txvbcast.interfaces import Refused, Tx
from txvbcast.wire.messages import Mode

TRANSFER = Tx("bank", b"a 1 2 5", Mode("2pc"), "1.1.1", 0, 1)
UNAVAILABLE = Refused("the database is unavailable", retry=True)


class Context:
    """The database context of a node, which records the manager's reports."""

    reason = ""
    returns = 0

    def __init__(self, node_id: int, cluster_id: str = "cluster") -> None:
        self.node_id, self.cluster_id = node_id, cluster_id

    def unavailable(self, reason: str) -> None:
        self.reason = reason

    def available(self) -> None:
        self.returns += bool(self.reason)
        self.reason = ""


@thorough
class ManagerTests(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(temporary_postgres(postgres_programs()))
        self.status = Context(1)
        self.bank = Bank("bank", self.server.dsn)
        self.addCleanup(lambda: ensureDeferred(self.bank.stop()))

    async def test_only_commit_waits_for_a_stopped_database(self) -> None:
        await self.bank.start(self.status)
        self.server.stop()
        await until(lambda: self.status.reason)
        self.assertEqual(await self.bank.prepare(TRANSFER), UNAVAILABLE)
        await self.assertFailure(ensureDeferred(self.bank.snapshot()), OperationalError)
        self.status.reason = ""
        committing = ensureDeferred(self.bank.commit(TRANSFER))
        await until(lambda: self.status.reason)
        self.assertNoResult(committing)
        self.server.start()
        self.assertEqual((await committing, self.status.reason), (b"ok", ""))

    async def test_start_waits_for_a_stopped_database_until_it_is_cancelled(self) -> None:
        self.server.stop()
        starting = ensureDeferred(self.bank.start(self.status))
        await until(lambda: self.status.reason)
        starting.cancel()
        self.failureResultOf(starting, CancelledError)

    async def assert_outage_until_repair(self, repair: str, reason: str) -> None:
        """Check that a vote begins an outage, which lasts without further calls, and skips no commit."""
        self.assertEqual(await self.bank.prepare(TRANSFER), UNAVAILABLE)
        for _ in range(2):
            self.status.reason = "the next poll replaces this"
            await until(lambda: reason in self.status.reason or self.status.returns)
        self.assertEqual(self.status.returns, 0)
        committing = ensureDeferred(self.bank.commit(TRANSFER))
        self.assertNoResult(committing)
        self.server.query(repair)
        self.server.query("SELECT pg_reload_conf()")
        self.assertEqual((await committing, self.status.reason), (b"ok", ""))
        self.assertEqual(self.server.query("TABLE transfers"), [("a", 1, 2, 5)])
        self.assertEqual(self.server.query("TABLE pg_prepared_xacts"), [])

    async def test_read_only_server_is_an_outage_even_before_a_vote(self) -> None:
        await self.bank.start(self.status)
        self.server.query("ALTER SYSTEM SET default_transaction_read_only = on")
        self.server.query("SELECT pg_reload_conf()")
        await until(lambda: "read-only" in self.status.reason)
        await self.assert_outage_until_repair("ALTER SYSTEM RESET default_transaction_read_only", "read-only")

    async def test_missing_function_is_an_outage(self) -> None:
        await self.bank.start(self.status)
        self.server.query("ALTER FUNCTION transfer RENAME TO gone")
        await self.assert_outage_until_repair("ALTER FUNCTION gone RENAME TO transfer", "does not exist")

    async def test_missing_permission_is_an_outage(self) -> None:
        self.server.query("CREATE ROLE clerk LOGIN; GRANT ALL ON accounts, progress TO clerk")
        self.bank = Bank("bank", make_conninfo(self.server.dsn, user="clerk"))
        await self.bank.start(self.status)
        await self.assert_outage_until_repair("GRANT ALL ON transfers TO clerk", "permission denied")

    async def test_full_disk_is_an_outage(self) -> None:
        await self.bank.start(self.status)
        self.server.query("""
            CREATE FUNCTION fail() RETURNS trigger AS $$ BEGIN RAISE disk_full; END $$ LANGUAGE plpgsql;
            CREATE TRIGGER fail BEFORE INSERT ON transfers EXECUTE FUNCTION fail();
        """)
        await self.assert_outage_until_repair("DROP TRIGGER fail ON transfers", "disk_full")

    async def test_other_node_cannot_start_on_a_database_that_is_in_use(self) -> None:
        await self.bank.start(Context(1))
        self.assertIs(await self.bank.prepare(TRANSFER), True)
        for context in (Context(2), Context(1, "other cluster")):
            other = Bank("bank", self.server.dsn)
            error = await self.assertFailure(ensureDeferred(other.start(context)), RuntimeError)
            await other.stop()
            self.assertIn("node 1 of cluster", str(error))
        self.assertEqual(len(self.server.query("TABLE pg_prepared_xacts")), 1)
