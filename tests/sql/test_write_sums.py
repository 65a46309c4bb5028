"""The checksums of a vote's writes tell a mistake in ``apply`` from everything that a correct one may do."""

import datetime
import enum
import sys
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

from twisted.trial import unittest

from tests import ROOT, child_timeouts
from tests.sql.support import Seats, SqlCase, applying, for_dialects
from tests.tiers import extended
from txvbcast.interfaces import Tx
from txvbcast.sql import Veto, group_database, supervisor
from txvbcast.sql.write_sums import Basis, WriteLog
from txvbcast.wire.messages import Mode

NOON = datetime.datetime(2030, 1, 2, 12)
INSERT = "INSERT INTO seats VALUES (%s, %s)"


class Size(enum.IntEnum):
    LARGE = 5


def sums(*statements, position=(1, 0), before=()):
    """Return the checksums of statements, each of which is a text and its parameters."""
    basis, log = Basis(*position), WriteLog()
    for payload in before:
        basis.advance(payload, WriteLog())
    for sql, *parameters in statements:
        log.add(sql, parameters)
    return basis.advance(b"payload", log)


class SumTests(unittest.SynchronousTestCase):
    def test_different_values_have_one_basis_and_different_parameters(self):
        values = (
            *(None, "", "a", "\ud800", b"\xff", 0, 1, -1, 2**64, 2**64 + 1, 10**5000, 0.1, 0.1 + 2**-56, float("nan")),
            *(Decimal("0.2"), Decimal("-1e999999999"), UUID(int=1), UUID(int=2), datetime.timedelta(1), [1, 1]),
            *(NOON, NOON.date(), NOON.time(), NOON.replace(microsecond=1), NOON.replace(tzinfo=datetime.UTC)),
        )
        bases, parameters = zip(*(sums(("w", value)) for value in values), strict=True)
        self.assertEqual((len(set(bases)), len(set(parameters))), (1, len(values)))

    def test_similar_pairs_of_values_have_different_parameters(self):
        pairs = [(first, second) for first in range(100, 250) for second in range(first, 250)]
        self.assertEqual(len({sums(("w", *pair)) for pair in pairs}), len(pairs))

    def test_type_of_a_value_does_not_count(self):
        aware = NOON.replace(tzinfo=datetime.UTC)
        for equal in (
            (5, 5.0, Decimal("5.00"), "5", Size.LARGE, [5], ((5,),), {5}),
            (1, True),
            (0.1, Decimal("0.10")),
            (10**20, 1e20, Decimal("1e20")),
            (float("nan"), Decimal("sNaN")),
            (b"a", "a", bytearray(b"a"), memoryview(b"a")),
            (UUID(int=1), str(UUID(int=1))),
            (NOON, str(NOON)),
            (aware, aware.astimezone(ZoneInfo("Asia/Tokyo"))),
        ):
            self.assertEqual(len({sums(("w", value)) for value in equal}), 1, equal)

    def test_no_order_counts(self):
        self.assertEqual(sums(("v", 1, [2, 3]), ("w", 4)), sums(("w", 3), ("v", [4, 1], 2)))

    def test_list_counts_as_it_was_when_its_statement_ran(self):
        log, chunk = WriteLog(), [1]
        log.add("w", chunk)
        log.add("w", [chunk])
        chunk[0] = 2
        self.assertEqual(Basis(1, 0).advance(b"payload", log), sums(("w", 1), ("w", 1)))

    def test_order_of_many_statements_does_not_count(self):
        statements = [("w", number) for number in range(250)]
        self.assertEqual(sums(*statements), sums(*reversed(statements)))
        self.assertNotEqual(sums(*statements)[1], sums(("w", -1), *statements[1:])[1])

    def test_values_without_a_stable_form_do_not_count(self):
        loop = []
        loop.append(loop)
        self.assertEqual(len({sums(("w", 1, value)) for value in (object(), object(), {"a": 1}, loop)}), 1)
        self.assertNotEqual(sums(("w", 1, object()))[1], sums(("w", 2, object()))[1])

    def test_other_statements_position_or_predecessors_give_another_basis(self):
        runs = (
            *(sums(("w", 1)), sums(("v", 1)), sums(("w", 1), ("w", 1)), sums(("w", object()))),
            *(sums(("w", 1), position=position) for position in ((1, 1), (2, 0))),
            *(sums(("w", 1), before=before) for before in ([b""], [b"ab"], [b"a", b"b"], [b"b", b"a"])),
        )
        self.assertEqual(len({basis for basis, _ in runs}), len(runs))


