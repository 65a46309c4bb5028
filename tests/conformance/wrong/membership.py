"""Nodes that violate ``membership.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="orders_during_a_membership_change",
        case="test_members_entry_is_ordered_once_and_never_overlaps_another_change",
        module="txvbcast.core.terms.master_term",
        old="if self.journal.names_disk:",
        new="if False:",
    ),
    WrongNode(
        name="reuses_a_removed_id",
        case="test_conflicting_and_unsafe_changes_are_refused",
        module="txvbcast.core.master.reconfiguration",
        old="if change.member in table.removed:",
        new="if False:",
    ),
    WrongNode(
        name="raises_the_level_too_far",
        case="test_feature_level_rises_only_as_far_as_every_member_supports",
        module="txvbcast.core.disks.member_entries",
        old="min(identity.level, LEVEL)",
        new="LEVEL",
    ),
    WrongNode(
        name="reports_its_own_level_as_that_of_the_cluster",
        case="test_hello_and_heartbeat_give_the_committed_level",
        module="txvbcast.core.base.journal",
        old="self.committed_table.level if self.committed else 0",
        new="LEVEL if self.committed else 0",
    ),
)
