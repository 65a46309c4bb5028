"""Runs in which an operator chooses masters. Invariant 12 is judged by where mastership settles after each event."""

from random import Random

from tests.simulation.machines.impairments import Machines
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster

#: The name of these runs among the situations of ``Options.starved``.
REINSTATEMENT = "reinstatement"
#: The number of moves in a run. Absences and one further event follow each.
ROUNDS = 2
#: Mastership must settle within this time, which allows for the backoff after a member's repeated failures.
SETTLE_S = 75.0
#: It must then stay for this long, which exceeds the handback delay.
WATCHED_S = 2.0
#: A pause or a restart takes at least this long, which exceeds the heartbeat timeout.
DOWN_S = 1.0


class ChosenMasters:
    """Moves mastership in a healthy cluster of at least three nodes, and then pauses, restarts and crashes them."""

    def __init__(self, world: Cluster, random: Random) -> None:
        self._world = world
        self._random = random
        self._machines = Machines(world, pauses_lose_packets=random.random() < 0.5)
        self._expected = 1

    def run(self) -> None:
        """Impose the events, and judge the cluster after each."""
        random, candidates = self._random, sorted(self._world.serving)
        self._await_master("the start")
        further = [self._crash, self._failure_before_handback, self._move_during_absence]
        if len(candidates) > 2:
            further.append(self._overlapping_absences)
        for _ in range(ROUNDS):
            self._move(random.choice(candidates[1:]))
            self._await_master("a move")
            for event in (self._absence, random.choice(further), self._absence):
                what = event.__name__.strip("_").replace("_", " ")
                self._world.note(f"chosen at node {self._expected}: {what}")
                event(self._expected)
                self._await_master(f"the {what}")

    def _absence(self, master: int) -> None:
        self._announce(master)
        self._interrupt(master, self._random.choice(["frozen", "stopped", "crashed"]))
        self._end_absence(master)

    def _overlapping_absences(self, master: int) -> None:
        successor = self._announce(master)
        self._announce(successor)
        for node_id in self._random.sample([master, successor], 2):
            self._end_absence(node_id)
            self._world.run(WATCHED_S * self._random.random())

    def _crash(self, master: int) -> None:
        self._interrupt(master, "crashed")
        self._expected = 1

    def _failure_before_handback(self, master: int) -> None:
        successor = self._world.nodes[self._announce(master)]
        self._end_absence(master)
        self._world.run_until(lambda: master in successor.driver.view.table.normal, SETTLE_S, "the return", 0.01)
        self._crash(master)

    def _move_during_absence(self, master: int) -> None:
        self._announce(master)
        self._move(self._random.choice(sorted(set(self._world.serving) - {master})))
        self._end_absence(master)

    def _move(self, to: int) -> None:
        self._machines.move_master(to)
        self._world.run(DOWN_S)
        self._expected = to

    def _announce(self, master: int) -> int:
        """Begin an absence of the master, and return its successor."""
        world, node = self._world, self._world.nodes[master]
        node.deliver(node.sink.begin, "snapshot", {"expected_s": 100.0}, "backup", self._random.random() < 0.5)
        world.run(DOWN_S)
        world.run_until(lambda: world.master() not in (0, master), SETTLE_S, f"a successor of node {master}", 0.05)
        return world.master()

    def _end_absence(self, node_id: int) -> None:
        node = self._world.nodes[node_id]
        node.deliver(node.sink.end, "backup", "done")

    def _interrupt(self, node_id: int, process: str) -> None:
        self._machines.change(node_id, process=process)
        self._world.run(DOWN_S + self._random.random())
        self._machines.repair(node_id)

    def _await_master(self, after: str) -> None:
        world, expected = self._world, self._expected
        until_s = world.clock.seconds() + SETTLE_S
        while not (world.master() == expected and world.settled()):
            if world.clock.seconds() > until_s:
                raise Violation(f"invariant 12: node {expected} is not the master after {after}; {world.describe()}")
            world.run(0.05)
        epoch = world.nodes[expected].driver.view.promised
        world.run(WATCHED_S)
        if world.nodes[expected].driver.view.promised != epoch:
            raise Violation(f"invariant 12: node {expected} does not stay the master after {after}")
