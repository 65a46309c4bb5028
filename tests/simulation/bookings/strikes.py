"""The faults that a booking run aims at the votes. Each one changes who votes, or delays or erases a vote."""

from collections.abc import Callable
from functools import partial
from typing import Final

from tests.simulation.bookings.copies import ManagerCopies
from tests.simulation.faults.injection import FAULTS, QUEUED_S, FaultInjector
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.sim.node import SimNode

#: The faults of other runs that also serve as strikes.
BORROWED: Final = ("crashed", "deaf", "hasty", "isolated", "joined", "left", "moved", "one_way", "stopped", "told")


class Strikes:
    """The faults of a booking run.

    :ivar kinds: the function that injects each kind of fault, given the ID of its victim.
    """

    def __init__(self, injector: FaultInjector, copies: ManagerCopies) -> None:
        self._injector = injector
        self._world = injector.world
        self._random = injector.random
        self._copies = copies
        self._absences: list[tuple[SimNode, Absence]] = []
        self.kinds: dict[str, Callable[[int], None]] = {
            "one_announces": self._announce,
            "all_announce": self._all_announce,
            "returned": self._return,
            "paused": self._pause,
            "delayed": self._delay,
            "restarted": self._restart,
            "others_restarted": self._restart_others,
            "instances_restarted": self._restart_instances,
            **{kind: partial(FAULTS[kind], injector) for kind in BORROWED},
        }

    def moment_s(self) -> float:
        """Draw a delay of at most a few round trips."""
        hops = self._random.choice([0.0, 0.3, 1.0, 4.0]) * self._random.random()
        return hops * self._world.network.conditions.delay_max_s

    def announce(self, node_id: int, seconds: float) -> None:
        """Report a VM change that cannot be deferred, and end it after ``seconds``. The node keeps running."""
        node = self._world.nodes[node_id]
        if node.able and not self._injector.faults_stopped:
            notice = Notice("migrate_out", {}, "told", False, expected_s=QUEUED_S, policy=OPERATOR)
            absence = node.driver.absences.hold(notice)
            self._absences.append((node, absence))
            node.clock.callLater(seconds, absence.end, "done")

    def _announce(self, node_id: int) -> None:
        self.announce(node_id, self._random.choice([0.02, 0.3, 1.0, 2.5]))

    def _all_announce(self, node_id: int) -> None:
        for each in self._world.present:
            self._injector.later(self.moment_s(), self._announce, each)

    def _return(self, node_id: int) -> None:
        """End some of the announced absences."""
        for node, absence in self._absences:
            if not absence.over and self._random.random() < 0.6:
                node.clock.callLater(self.moment_s(), absence.end, "done")

    def strike(self, kind: str, node_id: int) -> None:
        """Inject one fault, unless the faults have ended."""
        if not self._injector.faults_stopped:
            self._world.note(f"{kind} at node {node_id}")
            self.kinds[kind](node_id)

    def _outage_s(self) -> float:
        """Draw a duration that may or may not make the others give a node up."""
        return self._random.choice([0.1, 0.6, 1.5, 3.0]) * self._world.config.heartbeat.timeout_s

    def _pause(self, node_id: int) -> None:
        self._injector.freeze(node_id, self._outage_s(), clock_stands=self._random.random() < 0.5)

    def _delay(self, node_id: int) -> None:
        """Hold back what a node sends to its master or to all members, such as the decision after a vote."""
        world, others = self._world, self._injector.others(node_id)
        until_s = world.clock.seconds() + self._outage_s()
        for other in [world.master()] if world.master() in others and self._random.random() < 0.5 else others:
            world.network.clogged[node_id, other] = max(until_s, world.network.clogged.get((node_id, other), 0.0))

    def _restart(self, node_id: int) -> None:
        """Restart a node before its peers give it up. Its managers forget their reservations."""
        if self._world.nodes[node_id].running:
            self._world.crash(node_id, self._random.random())
            down_s = self._random.choice([0.001, 0.05])
            self._injector.revive(node_id, down_s)
            if self._random.random() < 0.3:  # its platform reports a VM change that is still in progress
                self._injector.later(down_s, self._announce, node_id)

    def _restart_others(self, node_id: int) -> None:
        for other in self._injector.others(node_id):
            self._restart(other)

    def _restart_instances(self, node_id: int) -> None:
        down_s, keeps_data = self._random.choice([0.0, 0.0, 0.02, 0.3]), self._random.random() < 0.3
        for home in self._world.serving if self._random.random() < 0.8 else [node_id]:
            self._copies.restart_instance(home, down_s, keeps_data)
