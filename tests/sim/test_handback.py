"""Tests of the backoff after failed handbacks and repeated pauses, each of which briefly blocks the cluster."""

from itertools import pairwise

from twisted.trial import unittest

from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.config import MasterConfig, ProtocolConfig
from txvbcast.core.elections.pause_backoff import PauseBackoff
from txvbcast.sim.base.network import PACKET_BYTES
from txvbcast.wire.messages import Standing, StandingEntry

#: Slowdown factor at which each disk write takes several seconds.
SLOW = 5000.0


def attempts(world: World) -> list[float]:
    """Return the times at which a master paused ordering to hand over to node 1."""
    reasons = [(at_s, str(event["reason"])) for at_s, _, event in world.events]
    return [
        at_s
        for at_s, reason in reasons
        if reason.startswith(("handing over to node 1: handback", "cancelled the handover to node 1"))
    ]


def away_and_back(world: World) -> None:
    """Announce an absence of node 1, end it, and wait until the node is normal again."""
    absences = world.nodes[1].driver.absences
    absences.begin("freeze", 10.0)
    world.run_until(lambda: world.master() == 2, 30.0, "node 2 is master")
    world.run(2.0)
    (change_id,) = (int(str(each["change_id"])) for each in absences.documents() if each["outcome"] is None)
    absences.end(change_id)
    world.run_until(lambda: world.nodes[1].driver.replica.own.is_normal, 30.0, "node 1 is back")


class HandbackTests(unittest.SynchronousTestCase):
    """Handback to a node that appears healthy, but whose disk is too slow for it to take over."""

    @extended
    def test_failed_handbacks_back_off_and_success_resets_the_delay(self) -> None:
        world = World(3, 3)
        world.run_until(lambda: world.master() == 1 and world.quiet(), 30.0, "node 1 is master")
        away_and_back(world)
        world.disk_factor[1] = SLOW
        world.run(300.0)
        gaps_s = [later_s - earlier_s for earlier_s, later_s in pairwise(attempts(world))]
        for gap_s, backoff_s in zip(gaps_s, (0, 30, 60, 120), strict=True):
            self.assertTrue(backoff_s <= gap_s < backoff_s + 30, gaps_s)  # the member's lag adds to the backoff
        world.disk_factor[1] = 1.0
        world.run_until(lambda: world.master() == 1, 300.0, "node 1 takes mastership")
        away_and_back(world)
        world.run_until(lambda: world.master() == 1, 5.0, "node 1 takes mastership as soon as it is back")
        world.check()


class RepeatedPauseTests(unittest.SynchronousTestCase):
    """Handback to node 1, which cannot tell that it was paused."""

    def start(self, **master):
        self.world = World(1, 3, config=ProtocolConfig(1, (), master=MasterConfig(**master)))
        self.handback_s()

    def pause(self):
        self.world.freeze(1, loses_packets=True)
        self.world.run(2.5)
        self.world.thaw(1, clock_stood=True)
        self.world.run_until(self.world.settled, 2.0, "node 1 is back")

    def handback_s(self):
        world = self.world
        return round(world.run_until(lambda: world.master() == 1 and world.settled(), 100.0, "the handback", 0.05))

    def delays_s(self, pauses):
        return [self.pause() or self.handback_s() for _ in range(pauses)]

    def test_handback_backs_off_from_the_second_pause(self):
        self.start()
        self.assertEqual(self.delays_s(3), [1, 30, 60])

    def link_fault(self):
        """Drop the large packets of node 1 until it is replaced. It is still heard, so it is not marked failed."""
        world = self.world
        world.network.small_mtu.add(1)
        world.submit(1, (b"%d" % len(world.outcomes)).ljust(PACKET_BYTES))
        world.run_until(lambda: world.nodes[2].driver.view.term is not None, 5.0, "node 2 is elected", 0.001)
        world.network.heal()
        world.run_until(lambda: world.master() == 2 and world.settled(), 5.0, "node 1 follows node 2")

    def test_handback_backs_off_from_the_second_link_fault(self):
        self.start()
        self.assertEqual([self.link_fault() or self.handback_s() for _ in range(3)], [1, 30, 60])
        self.assertNotIn("node_failed", [event["kind"] for _, _, event in self.world.events])

    def test_configured_delay_holds_even_if_it_equals_the_default(self):
        self.start(handback_delay_s=1.0)
        self.assertEqual(self.delays_s(3), [1, 1, 1])

    def test_restart_and_announced_absence_end_the_wait(self):
        self.start()
        self.pause()
        self.pause()
        self.world.crash(1)
        self.world.run(1.0)
        self.world.restart(1)
        self.assertEqual(self.handback_s(), 1)
        self.pause()
        away_and_back(self.world)
        self.assertEqual(self.handback_s(), 1)

    def test_delay_is_limited_and_a_series_ends_after_ten_minutes(self):
        backoff = PauseBackoff(incarnation=1)

        def pause(now_s):
            for standing in (Standing.FAILED, Standing.CATCHING_UP, Standing.FAILED, Standing.NORMAL):
                backoff.on_entry(StandingEntry(1, standing, True, 1, 0), now_s, is_recent=True)

        for _ in range(50):
            pause(0.0)
        self.assertEqual([backoff.is_recurring(now_s) for now_s in (599.0, 600.0)], [True, False])
        pause(601.0)
        self.assertFalse(backoff.is_recurring(601.0))
