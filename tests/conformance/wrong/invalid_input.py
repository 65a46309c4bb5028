"""Nodes that violate ``invalid-input.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="ignores_flags",
        case="test_malformed_frame_closes_its_link_and_nothing_else",
        module="txvbcast.wire.codec",
        old="version != VERSION or flags != 0 or",
        new="version != VERSION or",
    ),
    WrongNode(
        name="counts_an_acknowledgement_beyond_the_log",
        case="test_master_counts_no_stale_or_impossible_response",
        module="txvbcast.core.terms.master_term",
        old="if seq > self.journal.tail or seq <= self.stored.get(node_id, -1):",
        new="seq = min(seq, self.journal.tail)\n        if seq <= self.stored.get(node_id, -1):",
    ),
    WrongNode(
        name="accepts_a_decision_from_any_member",
        case="test_flight_from_another_member_and_invalid_decisions_are_ignored",
        module="txvbcast.core.master.ordering",
        old="if term is not None and message.flight.origin == peer:",
        new="if term is not None:",
    ),
    WrongNode(
        name="accepts_a_gap_in_an_order",
        case="test_misplaced_gap_closes_the_link",
        module="txvbcast.wire.messages",
        old="if self.members and self.members.gap:",
        new="if False:",
    ),
    WrongNode(
        name="accepts_a_misplaced_gap_in_a_start",
        case="test_misplaced_gap_closes_the_link",
        module="txvbcast.wire.messages",
        old="gap = self.founding.gap if self.founding else UNSET",
        new="gap = UNSET",
    ),
)
