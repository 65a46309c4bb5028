"""Runs in which the member that the IDs would make master is unhealthy. A ``SuccessorCheck`` judges the handovers."""

from random import Random
from typing import Any

from tests.simulation.checks.successors import REPORTED_AFTER_S, SuccessorCheck
from tests.simulation.machines.impairments import Cycle, Machines
from txvbcast.sim.cluster import Cluster

#: The occasions for a handover. In ``shared fault``, the master that announces is as slow as its usual successor.
OCCASIONS = ("absence", "shared fault", "shutdown", "handback")
#: The time within which a handover must have happened, or for which a wrong one is awaited.
HANDOVER_S = 6.0


class UnhealthyMembers:
    """Slows the CPU, disk or links of one member of at least three, and then gives the master an occasion to leave."""

    def __init__(self, world: Cluster, random: Random, occasion: str) -> None:
        self._world = world
        self._random = random
        self._occasion = occasion
        self._machines = Machines(world)

    def run(self) -> None:
        """Impose the fault and the occasion, and end both."""
        world, check = self._world, SuccessorCheck(self._machines)
        world.observers.add(check)
        check.on_world(world)
        world.run_until(lambda: world.settled() and world.master() == 1, 30.0, "the start of the cluster", 0.05)
        world.note(f"unhealthy at node {1 if self._occasion == 'handback' else 2}: {self._occasion}")
        if self._occasion == "handback":
            self._announce()
            self._impair(1)
            self._end_absence()
            world.run(HANDOVER_S)
        elif self._occasion == "shutdown":
            self._impair(2)
            self._machines.change(1, process="stopped")
            self._await_successor()
        else:
            self._impair(*((1, 2) if self._occasion == "shared fault" else (2,)))
            self._announce()
            self._end_absence()
        for node_id in world.nodes:
            self._machines.repair(node_id)

    def _impair(self, *node_ids: int) -> None:
        slow_s = round(self._random.uniform(0.1, 0.15), 3)
        faults: list[dict[str, Any]] = [{"cpu_stalls": Cycle(slow_s, 0.01)}, {"sync_s": slow_s}, {"delay_s": slow_s}]
        fault = self._random.choice(faults if len(node_ids) == 1 else faults[:2])
        for node_id in node_ids:
            self._machines.change(node_id, **fault)
        self._world.run(REPORTED_AFTER_S + 1 + self._random.random())

    def _announce(self) -> None:
        node = self._world.nodes[1]
        node.deliver(node.sink.begin, "snapshot", {"expected_s": 100.0}, "backup", False)
        self._await_successor()

    def _end_absence(self) -> None:
        node = self._world.nodes[1]
        node.deliver(node.sink.end, "backup", "done")

    def _await_successor(self) -> None:
        world = self._world
        world.run_until(lambda: world.master() not in (None, 0, 1), HANDOVER_S, "a successor of node 1", 0.05)
        world.run(1.0)
