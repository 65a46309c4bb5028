"""Runs in which the master is throttled. Invariant 49 is judged by the injected faults and the changes of master."""

from random import Random

from tests.simulation.checks.starvation import PROBATION_S_FIRST
from tests.simulation.checks.successors import SuccessorCheck
from tests.simulation.machines.impairments import Cycle, Machines
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster

#: The situations in which mastership must move. In ``role``, the throttle follows it, as the master's load does. In
#: ``rolling``, it reaches the successor after its probation, so that mastership must move twice.
MOVING = ("alone", "role", "one slow disk", "rolling")
#: The situations in which it must stay.
STAYING = ("all", "two", "mild", "brief", "chosen", "slow disks", "slow links", "failed voter", "absent voter")
#: The earliest and the latest time of the move, and the time for which a second one is awaited.
EARLIEST_S, LATEST_S, WATCHED_S = 4.5, 10.0, 12.0
#: The time in which the other faults take effect before the throttling begins.
PREPARATION_S = 3.0


class StarvedMasters:
    """Throttles the master of a healthy cluster of at least three nodes, in one of several situations."""

    def __init__(self, world: Cluster, random: Random, situation: str) -> None:
        self._world = world
        self._random = random
        self._situation = situation
        self._machines = Machines(world)
        stop_s = random.uniform(0.01, 0.03) if situation == "mild" else random.uniform(0.11, 0.19)
        self._throttle = Cycle(round(stop_s, 3), 0.01, is_charged=random.random() < 0.5)

    def run(self) -> None:
        """Impose the situation, judge the cluster, and end the faults."""
        world, check = self._world, SuccessorCheck(self._machines)
        world.observers.add(check)
        check.on_world(world)
        world.run_until(lambda: world.settled() and world.master() == 1, 30.0, "the start of the cluster", 0.05)
        unfit = self._prepare()
        world.run(PREPARATION_S + self._random.random())
        master = world.master() or 1
        others = {"all": world.nodes.keys() - {master}, "two": {self._random.randint(2, len(world.nodes))}}
        world.note(f"starved at node {master}: {self._situation}")
        for node_id in (master, *sorted(others.get(self._situation, ()))):
            self._machines.change(node_id, cpu_stalls=self._throttle)
        if self._situation == "brief":
            world.clock.post(self._random.uniform(1.0, 4.0), self._machines.repair, master)
        if self._situation in MOVING:
            first, master = master, self._expect_move(master, unfit)
        if self._situation == "role":
            self._move_throttle(first, master, 0.0)
            self._expect_to_stay(master, PROBATION_S_FIRST)
        elif self._situation == "rolling":
            self._move_throttle(first, master, PROBATION_S_FIRST + 1)
            master = self._expect_move(master, set())
        self._expect_to_stay(master, WATCHED_S)
        for node_id in world.nodes:
            self._machines.repair(node_id)
        if self._situation == "absent voter":
            world.nodes[3].sink.end("migration", "done")

    def _prepare(self) -> set[int]:
        """Impose the faults other than the throttle. Return the nodes that must not become the master."""
        world, machines = self._world, self._machines
        match self._situation:
            case "one slow disk" if len(world.serving) > 2:
                machines.change(2, sync_s=0.1)
                return {2}
            case "slow disks":
                for node_id in world.nodes:
                    machines.change(node_id, sync_s=0.1)
            case "slow links":
                machines.change(3, delay_s=0.06)
            case "chosen":
                machines.move_master(2)
            case "failed voter":
                machines.change(3, process="crashed")
            case "absent voter":
                world.nodes[3].sink.begin("migrate_out", {"expected_s": 100.0}, "migration", False)
        return set()

    def _expect_move(self, master: int, unfit: set[int]) -> int:
        self._expect_to_stay(master, EARLIEST_S)
        successor = self._next_master(master, LATEST_S - EARLIEST_S)
        if successor in (master, *unfit):
            raise self._violation(f"node {successor} is the master, although a healthy voter could be")
        return successor

    def _move_throttle(self, master: int, successor: int, after_s: float) -> None:
        self._machines.repair(master)
        self._expect_to_stay(successor, after_s)
        self._machines.change(successor, cpu_stalls=self._throttle)

    def _expect_to_stay(self, master: int, seconds: float) -> None:
        if (successor := self._next_master(master, seconds)) != master:
            raise self._violation(f"mastership has moved needlessly from node {master} to node {successor}")

    def _next_master(self, master: int, within_s: float) -> int:
        """Run until another node begins a term, and return its ID, or ``master`` if none does in time."""
        world = self._world
        until_s = world.clock.seconds() + within_s
        while world.clock.seconds() < until_s:
            world.run(0.05)
            for node in world.alive:
                if node.node_id != master and node.driver.replica.mastership.is_leading:
                    return node.node_id
        return master

    def _violation(self, problem: str) -> Violation:
        return Violation(f"invariant 49: {problem} ({self._situation}); {self._machines.describe()}")
