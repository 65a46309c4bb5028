"""The bank's SQL against one PostgreSQL server, with a crash before and after each statement."""

import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import psycopg
from twisted.trial import unittest

from examples.postgres_bank.bank.ledger import MALFORMED, OK, Ledger
from examples.postgres_bank.sandbox.postgres import temporary_postgres
from examples.postgres_bank.sandbox.waiting import wait_until
from tests.patience import WAIT_S
from tests.postgres_bank.dumps import load_dump, take_dump
from tests.postgres_bank.programs import postgres_programs
from tests.postgres_bank.statements import intercepted
from tests.tiers import thorough
from txvbcast.interfaces import Refused, Tx
from txvbcast.wire.messages import Mode

LOCKED = Refused("an account is locked", retry=True)


def tx(payload: bytes, seq: int, index: int = 0) -> Tx:
    return Tx("bank", payload, Mode("2pc"), f"1.1.{seq}", index, seq)


def is_interrupted(call: Callable[[], object], step: int) -> bool:
    """Fail a call at its step'th boundary of a statement. Return False if it has fewer."""
    steps = itertools.count()

    def fail(phase: str) -> None:
        if next(steps) == step:
            raise ConnectionError(phase)

    try:
        with intercepted(fail):
            call()
    except ConnectionError:
        return True
    return False


@thorough
class LedgerCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.server = self.enterContext(temporary_postgres(postgres_programs()))
        self.ledger = Ledger(self.server.dsn)
        self.addCleanup(lambda: self.ledger.disconnect())
        self.ledger.connect()

    def reconnect(self) -> None:
        self.ledger.disconnect()
        self.ledger.connect()

    def restart(self) -> None:
        self.ledger.disconnect()
        self.ledger = Ledger(self.server.dsn)
        self.ledger.connect()

    def assert_settled(self, moved: int) -> None:
        """Check that this amount has moved from account 1 to account 2, and that nothing is prepared."""
        balances = self.server.query("SELECT balance FROM accounts WHERE id <= 2 ORDER BY id")
        self.assertEqual(balances, [(100 - moved,), (100 + moved,)])
        self.assertEqual(self.server.query("TABLE pg_prepared_xacts"), [])

    def assert_outage(self, call: Callable[[], object], pattern: str) -> None:
        self.assertRegex(str(self.assertRaises(psycopg.OperationalError, call)), pattern)


