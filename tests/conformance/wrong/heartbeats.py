"""Nodes that violate ``heartbeats.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="fails_a_member_after_half_the_timeout",
        case="test_silent_member_gets_urgent_heartbeats_and_is_then_marked_failed",
        module="txvbcast.core.node_states.liveness",
        old="return self.silence_s(peer, now_s) > self.timeout_of(peer)",
        new="return self.silence_s(peer, now_s) > self.timeout_of(peer) * 0.6",
    ),
    WrongNode(
        name="replies_to_an_urgent_heartbeat_only_by_datagram",
        case="test_heartbeat_reply_describes_the_node_and_its_log",
        module="txvbcast.core.heartbeats",
        old="if message.urgent:",
        new="if False:",
    ),
    WrongNode(
        name="sends_the_digest_of_the_uncommitted_table",
        case="test_heartbeats_carry_the_watermarks_and_the_row_of_each_member",
        module="txvbcast.core.heartbeats",
        old="table_digest=self.journal.committed_table.digest",
        new="table_digest=self.journal.table.digest",
    ),
)
