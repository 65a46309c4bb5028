"""The bank's calls and reports while its database is down, without a node."""

from __future__ import annotations

from psycopg import OperationalError
from twisted.internet.defer import CancelledError, ensureDeferred
from twisted.trial import unittest

from examples.postgres_bank.bank.manager import Bank
from examples.postgres_bank.sandbox.postgres import temporary_postgres
from tests.polling import until
from tests.postgres_bank.programs import postgres_programs
from tests.tiers import extended
from txvbcast.interfaces import Refused, Tx
from txvbcast.wire.messages import Mode

TRANSFER = Tx("bank", b"a 1 2 5", Mode("2pc"), "1.1.1", 0, 1)


class RecordedStatus:
    reason = ""

    def unavailable(self, reason: str) -> None:
        self.reason = reason

    def available(self) -> None:
        self.reason = ""


@extended
class ManagerTests(unittest.TestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(temporary_postgres(postgres_programs()))
        self.status = RecordedStatus()
        self.bank = Bank("bank", self.server.dsn)
        self.addCleanup(lambda: ensureDeferred(self.bank.stop()))

    async def test_only_commit_waits_for_a_stopped_database(self) -> None:
        await self.bank.start(self.status)
        self.server.stop()
        await until(lambda: self.status.reason)
        self.assertEqual(await self.bank.prepare(TRANSFER), Refused("the database is unavailable", retry=True))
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
