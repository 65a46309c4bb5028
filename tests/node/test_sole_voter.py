"""Tests of the warning that a cluster is down to one voter."""

import attrs
from twisted.logger import LogLevel, capturedLogs

from tests.node.test_absences import AbsencesCase
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.core.base.membership_table import initial
from txvbcast.node.sole_voter import SoleVoterWarning
from txvbcast.wire.messages import Role


class SoleVoterTests(AbsencesCase):
    config = ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1))

    def test_every_node_warns_once_each_time_that_two_of_three_give_up_their_votes(self) -> None:
        views = [node.driver.view for node in self.world.nodes.values()]
        for _ in range(2):
            with capturedLogs() as logged:
                absences = [self.hold(node_id, hold_s=0.0) for node_id in (2, 3)]
                self.until(lambda: views[0].table.voters == (1,), "one voter")
                self.assertIn(1, [line.get("voter") for line in logged])
                for each in absences:
                    each.end("done")
                self.until(lambda: all(len(view.table.voters) == 3 for view in views), "three voters")
            warnings = [(line["log_level"], line["voter"]) for line in logged if "voter" in line]
            self.assertEqual(warnings, [(LogLevel.warn, 1)] * 3)

    def test_witness_counts_as_a_member_and_learner_does_not(self) -> None:
        table = initial([1, 2, 3])
        first, second, third = table.members
        for role, expected in ((Role.WITNESS, 1), (Role.LEARNER, 0)):
            members = first, attrs.evolve(second, voter=False), attrs.evolve(third, voter=False, role=role)
            with capturedLogs() as logged:
                SoleVoterWarning().check(attrs.evolve(table, members=members))
            self.assertEqual(len(logged), expected, role)