class LedgerTests(LedgerCase):
    def test_invalid_transfers_are_refused_for_good_and_commit_without_effect(self) -> None:
        malformed = b"", b"\xff\0", b"a 1 2", b"a 1 2 -5", b"a 1 2 9999999999", b"' 1 2 3", b"a 1 2 3\n", b"%s 1 2 3"
        reasons = {
            **dict.fromkeys(malformed, MALFORMED),
            **dict.fromkeys((b"a 1 1 5", b"a 1 999999999 5"), "a transfer needs two different accounts that exist"),
            b"a 1 2 101": "account 1 has only 100",
        }
        for seq, (payload, reason) in enumerate(reasons.items(), 1):
            self.assertEqual(self.ledger.prepare(tx(payload, seq)), Refused(reason))
            self.assertEqual(self.ledger.commit(tx(payload, seq)), reason)
        self.assert_settled(0)

    def test_locks_and_a_lack_of_slots_cause_temporary_refusals(self) -> None:
        with psycopg.connect(self.server.dsn) as other:
            other.execute("LOCK transfers")
            self.assertEqual(self.ledger.prepare(tx(b"a 1 2 5", 1)), LOCKED)
        for k in range(1, 401, 2):
            self.assertIs(self.ledger.prepare(tx(b"a %d %d 5" % (k, k + 1), k)), True)
        self.assertEqual(self.ledger.prepare(tx(b"b 500 2 5", 2)), LOCKED)
        self.assertEqual(
            self.ledger.prepare(tx(b"b 500 501 5", 2)), Refused("too many transactions are prepared", retry=True)
        )
        self.ledger.abort(tx(b"a 1 2 5", 1))
        self.assertIs(self.ledger.prepare(tx(b"b 500 2 5", 2)), True)

    def test_yes_vote_survives_a_database_crash_but_not_a_restart_of_the_node(self) -> None:
        self.ledger.prepare(tx(b"a 1 2 5", 1))
        self.server.stop(crash=True)
        self.server.start()
        self.reconnect()
        self.assertEqual(self.ledger.prepare(tx(b"b 1 2 5", 2)), LOCKED)
        self.restart()
        self.assert_settled(0)

    def test_interrupted_vote_or_abort_leaves_nothing_prepared(self) -> None:
        transfer = tx(b"a 1 2 5", 1)
        for step in itertools.count():
            if not is_interrupted(lambda: (self.ledger.prepare(transfer), self.ledger.abort(transfer)), step):
                break
            self.reconnect()
            self.assert_settled(0)
        self.assertEqual(step, 12)

    def test_interrupted_commit_takes_effect_once_when_it_is_repeated(self) -> None:
        seqs = itertools.count(1)
        for recover, is_prepared in itertools.product((self.reconnect, self.restart), (True, False)):
            for step in range(4 if is_prepared else 2):
                transfer = tx(b"a 1 2 1", next(seqs))
                if is_prepared:
                    self.assertIs(self.ledger.prepare(transfer), True)
                self.assertTrue(is_interrupted(partial(self.ledger.commit, transfer), step))
                recover()
                self.assertLess(self.ledger.applied_seq(), transfer.seq)
                self.assertEqual(self.ledger.commit(transfer), OK)
                self.assert_settled(transfer.seq)

    def test_partly_applied_entry_is_completed_after_a_restart_and_after_a_restore(self) -> None:
        entry = [tx(b"a 1 2 1", 7, index) for index in range(3)]
        for each in entry[:2]:
            self.ledger.commit(each)
        state = self.ledger.dump()
        for recover in self.restart, lambda: self.ledger.load(state, 6):
            recover()
            self.assertEqual((self.ledger.applied_seq(), self.ledger.dump()), (6, state))
            for each in entry:
                self.ledger.commit(each)
            self.assert_settled(3)

    def test_database_that_has_lost_commits_is_rejected_until_a_restart(self) -> None:
        self.ledger.commit(tx(b"a 1 2 1", 7))
        self.server.query("UPDATE progress SET applied_seq = 0, seq = 0")
        self.assertIn("lost commits", str(self.assertRaises(psycopg.OperationalError, self.reconnect)))
        self.restart()
        self.assertEqual(self.ledger.applied_seq(), 0)

    def test_violated_constraint_or_raised_exception_is_a_veto(self) -> None:
        self.server.query("""
            ALTER TABLE transfers ADD CHECK (amount <> 13);
            CREATE FUNCTION forbid() RETURNS trigger AS $$ BEGIN RAISE 'forbidden'; END $$ LANGUAGE plpgsql;
            CREATE TRIGGER forbid BEFORE INSERT ON transfers FOR EACH ROW WHEN (NEW.amount = 14)
                EXECUTE FUNCTION forbid();
        """)
        violation = 'new row for relation "transfers" violates check constraint "transfers_amount_check"'
        self.assertEqual(self.ledger.prepare(tx(b"a 1 2 13", 1)), Refused(violation))
        self.assertEqual(self.ledger.prepare(tx(b"a 1 2 14", 1)), Refused("forbidden"))
        self.assert_settled(0)


