"""``members replace`` leads to a master although the survivors' membership tables differ."""

from twisted.trial.unittest import SynchronousTestCase

from tests.simulation.world import World
from txvbcast.errors import Committed
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK

SURVIVORS, LOST = (7, 6, 5, 4), (1, 2, 3)


class OldTableTests(SynchronousTestCase):
    def recover_through(self, asked):
        """Pause the survivors in turn, so that each has other voters, and then give up the disks of the others."""
        world = World(0, 7, lossy=True)
        world.run_until(world.settled, 30, "a settled cluster", 0.05)
        for node_id in SURVIVORS:
            world.submit(1, b"last=%d" % node_id)
            world.nodes[node_id].driver.absences.begin("freeze", 3600)
            world.run(2)
            world.freeze(node_id)
            world.run(1)
        for node_id in LOST + SURVIVORS:
            world.crash(node_id)
        for node_id in LOST:
            world.change_disk(node_id, Disk(f"{NEW_DISK}{node_id}"))
        for node_id in SURVIVORS:
            world.restart(node_id)
        world.run(120)  # the failed claims lengthen each further one
        drivers = [world.nodes[node_id].driver for node_id in SURVIVORS]
        for node_id in LOST:
            world.given_up.add(node_id)
            world.nodes[asked].driver.replace_member(node_id).addErrback(lambda failure: None)
            world.run(0.5)

        world.run_until(lambda: all(each.view.master for each in drivers), 30, "a master", 0.25)

        written = world.nodes[asked].driver.submit("recorder", b"k=v")
        world.run_until(lambda: written.called, 10, "a write")
        self.assertIsInstance(self.successResultOf(written), Committed)
        self.assertEqual(world.nodes[asked].recorder.registers[b"last"], b"4")

    def test_declaration_on_the_node_with_the_newest_log_elects_a_master(self):
        self.recover_through(4)

    def test_declaration_on_a_node_with_an_older_log_elects_a_master(self):
        self.recover_through(6)
