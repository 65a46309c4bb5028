"""Simulated clients compact and defragment under faults."""

import attrs
from twisted.trial import unittest

from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from txvbcast.kv.history import HistoryPart
from txvbcast.sim.base.violations import Violation


class CompactionTests(unittest.SynchronousTestCase):
    def setUp(self):
        calm = (
            attrs.evolve(Options.draw(1), kv_clients=False, aimed=False).with_default_quorum().with_confirmed_absences()
        )
        faults = {"faults": ("crashed",), "fault_every_s": 2.0, "lasting": False, "reverts": False, "platforms": False}
        self.swarm = Swarm(1, attrs.evolve(calm, **faults, rate=2.0, seconds=15.0, compactions=True))

    def test_secrets_are_erased_while_nodes_crash(self):
        self.swarm.run()
        self.assertGreater(self.swarm.compactions.erased, 2)

    def test_previous_value_that_survives_a_compaction_is_detected(self):
        between = HistoryPart.between
        self.patch(HistoryPart, "between", lambda part, begin, end, oldest=0: between(part, begin, end))
        self.assertIn("invariant 36", str(self.assertRaises(Violation, self.swarm.run)))
