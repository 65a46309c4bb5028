"""A command's write is not applied twice when it fails over."""

from __future__ import annotations

from twisted.trial import unittest

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.connection.resends import RESTARTS_MAX, Resender

LOST = CommandError("outcome-unknown", "lost")
REFUSED = CommandError("outcome-unknown", "forgotten", {"code": "session-forgotten", "applied": 90})


class ResenderTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.resender, self.sinces = Resender(7), list[int]()

    def write(self, *failures: CommandError) -> None:
        """Write through two mock nodes, which commit at seq 99 after these failures."""
        remaining = list(failures)

        def send(api: Api, since: int) -> ApiResponse:
            self.sinces.append(since)
            if remaining:
                raise remaining.pop(0)
            return ApiResponse(api.url, {}, b'{"seq": 99}', True)

        self.resender.write(Failover([Api("http://one.invalid"), Api("http://two.invalid")]), send)

    def test_refused_resend_stays_unknown(self) -> None:
        self.assertRaises(CommandError, self.write, LOST, REFUSED)
        self.assertEqual(self.sinces, [7, 7])

    def test_refused_first_attempt_starts_over_and_the_next_write_uses_its_seq(self) -> None:
        self.write(REFUSED, LOST)
        self.write()
        self.assertEqual(self.sinces, [7, 90, 90, 99])

    def test_restarts_are_limited(self) -> None:
        self.assertRaises(CommandError, self.write, *[REFUSED] * 2 * (1 + RESTARTS_MAX))
