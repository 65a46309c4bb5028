"""Nodes that violate ``elections.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="grants_one_epoch_to_two_nodes",
        case="test_epoch_is_granted_only_to_one_process_of_the_node_that_it_names",
        module="txvbcast.core.elections.election",
        old="if peer != epochs.master_of(claim.epoch) or self._may_be_removed(peer):",
        new=(
            "if peer != epochs.master_of(claim.epoch):\n"
            "            self.context.send(peer, self.mastership.core.own_grant(claim.epoch))"
        ),
    ),
    WrongNode(
        name="grants_one_epoch_to_two_processes",
        case="test_epoch_is_granted_only_to_one_process_of_the_node_that_it_names",
        module="txvbcast.core.elections.election",
        old="claimant = (claim.epoch, self.disks.start_of(peer))",
        new="claimant = (claim.epoch, 0)",
    ),
    WrongNode(
        name="forgets_its_promise_in_a_crash",
        case="test_inactive_node_without_a_vote_grants_a_claim_and_keeps_its_promise_through_a_crash",
        module="txvbcast.core.base.journal",
        old="self._persist(promised_epoch=epoch)",
        new="self._persist()",
    ),
    WrongNode(
        name="prefers_the_longest_log",
        case="test_candidate_adopts_the_log_with_the_highest_epoch_rather_than_the_longest",
        module="txvbcast.core.terms.mastership",
        old="(item[1].log_epoch, item[1].stored, item[0] == me)",
        new="(item[1].stored, item[0] == me)",
    ),
    WrongNode(
        name="bootstraps_at_the_level_of_the_old_log",
        case="test_bootstrap_from_an_old_log_writes_the_current_level",
        module="txvbcast.core.disks.bootstrap",
        old="entry = MembersEntry(rows, ",
        new="entry = MembersEntry(tuple(msgspec.structs.replace(row, level=2) for row in rows), ",
    ),
)
