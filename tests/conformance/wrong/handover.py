"""Nodes that violate ``handover.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="hands_back_before_the_delay",
        case="test_handback_to_the_lowest_member_waits_for_all_members_and_then_for_the_delay",
        module="txvbcast.core.elections.handback",
        old="self.context.config.master.handback_delay_s",
        new="0",
    ),
    WrongNode(
        name="hands_back_while_a_member_is_absent",
        case="test_handback_to_the_lowest_member_waits_for_all_members_and_then_for_the_delay",
        module="txvbcast.core.elections.handback",
        old="away := self._away(term)",
        new="away := set()",
    ),
    WrongNode(
        name="hands_over_before_the_successor_has_the_log",
        case="test_master_records_its_absence_and_hands_over_once_the_successor_has_its_log",
        module="txvbcast.core.elections.election",
        old="min(term.stored.get(plan.to, -1), self.journal.stored)",
        new="self.journal.stored",
    ),
)
