"""Invariants 27 and 28: no overlap of platforms' announcements makes three nodes less dependable than silence would."""

from tests.simulation.faults.injection import QUEUED_S, FaultInjector
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import COPY, HOOK, OPERATOR, VMOTION
from txvbcast.sim.base.violations import Violation

#: The time within which writes must resume after a crash or a pause, with the default heartbeat.
RESUME_S = 2.0


class PlatformOperations:
    """Begins and ends overlapping copies and backups, and then crashes, pauses or rolls back one node."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._absences: list[tuple[int, Absence]] = []

    def run(self, seconds: float) -> None:
        """Run rounds until the virtual time ``seconds``. With lossy disks, one round ends in a rollback."""
        world, random = self._world, self._injector.random
        world.run_until(world.quiet, seconds, "the start of the cluster", every_s=0.05)
        while world.clock.seconds() < seconds:
            for _ in range(random.randint(1, 6)):
                self._begin_or_end()
                world.run(random.choice([0.0, 0.0, 0.002, 0.02, 0.3]))
            victim = random.choice([*world.nodes, world.master() or 1])
            if world.lossy:
                self._roll_back(victim)
                return
            self._interrupt(victim)
            world.run(RESUME_S)

    def _begin_or_end(self) -> None:
        random, nodes = self._injector.random, self._world.nodes
        if random.randrange(8) < len(self._absences):
            self._absences.pop(random.randrange(len(self._absences)))[1].end("done")
            return
        member = random.choice(list(nodes))
        asked = random.choice([member, member, *nodes])
        policy = random.choice([COPY, COPY, OPERATOR, HOOK, VMOTION])
        self._world.note(f"{'copy' if policy.copying else 'backup'} at node {member}")
        notice = Notice("snapshot", {}, "platform", policy.during_copies, 1.0, member, QUEUED_S, policy=policy)
        absence = nodes[asked].driver.absences.hold(notice)
        self._absences.append((asked, absence))
        self._injector.held.append(absence)

    def _interrupt(self, victim: int) -> None:
        """Crash or pause a node, require a commit through each other one, and bring the node back."""
        world, random = self._world, self._injector.random
        crashes = random.random() < 0.5
        world.note(f"{'crashed' if crashes else 'frozen'} at node {victim}")
        if crashes:
            self._crash(victim)
        else:
            world.freeze(victim, self._injector.pauses_lose_packets)
        others = [node_id for node_id in world.serving if node_id != victim]
        outcomes = [world.submit(node_id, b"resumed %d" % len(world.outcomes)) for node_id in others]
        world.run(RESUME_S)
        for outcome in outcomes:
            if outcome.kind != "committed":
                raise Violation(
                    f"invariant 27: a transaction of node {outcome.node_id} has not committed {RESUME_S} s after node "
                    f"{victim} stopped ({outcome.answer or 'no result'}); {world.describe()}"
                )
        if crashes:
            world.restart(victim)
        else:
            world.thaw(victim, random.random() < 0.5)

    def _crash(self, victim: int) -> None:
        """Crash a node. What it has announced for other members would outlast the run, so that is ended first."""
        for asked, absence in self._absences:
            if asked == victim != absence.member:
                absence.end("done")
                self._world.run(0.05)
        self._absences = [each for each in self._absences if each[0] != victim]
        self._world.crash(victim, self._injector.random.random())

    def _roll_back(self, victim: int) -> None:
        """Restore an image of a node that was taken during the operations, and start it without its peers."""
        world = self._world
        world.run(0.5)
        image = world.disks[victim].backup()
        world.run(RESUME_S)
        world.note(f"rolled_back at node {victim}")
        world.crash(victim)
        world.network.isolate(victim)
        world.change_disk(victim, image)
        world.restart(victim)
        world.run(RESUME_S)
        if victim not in world.serving:
            return
        outcome, read = world.submit(victim, b"alone"), world.read(victim, b"k0", RESUME_S / 2)
        world.run(RESUME_S)
        if outcome.kind == "committed" or not read.failed:
            raise Violation(f"invariant 28: node {victim} serves alone after a rollback; {world.describe()}")
