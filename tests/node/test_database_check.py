"""Simulated nodes refuse a manager's database that is ahead of their cluster, and no other."""

import contextlib
from itertools import product
from random import Random
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.cluster.ledger import Ledger
from tests.core.samples import entry, flight
from txvbcast.core.base import effects
from txvbcast.core.base.inputs import StoredState
from txvbcast.errors import SubmissionError
from txvbcast.interfaces import Tx
from txvbcast.node.databases.database_check import READ_TIMEOUT_S, DatabaseCheck, ForeignDatabase
from txvbcast.store.memory import Disk
from txvbcast.testing import MemoryCluster

SEEDS = 12


class Database(Ledger):
    """A manager whose state is durable at once, because the same object serves all incarnations of its node."""

    def commit(self, tx: Tx) -> bytes:
        self.applied_seq = tx.seq
        return super().commit(tx)

    def snapshot(self) -> bytes:
        return b"state"

    def restore(self, state: bytes, seq: int) -> None:
        self.applied_seq = seq


class Copy(Database):
    """A manager that claims to know its cluster, as an SQL manager does, so that a new directory admits it."""

    txvbcast_last_seq = 0


def repair(cluster: MemoryCluster[Any], node: int, disk_id: str = "new") -> None:
    """Empty the store of a crashed node as an automatic repair does, which keeps the record of its managers."""
    cluster.simulation.change_disk(node, Disk(disk_id, admitted=cluster.simulation.disks[node].admitted))


class DatabasesCase(unittest.SynchronousTestCase):
    def start(self, *applied: int, kind: type[Database] = Database, **options: Any) -> MemoryCluster[Database]:
        """Start a new cluster whose managers have these values of ``applied_seq``."""
        databases = {f"node{node}": kind(applied_seq=seq) for node, seq in enumerate(applied, 1)}
        return MemoryCluster(lambda path: databases[path.name], len(applied), directory=self.mktemp(), **options)


class RefusalTests(DatabasesCase):
    def test_any_state_is_refused_at_a_bootstrap(self) -> None:
        for seq in 1, 2, 20:
            for applied in (seq,), (seq, 0, 0), (0, 0, seq):
                error = self.assertRaises(ForeignDatabase, self.start, *applied, kind=Copy)
                self.assertIn(f"ledger has applied_seq {seq}, but the cluster's log ended at seq 0", str(error))

    def test_database_that_is_ahead_is_refused_before_any_vote_or_acknowledgement(self) -> None:
        for (nodes, is_repaired), mode in product(((1, False), (3, False), (3, True), (5, True)), ("broadcast", "2pc")):
            cluster = self.start(*[0] * nodes)
            database = cluster.manager(nodes)
            cluster.crash(nodes)
            database.applied_seq = 10
            if is_repaired:
                repair(cluster, nodes)
            cluster.restart(nodes)
            write = cluster.submit_nowait(b"x", mode, node=nodes)
            self.assertEqual(self.assertRaises(ForeignDatabase, cluster.advance, 10).applied, {"ledger": 10})
            self.failureResultOf(write, SubmissionError)
            self.assertEqual(database.told, [])

    def test_check_waits_for_a_quorum_however_long_that_takes(self) -> None:
        cluster = self.start(0, 0, 0)
        cluster.crash(3)
        cluster.manager(3).applied_seq = 20
        cluster.partition(3)
        cluster.restart(3)
        cluster.advance(READ_TIMEOUT_S + 1)
        self.assertRaises(ForeignDatabase, cluster.recover)


