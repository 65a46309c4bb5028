"""Nodes that violate ``voting.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="votes_before_it_has_applied_what_the_coordinator_saw",
        case="test_node_votes_on_voted_flights_once_it_has_applied_what_the_coordinator_saw",
        module="txvbcast.core.transactions.participant",
        old="if self.journal.dispatched < flight.seen or ",
        new="if ",
    ),
    WrongNode(
        name="excuses_a_member_before_the_log_does",
        case="test_only_the_log_excuses_a_member_and_the_flight_is_then_proposed_again",
        module="txvbcast.core.transactions.coordinator",
        old="return table.normal if table.cohort_since else frozenset()",
        new="return frozenset()",
    ),
    WrongNode(
        name="aborts_before_it_has_applied_what_a_member_has",
        case="test_request_is_aborted_only_on_current_reports_without_another_attempt",
        module="txvbcast.core.transactions.pending_aborts",
        old=" and report.seq <= journal.dispatched",
        new="",
    ),
    WrongNode(
        name="decides_with_a_vote_missing",
        case="test_decision_waits_for_all_votes_and_lists_the_transactions_that_none_rejected",
        module="txvbcast.core.transactions.flight_machines",
        old="elif not core.waiting:",
        new="elif len(core.waiting) <= 1:",
    ),
    WrongNode(
        name="compares_writes_on_different_bases",
        case="test_decision_omits_a_transaction_with_different_writes_on_one_basis",
        module="txvbcast.core.transactions.compared_writes",
        old="(each.index, each.basis)",
        new="(each.index, 0)",
    ),
    WrongNode(
        name="reports_3pc_like_2pc",
        case="test_only_a_3pc_result_waits_until_every_normal_member_has_the_entry",
        module="txvbcast.core.transactions.coordinator",
        old="if mine.core.flight.mode is Mode.THREE_PHASE:",
        new="if False:",
    ),
    WrongNode(
        name="keeps_a_withdrawn_flight_prepared",
        case="test_withdrawn_or_fenced_flight_no_longer_blocks_its_key",
        module="txvbcast.core.transactions.participant",
        old="if withdraw.seq > self.journal.dispatched:",
        new="if True:",
    ),
)
