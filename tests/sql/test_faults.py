"""Which errors of a database count as an outage."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.sql.support import Context, SqlCase, for_dialects
from txvbcast.interfaces import Tx
from txvbcast.sql import mariadb
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.votes import GAP_S, STREAK_COUNT, STREAK_S, Voter
from txvbcast.wire.messages import Mode


class LockTests(unittest.SynchronousTestCase):
    def is_outage(self, votes: int, interval_s: float) -> bool:
        """Return whether votes that meet a lock at this interval make the database suspect."""
        clock, reasons = Clock(), []
        supervisor = SimpleNamespace(
            attempt=lambda work: fail(Fault(Kind.LOCK, "locked")), suspect=reasons.append, report_lock=lambda: None
        )
        voter = Voter(clock, SimpleNamespace(owner=("seats", "c1", 1)), supervisor, Context("c1", 1))
        for number in range(votes):
            vote = voter.vote(Tx("seats", b"a1", Mode.TWO_PHASE, f"1.1.{number}", 0), frozenset())
            self.assertTrue(self.successResultOf(Deferred.fromCoroutine(vote)).retry)
            clock.advance(interval_s)
        return bool(reasons)

    def test_lock_is_an_outage_after_enough_failures_and_enough_time(self) -> None:
        self.assertTrue(self.is_outage(STREAK_COUNT, STREAK_S / (STREAK_COUNT - 1)))

    def test_few_quick_or_isolated_failures_are_no_outage(self) -> None:
        for votes, interval_s in ((STREAK_COUNT - 1, STREAK_S), (10, STREAK_S / 10), (10, GAP_S)):
            self.assertFalse(self.is_outage(votes, interval_s), (votes, interval_s))


@for_dialects(globals(), "mariadb")
class ErrorNumber(SqlCase):
    #: By the server's names for them, the errors whose SQLSTATE does not tell their kind.
    NUMBERS = {
        Kind.STATEMENT: {"NON_UNIQ_ERROR": 1052},
        Kind.DATA: {
            "TOO_MANY_ROWS": 1172, "SUBQUERY_NO_1_ROW": 1242, "DATA_TRUNCATED": 1265, "INVALID_CHARACTER_STRING": 1300,
            "WRONG_VALUE_FOR_TYPE": 1411, "SIGNAL_EXCEPTION": 1644,
        },
        Kind.LOCK: {"LOCK_WAIT_TIMEOUT": 1205, "LOCK_DEADLOCK": 1213},
        Kind.SERVER: {
            "DISK_FULL": 1021, "GET_ERRNO": 1030, "OPEN_AS_READONLY": 1036, "OUTOFMEMORY": 1037,
            "OUT_OF_SORTMEMORY": 1038, "OUT_OF_RESOURCES": 1041, "RECORD_FILE_FULL": 1114, "ERROR_DURING_COMMIT": 1180,
            "OPTION_PREVENTS_STATEMENT": 1290, "QUERY_INTERRUPTED": 1317, "CANT_EXECUTE_IN_READ_ONLY_TRANSACTION": 1792,
            "READ_ONLY_MODE": 1836, "CONNECTION_KILLED": 1927,
        },
    }  # fmt: skip

    def test_error_with_a_general_sqlstate_is_classified_by_its_number(self):
        """An outage that is taken for a wrong statement would veto transactions."""
        session = mariadb.session_factory(self.seats().url)()
        session.connect()
        self.addCleanup(session.close)
        for kind, numbers in self.NUMBERS.items():
            for name, number in numbers.items():
                error = self.assertRaises(
                    self.server.error, session.query, f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}"
                )
                self.assertEqual(session.fault(error).kind, kind, name)