class RestoredDumpTests(LedgerCase):
    def dump_during_commit(self, transfer: Tx, step: int) -> bytes | None:
        """Prepare and commit a transfer. Return a dump from the commit's step'th boundary of a statement, if any."""
        steps, dumps = itertools.count(), []
        self.assertIs(self.ledger.prepare(transfer), True)
        with intercepted(lambda _: next(steps) == step and dumps.append(take_dump(self.server))):
            self.ledger.commit(transfer)
        return dumps[0] if dumps else None

    def test_every_call_notices_an_older_dump_and_changes_nothing(self) -> None:
        state, old, lost = self.ledger.dump(), take_dump(self.server), tx(b"a 1 2 5", 1)
        for call in (
            lambda: self.ledger.applied_seq(),
            lambda: self.ledger.prepare(tx(b"b 1 2 1", 2)),
            lambda: self.ledger.prepare(tx(b"b 2 1 105", 2)),
            lambda: self.ledger.commit(tx(b"b 1 2 1", 2)),
            lambda: self.ledger.commit(tx(b"malformed", 2)),
            lambda: self.ledger.commit(lost),
            lambda: self.ledger.abort(lost),
            lambda: self.ledger.dump(),
            lambda: self.ledger.load(state, 0),
        ):
            self.ledger.commit(lost)
            load_dump(self.server, old)
            self.assertRaises(psycopg.OperationalError, call)
            self.assert_outage(self.reconnect, "lost commits; restart the node")
            self.restart()
            self.assertEqual(self.ledger.dump(), state)
            self.assert_settled(0)

    def test_dump_that_is_loaded_just_before_a_commits_statement_is_not_overwritten(self) -> None:
        old = take_dump(self.server)
        self.ledger.commit(tx(b"a 1 2 5", 1))
        with intercepted(lambda phase: phase.startswith("before UPDATE") and load_dump(self.server, old)):
            self.assertRaises(psycopg.OperationalError, self.ledger.commit, tx(b"b 1 2 1", 2))
        self.assertEqual(self.server.query("SELECT seq FROM progress"), [(0,)])
        self.assert_settled(0)

    def test_dump_from_any_moment_of_a_commit_is_completed_by_the_replay(self) -> None:
        seqs, moved = itertools.count(1), 0
        for amount in (1, 0):
            for step in itertools.count():
                transfer = tx(b"a 1 2 %d" % amount, next(seqs))
                dump = self.dump_during_commit(transfer, step)
                moved, state = moved + amount, self.ledger.dump()
                if dump is None:
                    break
                load_dump(self.server, dump)
                self.restart()
                self.assertLess(self.ledger.applied_seq(), transfer.seq)
                self.assertEqual(self.ledger.commit(transfer), OK)
                self.assert_settled(moved)
                self.assertEqual(self.ledger.dump(), state)

    def test_running_node_notices_a_dump_with_its_last_decision_but_without_the_effect(self) -> None:
        load_dump(self.server, self.dump_during_commit(tx(b"a 1 2 5", 1), 1))
        self.assertRaises(psycopg.OperationalError, self.ledger.dump)
        self.assert_outage(self.reconnect, "lost commits")

    def test_current_dump_is_accepted_once_it_is_loaded_completely(self) -> None:
        self.ledger.prepare(tx(b"a 1 2 5", 1))
        self.ledger.commit(tx(b"a 1 2 5", 1))
        dump = take_dump(self.server)
        for table in (b"progress", b"transfers"):
            load_dump(self.server, dump[: dump.index(b"COPY public." + table)])
            self.assertRaises(psycopg.OperationalError, self.ledger.dump)
            self.assert_outage(self.reconnect, "incomplete")
            load_dump(self.server, dump)
            self.reconnect()
        self.assertEqual(self.ledger.commit(tx(b"b 1 2 1", 2)), OK)
        self.assert_settled(6)

    def test_restore_that_waits_for_a_prepared_transfer_does_not_block_its_commit(self) -> None:
        self.ledger.prepare(tx(b"a 1 2 5", 1))
        with ThreadPoolExecutor() as pool:
            locking = pool.submit(self.server.query, f"SET lock_timeout = '{WAIT_S}s'; TRUNCATE accounts, progress")
            wait_until("the restore waits", lambda: self.server.query("SELECT 1 FROM pg_locks WHERE NOT granted"))
            self.reconnect()
            self.assertEqual(self.ledger.applied_seq(), 0)
            self.assertEqual(self.ledger.commit(tx(b"a 1 2 5", 1)), OK)
            locking.result()

    def test_decision_that_version_0_7_recorded_is_not_repeated(self) -> None:
        self.server.query("SELECT transfer('a', 1, 2, 5); UPDATE progress SET seq = 1, result = 'ok', gid = '7f3a'")
        self.restart()
        self.assertEqual(self.ledger.commit(tx(b"a 1 2 5", 1)), OK)
        self.assert_settled(5)
