"""Nodes that violate ``snapshots.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="accepts_a_chunk_out_of_order",
        case="test_snapshot_is_requested_chunk_by_chunk_and_installed",
        module="txvbcast.core.queue.catchup",
        old="if not is_next and (chunk.offset or chunk.name == self.name):",
        new="if False:",
    ),
    WrongNode(
        name="ignores_checksums",
        case="test_corrupt_or_truncated_snapshot_is_not_installed",
        module="txvbcast.node.formats.snapshot_format",
        old="if crc32(body) != checksum:",
        new="if False:",
    ),
)
