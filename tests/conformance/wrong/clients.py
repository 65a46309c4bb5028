"""Nodes that violate ``clients.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="accepts_a_repeated_number",
        case="test_client_that_breaks_the_protocol_is_refused",
        module="txvbcast.api.native.session",
        old="if number <= last:",
        new="if number < last:",
    ),
    WrongNode(
        name="reports_an_unknown_outcome_as_aborted",
        case="test_transaction_that_may_still_be_ordered_times_out_with_an_unknown_outcome",
        module="txvbcast.api.native.sinks",
        old="found, kind_of(error)",
        new="found, FailureKind.ABORTED",
    ),
    WrongNode(
        name="applies_the_resend_of_a_forgotten_session",
        case="test_resend_is_refused_once_its_session_is_forgotten",
        module="txvbcast.node.managers.dedup",
        old="self._forgotten.add(name, seq)",
        new="pass",
    ),
    WrongNode(
        name="keeps_no_fingerprints",
        case="test_request_with_a_fingerprint_counts_as_applied",
        module="txvbcast.node.managers.dedup",
        old="self.fingerprints.add(name, _mark(found.rm, found.digest(0)), seq)",
        new="pass",
    ),
    WrongNode(
        name="proposes_a_chosen_id_like_a_generated_one",
        case="test_numbered_id_has_a_fingerprint_only_if_its_caller_chose_it",
        module="txvbcast.wire.labels",
        old="chosen=True if request.number else UNSET",
        new="chosen=UNSET",
    ),
)
