"""Nodes that violate ``handshake.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="ignores_the_members_digest",
        case="test_dialling_node_rejects_another_cluster_version_member_or_member_list",
        module="txvbcast.wire.hello",
        old="if theirs.members_digest != members_digest(theirs.members):",
        new="if False:",
    ),
    WrongNode(
        name="accepts_a_lower_feature_level",
        case="test_node_with_an_empty_log_rejects_a_peer_below_level_18",
        module="txvbcast.net.link_admission",
        old="theirs.level < LEVEL_MIN",
        new="False",
    ),
    WrongNode(
        name="counts_a_disk_that_lost_data",
        case="test_disk_that_has_lost_data_is_doubted_and_not_counted",
        module="txvbcast.core.disks.disk_identity",
        old="self.untrusted[disk_id] = evidence",
        new="pass",
    ),
)
