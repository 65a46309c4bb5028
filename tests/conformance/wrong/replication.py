"""Nodes that violate ``replication.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="commits_before_a_quorum_has_stored",
        case="test_flight_is_ordered_and_committed_only_once_a_quorum_has_stored_it",
        module="txvbcast.core.master_term",
        old="reached = majority_watermark(self.journal.table.voters, self.stored)",
        new="reached = max(self.stored.values(), default=0)",
    ),
)
