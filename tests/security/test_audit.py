"""Tests of the audit trail's allowances."""

from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest

from txvbcast.security import audit
from txvbcast.security.access import AuthContext, Trust


class AllowanceTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.trail = audit.AuditTrail(self.clock)

    def logged(self, user: str, outcome: str) -> int:
        with capturedLogs() as events:
            for _ in range(150):
                self.trail.record(AuthContext(Trust.NAMED, user), "127.0.0.1:1", "POST /v1/users", {}, outcome)
        return len(events)

    def test_denials_beyond_a_users_hourly_allowance_are_counted(self) -> None:
        self.assertEqual([self.logged(user, "forbidden") for user in ("eve", "eve", "bob")], [100, 0, 100])
        for outcome in ("ok", "started", "abandoned", "outcome-unknown", "not-found"):
            self.assertEqual(self.logged("eve", outcome), 150)
        with capturedLogs() as events:
            self.clock.advance(audit.COUNT_INTERVAL_S)
        self.assertEqual(
            list(map(formatEvent, events)),
            ['omitted 200 further denied requests (user="eve")', 'omitted 50 further denied requests (user="bob")'],
        )
        self.clock.advance(3600)
        self.assertEqual(self.logged("eve", "permission-denied"), 100)

    def test_users_beyond_the_limit_share_an_allowance(self) -> None:
        self.patch(audit, "ALLOWANCES_MAX", 1)
        self.assertEqual([self.logged(user, "forbidden") for user in "abc"], [100, 100, 0])
