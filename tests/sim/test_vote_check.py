"""The simulator compares each vote with the answer of the voter's resource managers."""

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from tests.simulation.world import World
from txvbcast.core.base.context import ReplicaContext
from txvbcast.errors import Aborted
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import Mode, Vote


class VoteCheckTests(SynchronousTestCase):
    def setUp(self):
        self.world = World(1, 3)
        self.world.run_until(self.world.settled, 30, "a settled cluster")
        self.world.refuse = lambda node_id, tx: "no" if node_id == 3 else ""

    def write(self):
        """Submit a write that node 3 vetoes, and reset the link that carries the first copy of its vote."""
        world = self.world
        world.network.slow_s[3, 1] = 0.05
        world.clock.post(0.02, world.network.break_link, 1, 3, "reset")
        written = world.nodes[1].driver.submit("recorder", b"k=1", Mode.TWO_PHASE)
        world.run(1)
        return written

    def assert_noticed(self):
        self.assertIn("invariant 8: the vote of node 3", str(self.assertRaises(Violation, self.write)))
        self.flushLoggedErrors(Violation)

    def test_repeated_vote_keeps_its_veto(self):
        self.failureResultOf(self.write(), Aborted)

    def test_repeated_vote_without_its_veto_is_noticed(self):
        send, votes = ReplicaContext.send, []

        def forgetful(context, to, message):
            if type(message) is Vote and message.refused:
                votes.append(message)
                message = message if len(votes) == 1 else replace(message, refused=())
            send(context, to, message)

        self.patch(ReplicaContext, "send", forgetful)
        self.assert_noticed()

    def test_veto_that_never_reaches_the_core_is_noticed(self):
        recorder = self.world.nodes[3].recorder
        prepare = recorder.prepare
        self.patch(recorder, "prepare", lambda tx: prepare(tx) is not None)
        self.assert_noticed()
