"""Cases for ``tls.md``: the upgrade of a link, and certificates."""

from __future__ import annotations

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.wire.messages import Hello, HelloRefused, StartTls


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
