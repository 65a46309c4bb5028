"""A cluster that sells each seat once, for scripted tests of votes."""

import json

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.core.base.notice import Notice
from txvbcast.interfaces import Refused
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.testing import MemoryCluster


class Seats:
    """Sells seats. A payload is a seat and its buyer, and a yes vote reserves the seat.

    :ivar late: while this is a list, it collects the yes votes, which then wait for :meth:`answer`.
    """

    name, required_mode = "seats", "2pc"

    def __init__(self):
        self.applied_seq, self.sales, self.reserved, self.calls = 0, [], {}, []
        self.vetoes, self.late, self.locked = False, None, set()

    def prepare(self, tx):
        self.calls.append("prepare")
        seat = tx.payload.decode().split()[0]
        if self.vetoes:
            return Refused("closed")
        if seat in self.locked:
            return Refused("locked", retry=True)
        if seat in self.reserved.values() or any(sale.split()[0] == seat for sale in self.sales):
            return Refused("taken")
        self.reserved[tx.flight, tx.index] = seat
        if self.late is None:
            return True
        self.late.append(Deferred())
        return self.late[-1]

    def answer(self):
        late, self.late = self.late, None
        for vote in late:
            vote.callback(True)

    def commit(self, tx):
        self.calls.append("commit")
        self.reserved.pop((tx.flight, tx.index), None)
        self.sales.append(tx.payload.decode())
        return b"sold"

    def abort(self, tx):
        self.calls.append("abort")
        del self.reserved[tx.flight, tx.index]

    def snapshot(self):
        return json.dumps(self.sales).encode()

    def restore(self, state, seq):
        self.sales, self.applied_seq = json.loads(state), seq


class SeatsCase(SynchronousTestCase):
    def start(self, nodes=3, **options):
        self.cluster = MemoryCluster(Seats, nodes, **options)
        self.world = self.cluster.simulation
        return self.cluster

    def buy(self, node, payload=b"7 ann", mode="2pc", **options):
        """Submit a purchase, and return a list that receives its result or error."""
        results = []
        bought = self.cluster.submit_nowait(payload, mode, node=node, **options)
        bought.addBoth(lambda result: results.append(result.value if isinstance(result, Failure) else result))
        return results

    def result(self, results):
        self.until(lambda: results)
        return results[0]

    def until(self, condition, every_s=0.001):
        self.world.run_until(condition, 30, "the test's condition", every_s)

    def announce(self, node):
        notice = Notice("migrate_out", {}, "application", False, expected_s=60.0, policy=OPERATOR)
        return self.world.node(node).driver.absences.hold(notice)

    def replica(self, node):
        return self.world.node(node).driver.replica

    def hold_vote(self, node):
        """Make a node's yes votes wait, and return its manager."""
        manager = self.cluster.manager(node)
        manager.late = []
        return manager

    def sales(self):
        """End all faults, and return the sales, which must be equal on all nodes."""
        self.cluster.recover()
        managers = [self.cluster.read(node) for node in self.world.nodes]
        self.assertEqual([(each.sales, each.reserved) for each in managers], [(managers[0].sales, {})] * len(managers))
        return managers[0].sales
