"""An application's manager votes on transactions that ask for no vote, unless it declares ``broadcast``."""

from random import Random

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.embedded_case import Register
from tests.simulation.machines.loop_client import SimLoopClient
from tests.simulation.world import World
from txvbcast.builtin import loader
from txvbcast.builtin.external.first_uploads import FirstUploadMonitor
from txvbcast.builtin.external.guest_monitor import GuestMonitor
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.config import PluginConfig
from txvbcast.errors import Aborted, Committed, ConfigError, Vetoed
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.testing import MemoryCluster
from txvbcast.wire.messages import Mode


class Follower:
    """A resource manager that only applies transactions."""

    name, applied_seq, held = Register.name, 0, b""

    def commit(self, tx):
        self.held = tx.payload
        return tx.mode.value.encode()


class InProcessTests(SynchronousTestCase):
    def test_manager_that_declares_nothing_can_veto(self):
        self.assertRaises(Vetoed, MemoryCluster(Register).submit, b"no")

    def test_manager_that_declares_broadcast_votes_only_on_request(self):
        class Declared(Register):
            required_mode = "broadcast"

        cluster = MemoryCluster(Declared)
        self.assertRaises(Vetoed, cluster.submit, b"no", "2pc")
        cluster.submit(b"no")
        self.assertEqual(cluster.read(2).held, b"no")

    def test_manager_without_prepare_is_not_asked(self):
        self.assertEqual(MemoryCluster(Follower).submit(b"").result, b"broadcast")


def external(**options):
    manager = loader.load(PluginConfig(Register.name, "program", options))
    return [manager, manager.state]


class Hosting(SimObserver):
    def __init__(self, make_managers):
        self.make_managers = make_managers

    def on_world(self, world):
        super().on_world(world)
        world.further_managers = self.make_managers

    def on_life(self, node):
        managers = [each for each in node.managers if isinstance(each, ExternalManager)]
        GuestMonitor(managers, node.clock)
        FirstUploadMonitor(managers, node.driver, node.clock)


class ExternalCase(SynchronousTestCase):
    def create(self, make_managers=external, **options):
        self.links = ClientLinks(Random(1), ClientConditions())
        self.world = World(1, 3, observers=[Hosting(make_managers), self.links], **options)

    def start(self, make_managers=external, **options):
        self.create(make_managers, **options)
        self.until(self.world.settled)

    def until(self, condition):
        self.world.run_until(condition, 30, "the test's condition", 0.005)

    def serve(self, node_id, make_manager=Register):
        """Connect an instance to one node, and return its manager."""
        client, register = SimLoopClient(node_id, self.links, [self.links.addresses[node_id - 1]]), make_manager()
        self.addCleanup(self.assertNoResult, Deferred.fromCoroutine(client.serve(register)))
        self.until(lambda: self.world.nodes[node_id].managers[0].votes.connected)
        return register

    def submit(self, payload, mode=Mode.BROADCAST, node_id=1):
        results = []
        answer = self.world.nodes[node_id].driver.submit(Register.name, payload, mode)
        answer.addErrback(lambda failure: failure.value).addCallback(results.append)
        self.until(lambda: results)
        return results[0]

    def vote_of(self, committed):
        """Return the mode of a committed transaction, and whether it is marked as a default vote."""
        self.assertIsInstance(committed, Committed)
        flight = self.world.applied[committed.seq - 1].flight
        return flight.mode, bool(flight.labels[0].default_vote)


class ExternalTests(ExternalCase):
    def test_only_instance_vetoes_through_every_node(self):
        self.start()
        register = self.serve(2)
        for node_id in (1, 2, 3):
            self.assertIsInstance(self.submit(b"no", node_id=node_id), Vetoed)
        self.assertEqual(self.vote_of(self.submit(b"yes")), (Mode.TWO_PHASE, True))
        self.until(lambda: register.held == b"yes")

    def test_node_without_an_instance_votes_yes_at_once_even_with_away_wait(self):
        self.start(lambda: external(away="wait"))
        self.serve(2)
        begun_s = self.world.clock.seconds()
        self.assertIsInstance(self.submit(b"yes"), Committed)
        self.assertLess(self.world.clock.seconds() - begun_s, 0.5)

    def test_requested_vote_needs_an_instance_on_every_node(self):
        self.start()
        self.serve(1)
        refusal = self.submit(b"yes", Mode.TWO_PHASE)
        self.assertIsInstance(refusal, Aborted)
        self.assertIn("no client that serves", str(refusal))

    def test_instance_without_prepare_refuses_only_a_requested_vote(self):
        self.start()
        with self.assertLogs("txvbcast.client.external_manager") as logs:
            followers = [self.serve(node_id, Follower) for node_id in (1, 2, 3)]
            self.assertIsInstance(self.submit(b"yes"), Committed)
        self.assertEqual({record.levelname for record in logs.records}, {"WARNING"})
        self.until(lambda: all(each.held == b"yes" for each in followers))
        self.assertIn("has no attribute 'prepare'", str(self.submit(b"other", Mode.TWO_PHASE)))

    def test_exception_from_prepare_aborts_the_transaction(self):
        class Disconnected(Register):
            connection = None

            def prepare(self, tx):
                return self.connection.prepare(tx)

        self.start()
        self.serve(1, Disconnected)
        with self.assertLogs("txvbcast.client.external_manager", "ERROR"):
            self.assertIsInstance(self.submit(b"yes"), Aborted)

    def test_instance_without_abort_keeps_serving_after_a_veto(self):
        class Accepting(Follower):
            def prepare(self, tx):
                return True

        self.start()
        with self.assertLogs("txvbcast.client.external_manager"):
            accepting = self.serve(1, Accepting)
        self.serve(2)
        self.assertIsInstance(self.submit(b"no"), Vetoed)
        self.assertIsInstance(self.submit(b"yes"), Committed)
        self.until(lambda: accepting.held == b"yes")

    def test_option_skips_the_vote(self):
        self.start(lambda: external(default_mode="broadcast"))
        self.serve(1)
        self.assertEqual(self.vote_of(self.submit(b"no")), (Mode.BROADCAST, False))

    def test_unknown_value_of_the_option_is_rejected(self):
        with self.assertRaisesRegex(ConfigError, "default_mode: expected '2pc' or 'broadcast', got '3pc'"):
            external(default_mode="3pc")

    def test_transaction_that_an_absent_node_forwards_needs_only_one_instance(self):
        self.start()
        self.serve(2)
        announced = self.world.nodes[3].driver.absences.begin("snapshot", 20.0)
        self.until(lambda: announced.called)
        committed = self.submit(b"yes", node_id=3)
        self.assertEqual(self.vote_of(committed), (Mode.TWO_PHASE, True))
        self.assertNotEqual(self.world.applied[committed.seq - 1].flight.id.origin, 3)

    def test_node_that_runs_the_manager_itself_needs_no_instance_on_the_others(self):
        kinds = iter([lambda: [Register()], external, external])
        self.start(lambda: next(kinds)())
        self.assertIsInstance(self.submit(b"no", node_id=2), Vetoed)
        self.assertIsInstance(self.submit(b"yes", node_id=1), Committed)

    def test_transaction_that_waits_for_the_bootstrap_is_voted_on(self):
        self.create()
        client = SimLoopClient(2, self.links, self.links.addresses)
        self.addCleanup(self.assertNoResult, Deferred.fromCoroutine(client.serve(Register())))
        self.assertEqual(self.vote_of(self.submit(b"yes")), (Mode.TWO_PHASE, True))
