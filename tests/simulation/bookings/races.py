"""Rounds in which one fault strikes all nodes of a healthy cluster.

A single copy that still knows the first buyer saves a seat, and any other fault may fence the flights. Random mixtures
of faults therefore rarely show what these rounds do.
"""

from collections.abc import Callable
from itertools import combinations
from typing import Final

from tests.simulation.bookings.callers import Callers
from tests.simulation.bookings.copies import ManagerCopies
from tests.simulation.bookings.strikes import Strikes
from tests.simulation.faults.injection import FaultInjector
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.wire.messages import Mode

#: The strikes that take a stand-in master away.
DEPOSING: Final = ("deaf", "delayed", "isolated", "isolated", "paused", "restarted", "stopped")


class Races:
    """The rounds, which run the cluster until their fault is nearly over.

    :ivar kinds: the function that runs each kind of round.
    """

    def __init__(self, injector: FaultInjector, strikes: Strikes, callers: Callers, copies: ManagerCopies) -> None:
        self._world = injector.world
        self._random = injector.random
        self._injector = injector
        self._later = injector.later
        self._strikes = strikes
        self._callers = callers
        self._copies = copies
        self.kinds: dict[str, Callable[[], None]] = {
            "host_evacuated": self._evacuate,
            "instances_left": self._lose_instances,
            "instances_replaced": self._replace_instances,
            "master_paused": self._pause_master,
            "stand_in_changed": self._change_stand_in,
        }

    def _evacuate(self) -> None:
        """Ask all nodes for the same seat, and let all announce an absence before the proposals arrive."""
        world, random = self._world, self._random
        hop_s = world.network.conditions.delay_max_s
        seat, spread_s = self._callers.new_seat(), random.choice([0.1, 0.5]) * hop_s
        own_vote_s, absent_s = 0.0, 0.05 + 10 * hop_s
        if random.random() < 0.7:  # announcements are also datagrams, which overtake stalled links
            own_vote_s = random.choice([0.015, 0.05])
            stall_s = own_vote_s + 3 * hop_s + 1.25 * world.config.response_timeout.inactive_s
            absent_s += stall_s
            for pair in combinations(world.present, 2):
                world.network.clog(*pair, world.clock.seconds() + stall_s)
        for node_id in world.serving:
            self._callers.buy_patiently(seat, node_id)
        for node_id in world.present:
            self._later(own_vote_s + spread_s * random.random(), self._strikes.announce, node_id, absent_s)
        world.run(absent_s)

    def _lose_instances(self) -> None:
        """Ask all nodes for the same seat, and stop their instances after their own votes, as the proposals cross."""
        world, random = self._world, self._random
        seat, stall_s = self._callers.new_seat(), random.choice([0.1, 0.3]) * world.config.heartbeat.timeout_s
        for pair in combinations(world.present, 2):
            world.network.clog(*pair, world.clock.seconds() + stall_s)
        for node_id in world.serving:
            self._callers.buy_patiently(seat, node_id, Mode.BROADCAST)
            self._later(random.uniform(0.2, 1.1) * stall_s, self._copies.restart_instance, node_id, stall_s, True)
        world.run(3 * stall_s)

    def _replace_instances(self) -> None:
        """Sell seats, restart all instances without their data, and ask for the last seats while they catch up."""
        world, random, callers = self._world, self._random, self._callers
        nodes = list(world.serving)
        for _ in range(4):
            callers.buy_patiently(callers.new_seat(), random.choice(nodes))
            world.run(0.02)
        world.run(random.choice([0.0, 0.3]))
        for home in nodes:
            self._copies.restart_instance(home, 0.0, keeps_data=False)
        for _ in range(4):
            world.run(random.uniform(0.0, 0.008))
            callers.buy_patiently(callers.seat - random.randrange(2), random.choice(nodes))
        world.run(0.2)

    def _pause_master(self) -> None:
        """Let the master announce a pause while its rival queue has the other nodes' payments, and freeze it."""
        world, random, injector = self._world, self._random, self._injector
        master, timeout_s = world.master() or random.choice(list(world.present)), world.config.heartbeat.timeout_s
        mode = random.choice([Mode.TWO_PHASE, Mode.TWO_PHASE, Mode.THREE_PHASE])

        def pay() -> None:
            for node_id in world.serving:
                self._later(self._strikes.moment_s(), self._callers.pay_patiently, node_id, mode)

        def pause(change: Absence) -> None:
            injector.freeze(master, 1.5 * timeout_s, lambda: injector.end(master, change.change_id))
            self._later(0.1 * timeout_s, pay)

        pay()
        world.run(4 * world.network.conditions.delay_max_s)
        if (others := injector.others(master)) and random.random() < 0.4:  # a forward is still in transit
            link, until_s = (random.choice(others), master), world.clock.seconds() + 0.5 * timeout_s
            world.network.clogged[link] = max(until_s, world.network.clogged.get(link, 0.0))
        pay()
        world.run(random.choice([0.0, 0.02]) + self._strikes.moment_s())
        injector.announce(master, 2 * timeout_s, random.random() < 0.7, pause)
        world.run(2 * timeout_s)

    def _change_stand_in(self) -> None:
        """Make all members inactive, take their master away while it sells seats, and ask the others for the same."""
        world, random, strikes, callers = self._world, self._random, self._strikes, self._callers
        timeout_s = world.config.heartbeat.timeout_s
        for node_id in random.sample(list(world.present), len(world.present)):
            strikes.announce(node_id, 6 * timeout_s)
            world.run(strikes.moment_s())
        world.run(timeout_s / 2)
        master = world.master() or random.choice(list(world.present))
        self._later(strikes.moment_s(), strikes.strike, random.choice(DEPOSING), master)
        for _ in range(4):
            callers.buy_patiently(callers.new_seat(), master)
            for node_id in world.serving:
                self._later(random.uniform(0.0, 2 * timeout_s), callers.buy_patiently, callers.seat, node_id)
            world.run(strikes.moment_s())
        world.run(4 * timeout_s)
