"""What an operator is told of once."""

from __future__ import annotations

from twisted.trial import unittest

from txvbcast.security.log_once import AGAIN_S, THINGS_MAX, LogOnce


class OnceTests(unittest.SynchronousTestCase):
    """Each thing, for a while, and not too many."""

    def test_each_once(self) -> None:
        now_s = [5.0]
        is_new = LogOnce(lambda: now_s[0])
        self.assertEqual([is_new("a"), is_new("a"), is_new("b")], [True, False, True])
        self.assertEqual(sum(map(is_new, range(2 * THINGS_MAX))), THINGS_MAX - 2)
        now_s[0] += AGAIN_S
        self.assertEqual([is_new("a"), is_new("a")], [True, False])
