"""A numbered request ID that its caller has chosen takes effect once, through every node and with every version."""

from random import Random

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.simulation.machines.loop_client import SimLoopClient
from tests.simulation.world import World
from txvbcast.errors import Committed, Settlement
from txvbcast.node.managers.dedup import DedupLimits
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode


class FewSessions(SimObserver):
    def on_world(self, world):
        world.dedup_limits = DedupLimits(sessions=2)


class NumberedIdTests(SynchronousTestCase):
    def start(self, **options):
        self.links = ClientLinks(Random(1), ClientConditions())
        self.world = World(1, 3, observers=[FewSessions(), self.links], lossy=True, **options)

    def wait(self, deferred):
        results = []
        deferred.addErrback(lambda failure: failure.value).addCallback(results.append)
        self.world.run_until(lambda: results, 30, "the response", 0.005)
        return results[0]

    def pay(self, node_id, request_id="invoice#17", mode=Mode.BROADCAST):
        return self.wait(self.world.nodes[node_id].driver.submit("recorder", b"pay", mode, request_id=request_id))

    def forget_sessions(self):
        for name in "abcdef":
            self.assertIsInstance(self.pay(1, name), Committed)

    def is_marked(self, committed):
        return bool(self.world.applied[committed.seq - 1].flight.labels[0].chosen)

    def test_first_request_of_a_new_or_upgraded_cluster_is_recognized_by_every_node(self):
        for upgraded in 0, 15:
            self.start(upgraded=upgraded)
            self.assertIsInstance(self.pay(2), Committed)
            self.forget_sessions()
            self.assertEqual({self.pay(k, mode=mode).code for k in (1, 2, 3) for mode in Mode}, {"already-applied"})
            self.assertEqual(self.wait(self.world.nodes[3].driver.settle("invoice#17")), Settlement(applied=True))

    def test_client_marks_only_the_ids_of_its_caller(self):
        self.start()
        self.world.run_until(self.world.settled, 30, "a master")
        client = SimLoopClient(1, self.links, self.links.addresses)
        generated, chosen = (
            self.wait(client.submit("recorder", b"pay", Mode.BROADCAST, 5.0, each)) for each in (None, "invoice#17")
        )
        self.assertEqual((self.is_marked(generated), self.is_marked(chosen)), (False, True))
        self.forget_sessions()
        settling = Deferred.fromCoroutine(client.settle(f"{client.session}#1", 0, 5.0))
        self.assertEqual(self.wait(settling).code, "session-forgotten")
