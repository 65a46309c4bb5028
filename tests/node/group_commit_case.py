"""A simulated cluster of three nodes whose manager has keys, a database and group commit."""

from itertools import count

from twisted.internet.defer import Deferred, DeferredList
from twisted.trial import unittest

from tests.node.database import Database, Table
from txvbcast.config import LimitsConfig, ProtocolConfig
from txvbcast.core.base import effects
from txvbcast.core.base.absence_policy import Policy
from txvbcast.errors import Committed
from txvbcast.interfaces import Refused
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.testing.simulation import ApplicationNode, Simulation
from txvbcast.wire.messages import Forward, Mode

POLICY = Policy(copying=False, during_copies=False, stalled_disk=False)


class KeyedTable(Table):
    """A payload is ``KEY NUMBER``. Each letter of the key is reserved."""

    required_mode = "2pc"

    def __init__(self, database, node_id, has_groups):
        super().__init__(database)
        self.txvbcast_groups, self.node_id = self if has_groups else None, node_id
        self.is_delegating = self.is_faulty = self.vetoes_late = False
        self.result = b"node %d" % node_id
        self.replaced, self.flights = (), []
        self.following, self.offered, self.reserved, self.refusals, self.drops = (), {}, {}, 0, 0

    def keys_of(self, payload):
        return frozenset(payload.split(b" ")[0])

    def stands_for(self, method):
        return method.__name__ in self.replaced

    def prepare_all(self, txs):
        self.flights.append(len(txs))
        votes = DeferredList([Deferred.fromCoroutine(self.prepare(tx)) for tx in txs], consumeErrors=True)
        return votes.addCallback(lambda ended: [vote for _, vote in ended])

    def take_committed(self, tx):
        self.database.rows.append(tx.payload)
        self.prepared.discard((tx.flight, tx.index))
        self.reserved.pop((tx.flight, tx.index), None)
        return b"early"

    def is_own_fault(self, flight, index):
        return self.is_faulty

    def drop_votes(self):
        self.drops += 1

    async def prepare(self, tx):
        if self.is_faulty and tx.flight.startswith(f"{self.node_id}."):
            return Refused("unknown column")
        if tx.payload.startswith(b"?"):
            raise KeyError("planted")
        if tx.payload.startswith(b"!"):
            return Refused("vetoed")
        if any(keys & self.keys_of(tx.payload) for keys in self.reserved.values()):
            self.refusals += 1
            return Refused("reserved", retry=True)
        self.reserved[tx.flight, tx.index] = self.keys_of(tx.payload)
        vote = await super().prepare(tx)
        if self.vetoes_late:
            self.vetoes_late = False
            await self.abort(tx)
            return Refused("vetoed")
        return vote

    async def commit(self, tx):
        self.offered[tx.payload] = [each.payload for each in self.following]
        await super().commit(tx)
        self.reserved.pop((tx.flight, tx.index), None)
        return self.result

    async def abort(self, tx):
        del self.reserved[tx.flight, tx.index]
        await super().abort(tx)


class PlainNode(ApplicationNode):
    def make_resource_managers(self, config):
        return ResourceManagers([self.world.make_manager(self.node_id)])


class PlainWorld(Simulation):
    node_class = PlainNode


class ClusterCase(unittest.SynchronousTestCase):
    def start(self, grouped=(1, 2, 3), **limits):
        self.databases = {k: Database(delay=lambda k=k: self.delay(k)) for k in (1, 2, 3)}
        self.tables = {k: KeyedTable(self.databases[k], k, k in grouped) for k in (1, 2, 3)}
        self.world = PlainWorld(self.tables.get, 0, 3, ProtocolConfig(1, (), limits=LimitsConfig(**limits)))
        self.world.start()
        self.until(self.world.quiet)
        self.drivers = {k: node.driver for k, node in self.world.nodes.items()}
        self.assertEqual(self.drivers[2].view.master, 1)
        self.numbers, self.outcomes, self.forwards, self.stale = count(), {}, [], []
        self.entries, self.drivers[2].on_step = {}, self.record

    def record(self, event, produced):
        """Keep the forwards and the entries of node 2."""
        for each in produced:
            if isinstance(each, effects.Send) and isinstance(each.message, Forward):
                self.forwards.append(each.message)
            elif isinstance(each, effects.Apply):
                self.entries[each.entry.seq] = each.entry

    def delay(self, node):
        over = Deferred()
        self.world.nodes[node].clock.callLater(0.002 * node, over.callback, None)
        return over

    def until(self, condition):
        self.world.run_until(condition, 60, "the condition", 0.005)

    def send(self, node, key, timeout_s=5.0, times=1, request_id=None, mode=Mode.TWO_PHASE, payload=None):
        """Submit a transaction, and then further ones with its key, one after another."""
        payload = payload or b"%s %d" % (key, next(self.numbers))

        def ended(outcome):
            self.outcomes[payload] = getattr(outcome, "value", outcome)
            if isinstance(outcome, Committed) and payload not in self.databases[node].rows:
                self.stale.append(payload)
            if times > 1:
                self.send(node, key, timeout_s, times - 1)

        self.outcomes[payload] = None
        self.drivers[node].submit("table", payload, mode, timeout_s, request_id).addBoth(ended)
        return payload

    def outcome(self, payload):
        self.until(lambda: self.outcomes[payload])
        return self.outcomes[payload]

    def assert_all_commit(self):
        self.until(lambda: all(self.outcomes.values()))
        self.assertEqual([each for each in self.outcomes.values() if not isinstance(each, Committed)], [])
        self.assertEqual((sorted(set(self.databases[2].rows)), self.stale), (sorted(self.databases[2].rows), []))

    def assert_reached(self, node, probe):
        self.assertIn(probe, self.drivers[node].replica.context.reached)

    def contend(self):
        """Keep a flight of node 3 undecided, so that node 2 forwards, until its database is released."""
        self.databases[3].held.add("prepare")
        self.send(3, b"z")
        self.world.run(0.02)

    def forward_with_held_commit(self, *nodes, **options):
        """Let the master commit a transaction of node 2, which the databases of ``nodes`` do not finish."""
        self.start()
        self.contend()
        payload = self.send(2, b"a", 2.0, **options)
        self.world.run(0.05)
        for node in nodes:
            self.databases[node].held.add("commit")
        self.databases[3].release()
        return payload
