"""Nodes that violate ``replication.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="takes_the_response_to_an_earlier_read",
        case="test_follower_serves_a_linearizable_read_once_it_has_applied_the_seq_from_the_master",
        module="txvbcast.core.terms.reads",
        old="self.batches.get(answer.nonce)",
        new="next(iter(self.batches.values()), None)",
    ),
    WrongNode(
        name="commits_before_a_quorum_has_stored",
        case="test_flight_is_ordered_and_committed_only_once_a_quorum_has_stored_it",
        module="txvbcast.core.terms.master_term",
        old="reached = majority_watermark(self.journal.table.voters, self.stored)",
        new="reached = max(self.stored.values(), default=0)",
    ),
    WrongNode(
        name="acknowledges_to_the_client_before_a_quorum_has_stored",
        case="test_flights_are_proposed_to_all_and_repeated_until_they_are_committed",
        module="txvbcast.core.replication.follower",
        old="self.on_watermarks(order.seq, order.committed, order.everywhere)",
        new="self.on_watermarks(order.seq, order.seq, order.everywhere)",
    ),
    WrongNode(
        name="counts_an_unregistered_disk",
        case="test_client_gets_no_result_before_a_quorum_of_registered_disks_has_stored_the_entry",
        module="txvbcast.core.master.ordering",
        old="if self.disks.accepts(peer, message.disk_id):",
        new="if True:",
    ),
    WrongNode(
        name="applies_a_repeated_entry_twice",
        case="test_repeated_finished_and_fenced_flights_take_no_effect",
        module="txvbcast.core.base.journal",
        old=" or self.finished(entry.flight.id)",
        new="",
    ),
    WrongNode(
        name="appends_a_repeated_order_again",
        case="test_repeated_order_entries_and_start_leave_the_log_unchanged",
        module="txvbcast.core.replication.follower",
        old="if order.seq > self.journal.tail and len(self.ahead) < AHEAD_MAX:",
        new=(
            "if order.seq <= self.journal.tail:\n"
            "            order = msgspec.structs.replace(order, seq=self.journal.tail + 1, parent=msgspec.UNSET)\n"
            "        if len(self.ahead) < AHEAD_MAX:"
        ),
    ),
    WrongNode(
        name="serves_a_read_without_a_quorum",
        case="test_read_waits_for_a_quorum_check_that_began_after_it",
        module="txvbcast.core.terms.reads",
        old="not is_quorum(self.journal.table.voters, done.agreed)",
        new="len(done.agreed) < 2",
    ),
    WrongNode(
        name="ignores_the_parent_of_an_order",
        case="test_order_with_another_parent_is_not_appended",
        module="txvbcast.core.replication.follower",
        old="self.journal.check_hash(self.master, seq - 1, self.ahead[seq].parent)",
        new="pass",
    ),
    WrongNode(
        name="ignores_the_parent_of_a_fetched_entry",
        case="test_fetched_entry_with_another_parent_is_not_appended",
        module="txvbcast.core.queue.catchup",
        old="journal.check_hash(self.source, self.received[0].first - 1, self.received[0].parent)",
        new="pass",
    ),
    WrongNode(
        name="begins_a_run_after_its_gap",
        case="test_log_and_its_hash_chain_continue_after_several_gaps_and_a_restart",
        module="txvbcast.core.base.journal",
        old="Run(entry.first, entry.epoch)",
        new="Run(entry.seq, entry.epoch)",
    ),
    WrongNode(
        name="hashes_the_first_seq_of_a_gap",
        case="test_hash_chain_can_start_at_the_entry_after_a_gap",
        module="txvbcast.core.base.hash_chain",
        old="parent, entry.seq,",
        new="parent, entry.first,",
    ),
)
