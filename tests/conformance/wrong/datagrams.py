"""Nodes that violate ``datagrams.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="forgets_a_reordered_datagram",
        case="test_reordered_datagram_is_accepted_at_most_once",
        module="txvbcast.security.sealing",
        old="self._seen |= 1 << age",
        new="pass",
    ),
    WrongNode(
        name="ignores_the_cluster",
        case="test_invalid_datagrams_are_dropped_and_leave_the_links_open",
        module="txvbcast.wire.datagram",
        old="if data[_CLUSTER_START:HEADER_BYTES] != _cluster_mark(cluster_id):",
        new="if False:",
    ),
    WrongNode(
        name="accepts_a_replay",
        case="test_altered_replayed_misattributed_and_unsealed_datagrams_are_dropped",
        module="txvbcast.security.sealing",
        old="self._note(number, age)",
        new="pass",
    ),
    WrongNode(
        name="accepts_the_key_of_another_member",
        case="test_altered_replayed_misattributed_and_unsealed_datagrams_are_dropped",
        module="txvbcast.net.datagrams",
        old="if sealer not in (0, sender):",
        new="if False:",
    ),
)
