"""Nodes that violate ``catch-up.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="serves_a_fetch_of_another_epoch",
        case="test_fetch_is_served_if_it_matches_the_log_and_refused_otherwise",
        module="txvbcast.core.queue.catchup",
        old=" and fetch.epoch == journal.promised",
        new="",
    ),
    WrongNode(
        name="keeps_entries_that_differ_from_the_new_log",
        case="test_adoption_replaces_differing_entries_and_drops_those_beyond_the_new_log",
        module="txvbcast.core.replication.follower",
        old="match = journal.matching(start.base, start.runs, last)",
        new="match = min(journal.tail, last)",
    ),
    WrongNode(
        name="adopts_a_log_without_a_committed_entry",
        case="test_log_with_another_epoch_at_a_committed_seq_is_not_adopted",
        module="txvbcast.core.replication.follower",
        old="journal.check_includes_committed(self.master, start.runs, start.last)",
        new="pass",
    ),
    WrongNode(
        name="adopts_a_log_that_ends_too_early",
        case="test_log_that_ends_before_a_committed_entry_is_not_adopted",
        module="txvbcast.core.base.journal",
        old="if last < self.committed or epoch not in",
        new="if epoch not in",
    ),
    WrongNode(
        name="streams_the_entry_after_a_gap_again",
        case="test_stream_continues_across_gaps",
        module="txvbcast.core.queue.streams",
        old="self.unsent[-1].seq + 1 if",
        new="position(self.next) + len(self.unsent) if",
    ),
    WrongNode(
        name="ignores_a_fetched_entry_with_a_gap",
        case="test_missed_recoveries_are_fetched_during_and_after_the_adoption",
        module="txvbcast.core.queue.catchup",
        old="if entry.first == self.next_seq and",
        new="if entry.seq == self.next_seq and",
    ),
)
