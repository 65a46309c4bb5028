"""Leases in simulated clusters: none runs out early, and none while its holder is away as announced."""

from __future__ import annotations

from collections.abc import Mapping

import attrs
from twisted.trial import unittest

from txvbcast.kv import lessor
from txvbcast.node.deferrable_changes import Notice
from txvbcast.sim.lease_holders import FULL_S, Holders
from txvbcast.sim.options import Options
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.violations import Violation
from txvbcast.sim.world import World

#: Runs in which masters change and leases run out; the second one finds leases that run out early.
SEEDS = (3, 8, 10, 17)


def run(seed: int) -> int:
    """One random run with holders of leases on each machine; how many leases ran out."""
    holders = Holders()
    options = attrs.evolve(
        Options.draw(seed), rate=5.0, seconds=20.0, programs=0, upgraded=False, preset="lan", comings=False
    )
    Swarm(seed, options, (holders,)).run()
    return holders.ended


class LeaseTests(unittest.TestCase):
    def test_under_faults(self) -> None:
        """Those of programs that are killed run out, and no others."""
        self.assertGreater(sum(map(run, SEEDS)), 0)

    def test_early(self) -> None:
        """A master that gives leases less than their time is found."""

        def follow(term: lessor.Term, times: Mapping[int, int], now_s: float, grace_s: float) -> None:
            term.ends_s = {lease: term.ends_s.get(lease, now_s + 0.5) for lease in times}

        self.patch(lessor.Term, "follow", follow)
        self.assertRaises(Violation, lambda: [run(seed) for seed in SEEDS])
        self.flushLoggedErrors()

    def away(self) -> int:
        """How many leases run out while node 2 and the program beside it stand still as announced."""
        holders = Holders()
        world = World(1, 3, watchers=(holders,))
        world.run(3)
        node = world.nodes[2]
        go = node.driver.absences.hold(Notice("snapshot", {}, "test", True, 1.0, None, 2.5 * FULL_S)).go
        world.run_until(lambda: bool(go.called), 5, "the cluster lets node 2 go")
        world.freeze(2)
        world.run(2 * FULL_S)
        world.thaw(2)
        world.run(2)
        return holders.ended

    def test_holder_is_away(self) -> None:
        """Its lease stands still, and without that it would run out."""
        self.assertEqual(self.away(), 0)
        self.patch(lessor, "TAKEOVER_KINDS", frozenset({"snapshot"}))
        self.assertEqual(self.away(), 1)
