"""Make a cluster recover with a gap in its log. No write is lost, so all checks of the run still apply."""

from random import Random
from typing import Final

from tests.simulation.faults.injection import FaultInjector, announced, wiped
from txvbcast.core.base.membership_table import needed

#: The fraction of recoveries that an operator makes, unless the run's options fix their kind.
REPLACED_SHARE: Final = 0.25
#: The operator checks this many times, once a second, whether the cluster waits for a lost disk.
OPERATOR_CHECKS: Final = 6


class Recoveries:
    """Changes the disks of a majority, often while a member is absent.

    :param kinds: ``copied`` for disks that their nodes recognize as copies, or ``replaced`` for lost ones. Each
        recovery has one of them.
    """

    def __init__(self, injector: FaultInjector, random: Random, kinds: tuple[str, ...]) -> None:
        self._injector = injector
        self._random = random
        self._kinds = kinds

    @staticmethod
    def draw_kinds(random: Random) -> tuple[str, ...]:
        """Draw the kinds of one to three recoveries."""
        return tuple("replaced" if random.random() < REPLACED_SHARE else "copied" for _ in range(random.randint(1, 3)))

    def begin(self, seconds: float) -> None:
        """Spread the recoveries over the next ``seconds``."""
        for turn, kind in enumerate(self._kinds):
            at_s = seconds * (turn + self._random.uniform(0.2, 0.8)) / len(self._kinds)
            self._injector.later(at_s, self._announce, kind)

    def _announce(self, kind: str) -> None:
        injector, random = self._injector, self._random
        if random.random() < 0.5:
            announced(injector, random.choice(list(injector.world.present)))
        injector.later(random.choice([0.0, 0.05, 0.5]), self._strike, kind)

    def _strike(self, kind: str) -> None:
        injector, world = self._injector, self._injector.world
        if injector.faults_stopped or injector.originals:
            return
        members = list(world.present)
        for node_id in self._random.sample(members, self._random.randint(needed(members), len(members))):
            world.note(f"disk_{kind} at node {node_id}")
            if kind == "replaced":
                wiped(injector, node_id)
                continue
            if world.nodes[node_id].running:
                world.crash(node_id, self._random.random())
            injector.change_disk(node_id, world.disks[node_id].copy(injector.new_disk_id()))
        for check in range(OPERATOR_CHECKS) if kind == "replaced" else ():
            injector.later(1.0 + check, self._operate)

    def _operate(self) -> None:
        if not self._injector.faults_stopped and all(node.able for node in self._injector.world.present.values()):
            self._injector.operate()
