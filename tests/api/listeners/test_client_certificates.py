"""Tests of tracking when clients' certificates expire."""

from twisted.internet.task import Clock
from twisted.internet.testing import StringTransportWithDisconnection
from twisted.trial import unittest

from tests.security.samples import DAY, NOW
from txvbcast.api.listeners.client_certificates import ENDS_MAX, RECENT_S, ClientCertificates


class ClientCertificatesTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.certificates = ClientCertificates(self.clock.seconds)

    def test_client_counts_while_it_is_connected_or_recent(self) -> None:
        brief, lasting = StringTransportWithDisconnection(), StringTransportWithDisconnection()
        brief.connected, lasting.connected = False, True
        self.certificates.add(NOW + DAY, lasting)
        self.certificates.add(NOW, brief)
        self.assertEqual(self.certificates.earliest_end(), NOW)
        self.clock.advance(RECENT_S)
        self.assertEqual(self.certificates.earliest_end(), NOW + DAY)
        lasting.connected = False
        self.assertIsNone(self.certificates.earliest_end())

    def test_latest_times_are_forgotten_at_the_limit(self) -> None:
        for days in reversed(range(ENDS_MAX + 2)):
            self.certificates.add(NOW + days * DAY, StringTransportWithDisconnection())
        self.assertEqual((self.certificates.earliest_end(), len(self.certificates._by_end)), (NOW, ENDS_MAX))
