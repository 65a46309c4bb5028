"""Nodes that violate ``tls.md``."""

from tests.conformance.wrong import WrongNode

WRONG = (
    WrongNode(
        name="ignores_the_name_in_the_certificate",
        case="test_hello_is_rejected_unless_the_certificate_names_its_cluster_and_node",
        module="txvbcast.net.tls",
        old="if shown != NodeIdentity(certified_cluster_id(theirs), theirs.node_id):",
        new="if False:",
    ),
    WrongNode(
        name="accepts_plaintext_when_tls_only",
        case="test_tls_only_node_establishes_no_plaintext_link",
        module="txvbcast.net.tls",
        old="return None if self.has_plain else self._tls_only_reason",
        new="return None",
    ),
    WrongNode(
        name="accepts_tls_1_2",
        case="test_link_needs_tls_1_3_and_certificates_of_the_cluster_on_both_sides",
        module="txvbcast.security.contexts",
        old="int = SSL.TLS1_3_VERSION",
        new="int = SSL.TLS1_2_VERSION",
    ),
)
