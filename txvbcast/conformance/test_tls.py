"""Cases for ``tls.md``: the upgrade of a link, and certificates."""

from cryptography import x509
from OpenSSL import SSL

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.conformance.certificates import Authority
from txvbcast.conformance.connection import Connection
from txvbcast.conformance.link_steps import expect_rejected, link_with
from txvbcast.conformance.member import Member
from txvbcast.wire.messages import Hello, HelloRefused, StartTls, StillThere


def _upgrade(member: Member, context: SSL.Context) -> Connection:
    """Start TLS on a new connection with node 2, and send Hello and StillThere as soon as the handshake allows."""
    if member.id > 2:
        connection = member.dial()
        connection.expect((Hello, HelloRefused), tls=True)
        connection.send(StartTls(member.id))
    else:
        connection = member.accept(HelloRefused("TLS is required", node_id=member.id, tls=True))
        connection.expect(StartTls, node_id=2)
    connection.start_tls(context, server=member.id < 2)
    connection.send(member.hello(), StillThere(answer=False))
    return connection


def _expect_no_link(connection: Connection) -> None:
    """Wait until the connection is closed, and check that the node has not responded to StillThere."""
    connection.expect_closed()
    connection.expect_none(StillThere, quiet_s=0)


class UpgradeTests(ConformanceCase):
    @checks("TLS-1", "TLS-2")
    def test_node_upgrades_both_accepted_and_dialled_connections(self) -> None:
        cluster = self.start_node(node_id=2, tls=True)
        lower, higher = cluster[1], cluster[3]

        accepted = higher.dial()
        accepted.expect(HelloRefused, tls=True)
        accepted.send(StartTls(higher.id))
        accepted.start_tls(higher.tls_context())
        accepted.expect(Hello, node_id=2)

        dialled = lower.accept(lower.hello(tls=True))
        dialled.expect(StartTls, node_id=2)
        dialled.start_tls(lower.tls_context(), server=True)
        dialled.send(lower.hello())
        dialled.expect(Hello, node_id=2)

    @checks("TLS-1", "TLS-2")
    def test_node_that_also_accepts_plaintext_offers_tls_in_its_hello(self) -> None:
        cluster = self.start_node(node_id=2, tls=True, config={"insecure": True})

        cluster[3].dial().expect(Hello, tls=True)

        for member in cluster.members.values():
            connection = _upgrade(member, member.tls_context())
            connection.expect(Hello, node_id=2)
            connection.expect(StillThere, answer=True)

    @checks("TLS-3")
    def test_tls_only_node_establishes_no_plaintext_link(self) -> None:
        cluster = self.start_node(node_id=2, tls=True)

        for member in cluster.members.values():
            connection = member.dial() if member.id > 2 else member.accept()
            connection.send(member.hello(), StillThere(answer=False))
            _expect_no_link(connection)
            connection.expect_none(Hello, quiet_s=0)

    @checks("TLS-4", "TLS-5")
    def test_node_without_a_certificate_ignores_an_offer_of_tls_and_rejects_a_demand(self) -> None:
        cluster = self.start_node()

        link_with(cluster[1], tls=True)

        expect_rejected(cluster[2].accept(HelloRefused("TLS is required", node_id=2, tls=True)))


class CertificateTests(ConformanceCase):
    @checks("TLS-6")
    def test_link_needs_tls_1_3_and_certificates_of_the_cluster_on_both_sides(self) -> None:
        cluster = self.start_node(node_id=2, tls=True)
        authority = cluster.authority

        _expect_no_link(_upgrade(cluster[3], authority.context(None)))
        for member in cluster.members.values():
            _expect_no_link(_upgrade(member, authority.context(authority.node(member.id), SSL.TLS1_2_VERSION)))
            _expect_no_link(_upgrade(member, authority.context(Authority(cluster.id).node(member.id))))

            connection = _upgrade(member, member.tls_context())
            connection.expect(StillThere, answer=True)
            certificate = connection.tls and connection.tls.get_peer_certificate()
            assert certificate is not None, "the node has presented no certificate"
            names = certificate.to_cryptography().extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            uris = names.get_values_for_type(x509.UniformResourceIdentifier)
            self.assertEqual(uris, [f"txvbcast://{cluster.id}/node/2"])

    @checks("TLS-7")
    def test_hello_is_rejected_unless_the_certificate_names_its_cluster_and_node(self) -> None:
        cluster = self.start_node(node_id=2, tls=True)
        authority = cluster.authority

        for member in cluster.members.values():
            for credentials in (
                authority.node(4 - member.id),
                authority.issue(f"txvbcast://another/node/{member.id}"),
                authority.user(str(member.id)),
            ):
                _expect_no_link(_upgrade(member, authority.context(credentials)))
            _upgrade(member, member.tls_context()).expect(StillThere, answer=True)
