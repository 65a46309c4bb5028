"""Nodes that violate ``absences.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="takes_the_confirmation_of_an_earlier_absence",
        case="test_late_response_to_an_earlier_absence_does_not_end_the_repetition",
        module="txvbcast.core.node_states.vm_changes",
        old="if change.number <= upto_number:",
        new="if True:",
    ),
    WrongNode(
        name="waits_for_the_vote_of_an_inactive_member",
        case="test_coordinator_does_not_wait_for_a_member_between_its_announcement_and_its_return",
        module="txvbcast.core.transactions.coordinator",
        old="self.absent_s[peer] = self.context.now_s if announced else None",
        new="if not announced:\n                self.absent_s[peer] = None",
    ),
    WrongNode(
        name="does_not_extend_the_heartbeat_timeout",
        case="test_figure_5_timeouts_change_for_an_inactive_member_and_are_reset_when_it_is_normal",
        module="txvbcast.core.master.member_monitor",
        old="return peer.deadline_s is not None and self.context.now_s < peer.deadline_s",
        new="return False",
    ),
    WrongNode(
        name="reports_normal_while_catching_up",
        case="test_figure_4_node_announces_a_change_catches_up_and_reports_that_it_is_normal",
        module="txvbcast.core.absences.absence",
        old="self.context.send_others(self._resumed())",
        new=(
            "self.context.send_others(self._resumed())\n"
            "            self.context.send_others(Normal(self.context.me, *self._key))"
        ),
    ),
    WrongNode(
        name="answers_every_repeated_heartbeat_with_resumed",
        case="test_heartbeat_that_marks_the_node_absent_is_answered_with_resumed_once_per_beat",
        module="txvbcast.core.absences.absence",
        old="if (heartbeat.epoch, heartbeat.beat) != self._answered:",
        new="if True:",
    ),
    WrongNode(
        name="does_not_stand_in",
        case="test_inactive_master_coordinates_until_a_member_returns",
        module="txvbcast.core.absences.absence",
        old="return is_inactive_master and not election.successor()",
        new="return False",
    ),
    WrongNode(
        name="takes_votes_without_a_floor",
        case="test_no_vote_is_taken_without_a_floor",
        module="txvbcast.core.base.membership_table",
        old="removable if quorum.absences_take_votes else ()",
        new="removable",
    ),
    WrongNode(
        name="keeps_the_vote_that_an_absence_took",
        case="test_vote_of_an_inactive_member_returns_when_the_overlap_ends",
        module="txvbcast.core.master.vote_return",
        old="if not waiting:",
        new="if True:",
    ),
    WrongNode(
        name="enlarges_the_majority_without_its_response",
        case="test_vote_that_enlarges_the_majority_returns_only_once_that_has_responded",
        module="txvbcast.core.master.vote_return",
        old="staying & _responding(term, checks)",
        new="staying",
    ),
    WrongNode(
        name="hands_back_although_it_was_reinstated",
        case="test_figure_5_chosen_master_is_reinstated_after_its_absence",
        module="txvbcast.core.elections.handback",
        old=" or term.mandate.chosen == me",
        new="",
    ),
    WrongNode(
        name="ignores_stands_in",
        case="test_inactive_master_keeps_the_node_while_its_heartbeats_say_that_it_stands_in",
        module="txvbcast.core.heartbeats",
        old="message.epoch if message.stands_in else 0",
        new="0",
    ),
)
