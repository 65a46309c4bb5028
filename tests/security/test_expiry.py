"""Certificates that expire while a node runs."""

from __future__ import annotations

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


class ValidityTests(unittest.TestCase):
    """A certificate for 730 days, and an authority that lasts for longer."""

    def setUp(self) -> None:
        self.clock: Any = Clock()
        self.validity = ExpiryMonitor(ONE, self.clock)
        self.end = ONE.chain[0].not_valid_after_utc

    def at(self, now: datetime.datetime) -> Any:
        return mock.patch.object(expiry, "now", lambda: now)

    def warnings(self) -> list[str]:
        """What is logged in a day."""
        with capturedLogs() as events:
            self.clock.advance(POLL_INTERVAL_S)
        return [formatEvent(event) for event in events]

    def test_warned_of_each_day(self) -> None:
        self.validity.start()
        with self.at(self.end - 31 * DAY):
            self.assertEqual(self.warnings(), [])
        for _ in range(2):
            with self.at(self.end - 30 * DAY):
                (said,) = self.warnings()
            self.assertRegex(said, r"^nowhere: the certificate of CN=node1 expires on .* UTC: renew it$")
        self.validity.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_stop_before_the_start(self) -> None:
        self.validity.stop()

    def test_document(self) -> None:
        with self.at(self.end - DAY):
            self.assertEqual(self.validity.to_json(), {"valid_until": self.end.isoformat(), "valid_ms": 86_400_000})
        with self.at(self.end + DAY):
            self.assertEqual(self.validity.to_json()["valid_ms"], -86_400_000)
        self.assertGreater(self.end, NOW)
