"""The conformance cases that CI runs: a quick one of each section. Each also applies to the last release."""

from txvbcast.conformance.catalog import select

SAMPLE = select(
    (
        "test_responses_are_valid_frames_with_valid_bodies",
        "test_node_dials_lower_members_and_responds_to_their_hello_with_its_own",
        "test_node_upgrades_both_accepted_and_dialled_connections",
        "test_reply_goes_to_the_peer_address_of_the_sender_in_the_header",
        "test_heartbeat_reply_describes_the_node_and_its_log",
        "test_entry_is_acknowledged_and_applied_only_once_it_is_committed",
        "test_node_votes_on_voted_flights_once_it_has_applied_what_the_coordinator_saw",
        "test_vm_change_is_announced_to_all_members_until_the_master_confirms_it",
        "test_fetch_is_served_if_it_matches_the_log_and_refused_otherwise",
        "test_node_that_hears_the_master_says_so_and_refuses_claims",
        "test_successor_in_a_cluster_of_three_starts_on_the_handoff_alone",
        "test_dropped_entries_are_served_as_a_snapshot_in_chunks",
        "test_member_with_a_new_disk_is_registered_and_votes_only_once_it_has_caught_up",
        "test_bootstrap_waits_for_a_linked_non_member_with_a_newer_log",
        "test_welcomed_client_writes_a_key_and_reads_it_back",
        "test_malformed_frame_closes_its_link_and_nothing_else",
    )
)
