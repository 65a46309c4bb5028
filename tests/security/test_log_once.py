"""Tests of log message rate limiting."""

from twisted.trial import unittest

from txvbcast.security.log_once import KEYS_MAX, RESET_INTERVAL_S, LogOnce


class LogOnceTests(unittest.SynchronousTestCase):
    def test_limited_number_of_keys_are_each_logged_once_per_interval(self) -> None:
        now_s = [5.0]
        is_new = LogOnce(lambda: now_s[0])
        self.assertEqual([is_new("a"), is_new("a"), is_new("b")], [True, False, True])
        self.assertEqual(sum(map(is_new, range(2 * KEYS_MAX))), KEYS_MAX - 2)
        now_s[0] += RESET_INTERVAL_S
        self.assertEqual([is_new("a"), is_new("a")], [True, False])
