"""Base classes for simulations of the members' health and the choice of the master."""

from twisted.trial import unittest

from tests.simulation.machines.impairments import Machines
from tests.simulation.world import World
from txvbcast.core.base.inputs import Slowness

SHORT, SLOW_DISK = Slowness(cpu=True), Slowness(disk=True)
STARVED = Slowness(cpu=True, starved_ms=100)


class StarvationCase(unittest.SynchronousTestCase):
    def start(self, nodes=3, **options):
        self.world = world = World(1, nodes, **options)
        world.run_until(lambda: world.master() == 1 and world.settled(), 20, "the start", 0.05)
        self.machines = Machines(world)

    def moves(self):
        """Return the time and the successor of each handover for lack of CPU."""
        reasons = ((at_s, event["reason"]) for at_s, _, event in self.world.events)
        suffix = ": this node alone is short of CPU"
        return [(at_s, int(text.removesuffix(suffix).split()[-1])) for at_s, text in reasons if text.endswith(suffix)]

    def assert_moves(self, *successors, within_s=0.5):
        self.world.run(within_s)
        self.assertEqual([to for _, to in self.moves()], list(successors))

    def announce(self, node_id):
        self.world.nodes[node_id].sink.begin("snapshot", {"expected_s": 900}, "job", False)


class MeasuredCase(StarvationCase):
    """A cluster whose nodes use the measurements that the test gives them."""

    def start(self, nodes=3, **options):
        super().start(nodes, **options)
        for node_id, node in self.world.nodes.items():
            node.assembled.slowness.stop()
            self.measure(node_id, Slowness())

    def measure(self, node_id, measured):
        self.world.nodes[node_id].driver.note_slowness(measured)
        self.world.run(0.15)

    def drop(self, node_id, kind):
        node = self.world.nodes[node_id]
        receive = node.driver.peers.received
        return self.patch(
            node.driver.peers, "received", lambda peer, message: type(message) is kind or receive(peer, message)
        )


class HealthCase(MeasuredCase):
    def handovers(self):
        events = (event for _, _, event in self.world.events if event.get("role") == "handing_over")
        return [int(event["reason"].split(":")[0].split()[-1]) for event in events]

    def reasons(self, node_id):
        """Return the code of each of a node's decisions, with the member that it concerns if there is one."""
        found = self.world.nodes[node_id].driver.status()["master_reasons"]
        return {each["decision"]: f"{each['code']} {each['node_id'] or ''}".strip() for each in found}

    def pause_twice(self, node_id):
        for _ in range(2):
            self.machines.change(node_id, process="frozen")
            self.world.run(1)
            self.machines.repair(node_id)
            self.world.run(1)
