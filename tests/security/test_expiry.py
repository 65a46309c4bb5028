"""Tests of monitoring certificate expiry on a running node."""

import datetime
from typing import Any
from unittest import mock

from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest

from tests.security.samples import DAY
from tests.security.test_contexts import NOW, ONE
from txvbcast.security import expiry
from txvbcast.security.expiry import POLL_INTERVAL_S, ExpiryMonitor


class ExpiryMonitorTests(unittest.TestCase):
    """The node's certificate is valid for 730 days, and its CA for longer."""

    def setUp(self) -> None:
        self.clock: Any = Clock()
        self.monitor = ExpiryMonitor(ONE, self.clock)
        self.end = ONE.chain[0].not_valid_after_utc

    def at(self, now: datetime.datetime) -> Any:
        return mock.patch.object(expiry, "now", lambda: now)

    def warnings(self) -> list[str]:
        """Advance the clock by a day, and return the logged messages."""
        with capturedLogs() as events:
            self.clock.advance(POLL_INTERVAL_S)
        return [formatEvent(event) for event in events]

    def test_warning_is_logged_daily_from_30_days_before_expiry(self) -> None:
        self.monitor.start()
        with self.at(self.end - 31 * DAY):
            self.assertEqual(self.warnings(), [])
        for _ in range(2):
            with self.at(self.end - 30 * DAY):
                (warning,) = self.warnings()
            self.assertRegex(warning, r"^nowhere: the certificate of CN=node1 expires on .* UTC; renew it$")
        self.monitor.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_address_missing_from_the_certificate_is_reported_with_the_remedy(self) -> None:
        self.monitor = ExpiryMonitor(ONE, self.clock, ["192.0.2.77"])
        self.addCleanup(self.monitor.stop)
        with self.at(NOW):
            self.monitor.start()
            (warning,) = self.warnings()
        self.assertIn("vbcast cert renew --host 192.0.2.77", warning)
        self.assertEqual(self.monitor.to_json()["missing_hosts"], ["192.0.2.77"])

    def test_stop_before_start_does_nothing(self) -> None:
        self.monitor.stop()

    def test_json_reports_the_expiry_time_and_remaining_validity(self) -> None:
        with self.at(self.end - DAY):
            validity = {"valid_until": self.end.isoformat(), "valid_ms": 86_400_000}
            ca_left = ONE.authorities[0].not_valid_after_utc - self.end + DAY
            validity |= {"lifetime_ms": 730 * 86_400_000, "ca_valid_ms": ca_left.total_seconds() * 1000}
            self.assertEqual(self.monitor.to_json(), {**validity, "expiring_ca": None, "missing_hosts": []})
        with self.at(self.end + DAY):
            self.assertEqual(self.monitor.to_json()["valid_ms"], -86_400_000)
        self.assertGreater(self.end, NOW)
