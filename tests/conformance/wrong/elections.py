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
    WrongNode(
        name="leaves_no_gap_for_changed_disks",
        case="test_bootstrap_with_mostly_changed_disks_leaves_a_gap_up_to_the_clock",
        module="txvbcast.core.disks.bootstrap",
        old="is_quorum(table.voters, changed)",
        new="False",
    ),
    WrongNode(
        name="leaves_a_gap_for_any_changed_disk",
        case="test_bootstrap_in_which_half_of_the_disks_have_changed_is_no_recovery",
        module="txvbcast.core.disks.bootstrap",
        old="is_quorum(table.voters, changed)",
        new="bool(changed)",
    ),
    WrongNode(
        name="leaves_a_gap_below_its_level",
        case="test_automatic_recovery_keeps_a_held_level_and_leaves_no_gap",
        module="txvbcast.core.disks.bootstrap",
        old="if all(row.level >= GAP_LEVEL",
        new="if all(row.level >= HOLD_MIN",
    ),
    WrongNode(
        name="skips_one_seq_if_the_clock_is_behind",
        case="test_recovery_skips_a_fixed_number_of_seqs_if_the_clock_is_behind_the_log",
        module="txvbcast.core.base.gaps",
        old="tail + BLIND_GAP",
        new="tail + 1",
    ),
    WrongNode(
        name="obeys_a_hold_in_an_operators_recovery",
        case="test_bootstrap_from_a_restored_log_reaches_the_level_of_gaps_despite_holds",
        module="txvbcast.core.disks.bootstrap",
        old="max(row.level, GAP_LEVEL)",
        new="row.level",
    ),
)
