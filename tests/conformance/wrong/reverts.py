"""Nodes that violate ``reverts.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="forgets_stored",
        case="test_lost_acknowledgement_is_noticed_in_a_later_epoch",
        module="txvbcast.core.disks.known_disks",
        old="if type(message) is Stored:",
        new="if False:",
    ),
    WrongNode(
        name="compares_a_hello_with_later_reports",
        case="test_acknowledgement_that_overtakes_a_hello_counts_only_for_the_next_connection",
        module="txvbcast.core.disks.disk_identity",
        old="if before is None else before",
        new="",
    ),
)