class Numbered(Seats):
    """Stores the number of earlier sales, for which it has no key. The owner ``late`` is vetoed after the write."""

    def apply(self, cursor, payload):
        seat, owner = payload.decode().split()
        cursor.execute(INSERT, (seat, f"n{cursor.execute('SELECT count(*) FROM seats').fetchone()[0]}"))
        if owner == "late":
            raise Veto("too late")


class GroupedNumbered(Numbered):
    group_commit = True


@for_dialects(globals())
class Votes(SqlCase):
    def setUp(self):
        super().setUp()
        self.patch(group_database, "GROUP_S", 10**6)
        self.patch(supervisor.Supervisor, "check", lambda self: None)  # it ends a kept vote

    async def vote(self, manager, payload=b"a1 ann"):
        self.assertIs(await manager.prepare(tx := self.tx(payload)), True)
        found = manager.txvbcast_write_sums(tx)
        manager.abort(tx)
        self.assertIsNone(manager.txvbcast_write_sums(tx))
        return found

    async def test_only_the_parameters_of_writes_count(self):
        async def run(read, written):
            def apply(cursor, payload):
                cursor.execute("SELECT 1 FROM seats WHERE seat = %s", (read,))
                cursor.executemany(INSERT, [(seat, "ann") for seat in written])
                return read.encode()

            return await self.vote(await self.start(self.seats(), applying(apply)))

        first, other = await run("x", ["a1", "a2"]), await run("x", ["a1", "a3"])
        self.assertEqual(await run("y", ["a2", "a1"]), first)
        self.assertEqual((other[0] == first[0], other[1] == first[1]), (True, False))
        self.assertIsNone(await run("x", []))

    async def test_commit_changes_the_basis_and_a_restored_database_has_the_same(self):
        manager, restored = await self.start(self.seats(), Numbered), await self.start(self.seats(), Numbered, 2)
        before = await self.vote(manager)
        await self.submit(manager, b"a2 bob")
        after = await self.vote(manager)
        self.assertNotEqual(after[0], before[0])
        await restored.restore(await manager.snapshot(), 50)
        self.assertEqual(await self.vote(restored), after)

    async def test_votes_have_equal_bases_exactly_if_they_have_seen_the_same_uncommitted_work(self):
        payloads = b"a1 ann", b"a2 late", b"a3 bob", b"a4 cy"
        txs = [Tx("seats", payload, Mode.TWO_PHASE, "1.1.1", index, 0) for index, payload in enumerate(payloads)]
        alone, shared, batched = [
            await self.start(self.seats(), kind) for kind in (Numbered, GroupedNumbered, GroupedNumbered)
        ]
        await batched.txvbcast_groups.prepare_all(txs)
        for tx in txs[0], *txs[2:]:
            await alone.prepare(tx)
            await shared.prepare(tx)
        by_itself, in_group, in_batch = ([*map(each.txvbcast_write_sums, txs)] for each in (alone, shared, batched))
        self.assertEqual([each is None for each in in_batch], [False, True, False, False])
        self.assertEqual(in_group, by_itself if self.dialect == "sqlite" else in_batch)  # SQLite keeps no vote
        self.assertEqual(by_itself[0], in_batch[0])
        self.assertEqual(len({each[0] for each in (*by_itself[2:], *in_batch[2:])}), 4)


#: The check runs the reactor, so it needs a process of its own.
SCRIPT = """
import sys, uuid
import apsw
from tests.sql.support import SEATS, applying
from txvbcast.testing import check_manager

def apply(cursor, payload):
    owner = uuid.uuid4().hex if payload == b"random" else "ann"
    cursor.execute("REPLACE INTO seats VALUES (%s, %s)", (payload.decode(), owner))

def make(directory):
    apsw.Connection(str(directory / "db")).execute(SEATS.replace("TABLE", "TABLE IF NOT EXISTS"))
    return applying(apply)("seats", f"sqlite://{directory}/db")

check_manager(make, [b"random"], directory=sys.argv[1], seeds=[0], timeout=30)
"""


@extended
class CheckedManagerTests(unittest.SynchronousTestCase):
    def test_check_manager_reports_differing_votes_as_a_mistake(self):
        command = [sys.executable, "-c", SCRIPT, str(Path(self.mktemp()).absolute())]
        errors = child_timeouts.run(command, 100, cwd=ROOT).stderr.decode()[-1000:]
        self.assertRegex(errors, "ManagerMistake: .*is not deterministic.*would write different values")
