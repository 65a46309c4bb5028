"""Time the rivals and the faults of a booking run, so that they meet within the few round trips of a vote."""

from functools import partial
from typing import Final

from tests.simulation.bookings.callers import Callers
from tests.simulation.bookings.copies import ManagerCopies
from tests.simulation.bookings.options import BookingOptions, Hosting
from tests.simulation.bookings.races import Races
from tests.simulation.bookings.strikes import Strikes
from tests.simulation.faults.injection import FaultInjector
from txvbcast.events import Event
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The events after which two nodes may disagree on who votes.
TURNING_POINTS: Final = frozenset(
    {"master_changed", "own_standing", "node_inactive", "node_failed", "node_normal", "member_added", "member_removed"}
)
#: The mean number of nodes at which a buyer follows such an event.
FOLLOWERS: Final = 0.6
#: The longest wait for the cluster's recovery between two rounds, in heartbeat timeouts.
RECOVERY_TIMEOUTS: Final = 4
#: The number of rounds of each kind of race with which a run begins.
OPENING: Final = {"host_evacuated": 8, "instances_replaced": 3, "stand_in_changed": 1}
#: The number of further rounds with group commit, in which the master is paused.
MASTER_PAUSES: Final = 3


class Contests(SimObserver):
    """Runs rounds in which rivals ask different nodes for one seat, and faults strike before or at one of the votes."""

    def __init__(
        self, options: BookingOptions, injector: FaultInjector, callers: Callers, copies: ManagerCopies
    ) -> None:
        self.world = injector.world
        self._injector = injector
        self._random = injector.random
        self._callers = callers
        self._strikes = Strikes(injector, copies)
        self._kinds = list(options.strikes) or self._draw_kinds(options)
        self._races = Races(injector, self._strikes, callers, copies)
        races = [kind for kind in OPENING if kind != "instances_replaced" or options.hosting is Hosting.EXTERNAL]
        self._opening = [] if options.strikes else [kind for kind in races for _ in range(OPENING[kind])]
        if options.group_commit and not options.strikes:
            self._opening += MASTER_PAUSES * ["master_paused"]
        if options.hosting is Hosting.EXTERNAL and options.default_votes and not options.strikes:
            self._opening += 3 * ["instances_left"]
        self._votes = 0
        self._armed: list[tuple[int, str]] = []  # each strike, with the number of the vote that triggers it
        self._coordinator = 1
        self._struck_seat = 0  # 0 during a race, which no further buyers may disturb
        for node in self.world.alive:
            self.on_life(node)

    def _draw_kinds(self, options: BookingOptions) -> list[str]:
        kinds = [kind for kind in self._strikes.kinds if kind != "instances_restarted"]
        drawn = self._random.sample(kinds, self._random.choice([2, 4, 8]))
        favoured = ["delayed", *self._random.choice([[], ["all_announce"], ["all_announce", "stand_in_changed"]])]
        return drawn + favoured + (3 * ["instances_restarted"] if options.hosting is Hosting.EXTERNAL else [])

    def run(self, until_s: float) -> None:
        """Run rounds until the given virtual time. Some begin before the cluster has recovered."""
        world, random = self.world, self._random
        for kind in self._opening:
            self._await_recovery()
            self._race(kind)
        while world.clock.seconds() < until_s:
            if random.random() < 0.7:
                self._await_recovery()
            self._round()
            world.run(random.choice([0.05, 0.2, 0.5]))

    def _await_recovery(self) -> None:
        for _ in range(10 * RECOVERY_TIMEOUTS):
            if self.world.settled():
                return
            self.world.run(self.world.config.heartbeat.timeout_s / 10)

    def _race(self, kind: str) -> None:
        self.world.note(f"{kind} at all nodes")
        self._struck_seat = 0
        self._races.kinds[kind]()

    def _round(self) -> None:
        random, voters = self._random, len(self.world.serving)
        self._coordinator = random.choice(list(self.world.serving or self.world.nodes))
        self._armed = []
        kinds = random.choices(self._kinds, k=random.choice([0, 1, 1, 2, 2, 3]))
        if races := [kind for kind in kinds if kind in self._races.kinds]:
            self._race(races[0])
            return
        for kind in kinds:
            if votes := random.choice([0, 1, voters, voters, random.randint(0, 2 * voters)]):
                self._armed.append((self._votes + votes, kind))
            else:
                self._strike(kind, random.choice(list(self.world.present)))
        self.world.run(self._strikes.moment_s())
        self._contest(self._coordinator)
        self._struck_seat = self._callers.seat

    def _contest(self, first: int) -> None:
        """Offer a new seat. Some rivals come late, so that the first buyer's vote can pass."""
        random, seat = self._random, self._callers.new_seat()
        self._buy(seat, first)
        others = [node_id for node_id in self.world.serving if node_id != first]
        for node_id in random.sample(others, min(len(others), random.choice([1, 1, 2]))):
            delay_s = self._strikes.moment_s() + random.choice([0.0, 0.0, 0.03, 0.5]) * random.random()
            self._injector.later(delay_s, self._buy, seat, node_id)

    def _buy(self, seat: int, node_id: int) -> None:
        if not self._injector.faults_stopped:
            self._callers.buy(seat, node_id)

    def voted(self, node_id: int) -> None:
        """Count a vote of a node's manager, and release the strikes that have waited for it."""
        self._votes += 1
        for votes, kind in self._armed:
            if votes == self._votes:
                self._injector.later(self._strikes.moment_s(), self._strike, kind, node_id)

    def _strike(self, kind: str, voter: int) -> None:
        random = self._random
        self._strikes.strike(kind, random.choice([voter, self._coordinator, self.world.master() or voter]))
        if kind == "instances_restarted":  # the latest sales are the last that the new instances learn of
            for seat in range(max(1, self._callers.seat - 2), self._callers.seat + 1):
                self._injector.later(0.01 * random.random(), self._buy, seat, random.choice(list(self.world.present)))

    def on_life(self, node: SimNode) -> None:
        node.driver.events.subscribe(partial(self._on_event, node.node_id))

    def _on_event(self, node_id: int, event: Event) -> None:
        random = self._random
        if event["kind"] not in TURNING_POINTS or not self._struck_seat:
            return
        if random.random() * len(self.world.present) > FOLLOWERS:
            return
        if random.random() < 0.3:
            self._injector.later(0.0, self._contest, node_id)
        else:
            self._injector.later(0.0, self._buy, random.choice([self._callers.seat, self._struck_seat]), node_id)
