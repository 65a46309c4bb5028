"""The specification's MUST requirements, by whether they concern a repeated, stale or reordered message.

A case that sends only fresh messages cannot show that a node violates such a requirement.
"""

#: The requirements about such a message, each with a case that sends one to the node.
STALE_MESSAGE_CASES = {
    "LINK-16": "test_disk_that_has_lost_data_is_doubted_and_not_counted",
    "LINK-17": "test_doubted_node_durably_takes_a_new_disk_id_and_keeps_its_log",
    "DGRAM-5": "test_reordered_datagram_is_accepted_at_most_once",
    "BEAT-6": "test_heartbeat_reply_describes_the_node_and_its_log",
    "REPL-1": "test_orders_and_commits_of_a_new_master_have_no_effect_before_its_start",
    "REPL-5": "test_master_orders_no_flight_that_is_in_its_log_finished_or_fenced",
    "REPL-6": "test_every_kind_of_order_yields_its_entry_once_the_payload_has_arrived",
    "REPL-8": "test_repeated_order_entries_and_start_leave_the_log_unchanged",
    "REPL-9": "test_flight_is_ordered_and_committed_only_once_a_quorum_has_stored_it",
    "REPL-13": "test_entry_is_acknowledged_and_applied_only_once_it_is_committed",
    "REPL-15": "test_repeated_finished_and_fenced_flights_take_no_effect",
    "REPL-18": "test_read_waits_for_a_quorum_check_that_began_after_it",
    "REPL-19": "test_follower_serves_a_linearizable_read_once_it_has_applied_the_seq_from_the_master",
    "REPL-22": "test_response_to_the_read_of_an_earlier_process_is_ignored",
    "REPL-23": "test_read_is_not_answered_over_a_later_link",
    "VOTE-1": "test_node_votes_on_voted_flights_once_it_has_applied_what_the_coordinator_saw",
    "VOTE-2": "test_node_votes_on_voted_flights_once_it_has_applied_what_the_coordinator_saw",
    "VOTE-6": "test_withdrawn_or_fenced_flight_no_longer_blocks_its_key",
    "VOTE-8": "test_decision_waits_for_all_votes_and_lists_the_transactions_that_none_rejected",
    "VOTE-12": "test_rejected_or_expired_flight_is_withdrawn_and_aborted",
    "VOTE-14": "test_master_orders_a_voted_flight_only_once_it_is_decided",
    "ABS-2": "test_late_response_to_an_earlier_absence_does_not_end_the_repetition",
    "ABS-7": "test_silent_member_is_marked_failed_once_its_absence_is_overdue",
    "ABS-8": "test_silent_member_is_marked_failed_once_its_absence_is_overdue",
    "ABS-14": "test_heartbeat_that_marks_the_node_absent_is_answered_with_resumed_once_per_beat",
    "ABS-15": "test_resumed_member_is_catching_up_until_it_has_acknowledged_the_log",
    "ABS-16": "test_late_entries_about_an_earlier_absence_do_not_make_the_node_normal",
    "ABS-25": "test_transaction_of_a_forward_session_is_applied_once",
    "CATCH-1": "test_fetch_is_served_if_it_matches_the_log_and_refused_otherwise",
    "CATCH-3": "test_missing_entries_are_fetched_until_the_log_is_complete",
    "CATCH-6": "test_repeated_order_entries_and_start_leave_the_log_unchanged",
    "CATCH-9": "test_higher_promise_ends_an_incomplete_adoption",
    "CATCH-11": "test_stream_starts_over_on_a_new_link_and_at_a_later_position",
    "CATCH-12": "test_responses_ahead_of_their_requests_are_stored",
    "ELECT-2": "test_inactive_node_without_a_vote_grants_a_claim_and_keeps_its_promise_through_a_crash",
    "ELECT-3": "test_epoch_is_granted_only_to_one_process_of_the_node_that_it_names",
    "ELECT-4": "test_epoch_is_granted_only_to_one_process_of_the_node_that_it_names",
    "ELECT-5": "test_inactive_node_without_a_vote_grants_a_claim_and_keeps_its_promise_through_a_crash",
    "ELECT-7": "test_candidate_needs_a_quorum_of_probe_replies_and_then_a_quorum_of_grants",
    "ELECT-8": "test_candidate_needs_a_quorum_of_probe_replies_and_then_a_quorum_of_grants",
    "HAND-1": "test_successor_whose_announcement_has_crossed_the_handoff_hands_over_again",
    "HAND-5": "test_handover_claim_is_granted_only_if_it_succeeds_the_followed_epoch",
    "SNAP-2": "test_dropped_entries_are_served_as_a_snapshot_in_chunks",
    "SNAP-4": "test_snapshot_is_requested_chunk_by_chunk_and_installed",
    "MEMB-7": "test_members_entry_is_ordered_once_and_never_overlaps_another_change",
    "CLIENT-6": "test_request_id_is_applied_once_whichever_node_coordinates_it",
    "CLIENT-9": "test_client_that_breaks_the_protocol_is_refused",
    "INPUT-3": "test_connection_that_does_not_begin_with_exactly_one_hello_is_closed",
    "INPUT-5": "test_messages_of_a_deposed_master_have_no_effect",
    "INPUT-7": "test_entries_of_another_fetch_or_after_a_gap_are_not_appended",
    "INPUT-8": "test_master_counts_no_stale_or_impossible_response",
    "INPUT-10": "test_useless_messages_leave_the_link_open",
}

#: All other MUST requirements.
OTHER_MUSTS = {
    f"{section}-{number}"
    for section, numbers in {
        "FRAME": (1, 2, 3, 4, 5),
        "LINK": (1, 2, 3, 5, 6, 7, 8, 9, 10, 11, 12, 15, 18),
        "TLS": (1, 2, 3, 4, 6, 7),
        "DGRAM": (1, 2, 3, 4),
        "BEAT": (1, 2, 3, 7, 12, 13),
        "REPL": (2, 3, 7, 10, 11, 14, 17, 20, 21),
        "VOTE": (3, 4, 5, 9, 10, 13),
        "ABS": (1, 5, 6, 9, 10, 11, 12, 13, 17, 19, 21, 22, 23, 24, 26, 29),
        "CATCH": (4, 5, 7, 8, 10),
        "ELECT": (1, 6, 9, 11, 12, 13),
        "HAND": (2, 3, 4, 7, 8),
        "SNAP": (1, 3, 5, 6),
        "MEMB": (1, 2, 3, 4, 5, 6, 8, 9),
        "CLIENT": (1, 2, 3, 4, 5, 7, 8, 10, 11, 13, 14),
        "INPUT": (1, 2, 4, 6, 9),
    }.items()
    for number in numbers
}
