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
)
