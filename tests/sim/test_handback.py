"""Tests of the backoff after failed handbacks, each of which briefly blocks the cluster."""

from __future__ import annotations

from collections import Counter

from twisted.trial import unittest

from txvbcast.sim.world import World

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


class HandbackTests(unittest.SynchronousTestCase):
    """Handback to a node that appears healthy, but whose disk is too slow for it to take over."""

    def away_and_back(self, world: World) -> None:
        """Announce an absence of node 1, end it, and wait until the node is normal again."""
        absences = world.nodes[1].driver.absences
        absences.begin("freeze", 10.0)
        world.run_until(lambda: world.master() == 2, 30.0, "node 2 is master")
        world.run(2.0)
        (change_id,) = (int(str(each["change_id"])) for each in absences.documents() if each["outcome"] is None)
        absences.end(change_id)
        world.run_until(lambda: world.nodes[1].driver.replica.own.is_normal, 30.0, "node 1 is back")

    def test_failed_handbacks_back_off_and_success_resets_the_delay(self) -> None:
        world = World(1, 3)
        world.run_until(lambda: world.master() == 1 and world.quiet(), 30.0, "node 1 is master")
        self.away_and_back(world)
        world.disk_factor[1] = SLOW
        began_s = world.clock.seconds()
        world.run(300.0)
        minutes = Counter(int((at_s - began_s) // 60) for at_s in attempts(world))
        self.assertGreater(minutes[0], 2 * minutes[4] + 1, minutes)
        self.assertLess(minutes[4], 4, minutes)
        world.disk_factor[1] = 1.0
        world.run_until(lambda: world.master() == 1, 300.0, "node 1 takes mastership")
        self.away_and_back(world)
        world.run_until(lambda: world.master() == 1, 5.0, "node 1 takes mastership as soon as it is back")
        world.check()
