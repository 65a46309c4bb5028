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
        name="reports_its_own_level_as_that_of_the_cluster",
        case="test_hello_and_heartbeat_give_the_committed_level",
        module="txvbcast.core.base.journal",
        old="self.committed_table.level if self.committed else 0",
        new="LEVEL if self.committed else 0",
    ),
    WrongNode(
        name="overrides_a_hold_below_its_minimum",
        case="test_old_log_rises_only_to_a_members_hold_and_takes_no_transaction_there",
        module="txvbcast.core.base.level_rules",
        old="max(level, HOLD_MIN)",
        new="max(level, LEVEL_MIN)",
    ),
    WrongNode(
        name="raises_the_level_without_a_member",
        case="test_old_log_rises_and_takes_transactions_only_once_all_members_are_linked",
        module="txvbcast.core.disks.member_entries",
        old="disks.journal.table, disks.context.links",
        new="disks.journal.table, disks.identities",
    ),
    WrongNode(
        name="proposes_into_an_old_log",
        case="test_follower_of_an_old_log_proposes_and_forwards_nothing_until_the_level_has_risen",
        module="txvbcast.core.transactions.routing",
        old="while self.may_propose and",
        new="while self.host.master and",
    ),
    WrongNode(
        name="forwards_into_an_old_log",
        case="test_follower_of_an_old_log_proposes_and_forwards_nothing_until_the_level_has_risen",
        module="txvbcast.core.transactions.routing",
        old=" or not self.has_level:",
        new=":",
    ),
)
