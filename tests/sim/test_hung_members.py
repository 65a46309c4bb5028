"""A member whose database or disk hangs gives no false answer, and does not hold up the others."""

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.simulation.world import World
from txvbcast.errors import Committed, OutcomeUnknown
from txvbcast.interfaces import IDatabaseResourceManager
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode


@implementer(IDatabaseResourceManager)
class Database:
    """Accepts everything, and never finishes a commit once it ``hangs``."""

    name, applied_seq, hangs = "database", 0, False
    required_mode = "broadcast"

    def start(self, status):
        pass

    def stop(self):
        pass

    def prepare(self, tx):
        return True

    def abort(self, tx):
        pass

    def commit(self, tx):
        return Deferred() if self.hangs else b"done"

    def snapshot(self):
        return b"rows"

    def restore(self, state, seq):
        pass


class WithDatabases(SimObserver):
    def on_world(self, world):
        world.further_managers = lambda: [Database()]


class HungMemberTests(SynchronousTestCase):
    def start(self, *observers):
        world = self.world = World(1, 3, observers=observers, lossy=True)
        world.run_until(lambda: world.settled() and world.master() == 1, 30, "node 1 as master", 0.05)
        return world

    def submit(self, node_id, *arguments):
        """Return a transaction's result or error."""
        submitted = self.world.nodes[node_id].driver.submit(*arguments).addErrback(lambda failure: failure.value)
        self.world.run_until(lambda: submitted.called, 30, "a response", 0.005)
        return self.successResultOf(submitted)

    def test_resubmission_is_not_aborted_while_its_original_waits_in_the_backlog(self):
        self.start(WithDatabases()).nodes[2].managers[0].hangs = True
        self.submit(1, "database", b"earlier")
        self.assertIsInstance(self.submit(1, "database", b"pay", Mode.BROADCAST, 5.0, "order"), Committed)
        self.assertIsInstance(self.submit(2, "database", b"pay", Mode.TWO_PHASE, 0.3, "order"), OutcomeUnknown)

    def test_write_commits_during_a_move_to_a_member_whose_disk_hangs(self):
        world = self.start()
        world.stalled_disks.add(2)
        self.submit(1, "recorder", b"k=1")
        world.nodes[1].driver.move_master(2).addErrback(lambda failure: None)
        self.assertIsInstance(self.submit(3, "recorder", b"k=2", Mode.BROADCAST, 1.0), Committed)
        self.assertEqual(world.master(), 1)