class AcceptanceTests(DatabasesCase):
    def test_repaired_node_that_first_meets_a_deposed_master_is_accepted(self) -> None:
        cluster = self.start(*[0] * 5)
        cluster.pause(1)
        cluster.partition(1)
        cluster.advance(5)
        seq = cluster.submit(b"x", "3pc").seq
        self.assertEqual(cluster.read(5).applied_seq, seq)
        cluster.crash(5)
        repair(cluster, 5)
        cluster.heal()
        cluster.partition(1, 5)
        cluster.restart(5)
        cluster.resume(1)
        cluster.advance(5)
        cluster.recover()
        self.assertEqual(cluster.submit(b"y", "2pc", node=5).result, b"did y")

    def test_crashes_and_repairs_refuse_nothing(self) -> None:
        ahead = 0
        for seed in range(SEEDS):
            random = Random(seed)
            nodes = range(1, random.choice((1, 2, 3, 3, 5)) + 1)
            cluster = self.start(*[0] * len(nodes), seed=seed, snapshot_every=random.choice((None, 3)))
            for number in range(4):
                for node in nodes:
                    cluster.submit_nowait(b"x", node=node).addErrback(lambda failure: failure.trap(SubmissionError))
                cluster.advance(random.uniform(0.001, 0.01))
                victims = random.sample(nodes, random.choice((1, len(nodes))))
                for node in victims:
                    cluster.crash(node)
                if len(nodes) > 2 and random.random() < 0.4:
                    repair(cluster, victims[0], f"new{number}")
                for node in victims:
                    cluster.restart(node)
                    ahead += cluster.manager(node).applied_seq > cluster.simulation.node(node).driver.applied
                with contextlib.suppress(SubmissionError):
                    cluster.submit(b"early", "2pc", node=random.choice(nodes))
                cluster.recover()
                self.assertEqual(cluster.submit(b"y", "2pc", node=victims[0]).result, b"did y", f"seed {seed}")
        self.assertGreater(ahead, SEEDS)


class SlowReadTests(unittest.SynchronousTestCase):
    """A follower takes part in the protocol before its read is complete."""

    def setUp(self) -> None:
        self.view = SimpleNamespace(is_bootstrapping=False, term=None, read_indices=[], dispatched=3)
        stored = StoredState(1, "disk", 0, 0, 0, 0)
        self.dropped = []
        self.check = DatabaseCheck(
            {"kv": 0, "near": 5, "far": 9}, stored, self.view, lambda _: Deferred(), self.dropped.append
        )

    def test_votes_on_undecided_flights_follow_the_check(self) -> None:
        votes = [effects.Prepare(flight(number)) for number in (1, 2, 3)]
        decisions = [effects.Release(flight(1).id, ""), effects.Apply(entry(4, flight(2)))]
        self.assertEqual(self.check.screen([*votes, *decisions]), decisions)
        self.assertEqual(self.dropped, [flight(1).id])
        self.view.read_indices = [9]
        self.assertEqual((self.check.screen([]), self.check.is_pending), (votes[2:], False))

    def test_read_index_counts_before_it_is_applied(self) -> None:
        self.view.read_indices = [8]
        self.assertEqual(self.assertRaises(ForeignDatabase, self.check.screen, []).applied, {"far": 9})

    def test_own_write_that_a_manager_would_skip_is_not_acknowledged(self) -> None:
        self.view.dispatched = 9
        self.assertRaises(ForeignDatabase, self.check.screen, [effects.ReplyCommitted((), (), flight(1).id, 9)])

    def test_bootstrap_refuses_a_database_exactly_from_its_commit_on(self) -> None:
        """Until then, this node may still join an existing cluster, whose log the database may match."""
        for log_epoch, committed, is_refused in ((7, 3, False), (7, 4, True), (7, 5, True), (8, 4, False)):
            self.setUp()
            vars(self.view).update(is_bootstrapping=True, log_epoch=7, tail=4, committed=0)
            self.check.screen([])
            vars(self.view).update(is_bootstrapping=False, log_epoch=log_epoch, committed=committed)
            if is_refused:
                self.assertRaises(ForeignDatabase, self.check.screen, [])
            else:
                self.assertEqual((self.check.screen([]), self.check.is_pending), ([], True))
