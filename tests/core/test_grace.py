"""Tests of the time that a member gets to return after another node has ended its absence."""

from twisted.trial import unittest

from tests.core.samples import context
from txvbcast.config import HeartbeatConfig
from txvbcast.core.node_states.standing import Peer
from txvbcast.wire.absence_sources import proxy_source
from txvbcast.wire.messages import SELF, AbsenceOver, Inactive, Standing, StandingEntry

HOST_A, HOST_B = proxy_source(2, "host-a"), proxy_source(2, "host-b")


class GraceTests(unittest.SynchronousTestCase):
    """Node 1's view of node 3, from second 50 on."""

    def setUp(self, **parts):
        self.context = context(**parts)
        self.context.now_s = 50.0
        self.peer = Peer.make(self.context, 3)

    def announce(self, number=1, deadline_s=140.0, source=HOST_A, revision=0):
        self.peer.on_announcement(Inactive(3, 1, number, revision, "suspend", 60_000, 0, 0, source), deadline_s)

    def apply(self, number=1, source=HOST_A):
        self.peer.on_entry(StandingEntry(3, Standing.INACTIVE, True, 1, number, source=source), 150.0)

    def end(self, at_s, number=1, source=HOST_A):
        self.context.now_s = at_s
        self.peer.on_over(AbsenceOver(3, 1, number, source))

    def assert_grace_ends(self, at_s):
        for self.context.now_s, expected in ((at_s - 0.001, True), (at_s, False)):
            self.assertIs(self.peer.core.is_in_grace, expected)

    def test_grace_is_four_seconds_and_the_announcement_is_over(self):
        self.announce()
        self.assertFalse(self.peer.core.is_in_grace)
        self.end(60.0)
        self.assertIsNone(self.peer.core.deadline_s)
        self.assert_grace_ends(64.0)

    def test_grace_is_three_heartbeat_timeouts_if_that_is_longer(self):
        self.setUp(heartbeat=HeartbeatConfig(timeout_s=3.0))
        self.announce()
        self.end(60.0)
        self.assert_grace_ends(69.0)

    def test_grace_ends_at_the_announced_deadline(self):
        self.announce()
        self.end(139.0)
        self.assert_grace_ends(140.0)

    def test_overdue_absence_gets_no_grace(self):
        self.announce()
        self.end(141.0)
        self.assertFalse(self.peer.core.is_in_grace)

    def test_repeated_end_does_not_extend_the_grace(self):
        self.announce()
        self.end(60.0)
        self.end(63.0)
        self.assert_grace_ends(64.0)

    def test_absence_known_only_from_the_log_gets_the_grace(self):
        self.apply()
        self.end(60.0)
        self.assert_grace_ends(64.0)

    def test_end_of_another_announcement_gives_no_grace(self):
        self.announce()
        self.end(60.0, number=2)
        self.end(60.0, source=HOST_B)
        self.assertEqual((self.peer.core.deadline_s, self.peer.core.is_in_grace), (140.0, False))

    def test_entry_that_is_applied_after_the_end_does_not_restart_the_absence(self):
        for source in (HOST_A, "master"):  # the latter entry takes the member's vote
            self.setUp()
            self.announce()
            self.end(50.0)
            self.peer.on_tick(Standing.NORMAL)
            self.apply(source=source)
            self.assertEqual((self.peer.core.standing, self.peer.core.deadline_s), (Standing.INACTIVE, None))
            self.assert_grace_ends(54.0)

    def test_entry_about_another_absence_gets_its_deadline(self):
        for number, source in ((2, HOST_A), (1, SELF)):
            self.setUp()
            self.announce()
            self.end(50.0)
            self.apply(number, source)
            self.assertEqual(self.peer.core.deadline_s, 150.0)

    def test_adopted_absence_keeps_its_deadline(self):
        self.announce()
        self.announce(revision=1)
        self.end(60.0)
        self.assertEqual((self.peer.core.deadline_s, self.peer.core.is_in_grace), (140.0, False))

    def test_new_announcement_replaces_the_grace(self):
        for number, revision in ((1, 1), (2, 0)):
            self.setUp()
            self.announce()
            self.end(60.0)
            self.announce(number, 61.0, revision=revision)
            self.assertEqual((self.peer.core.deadline_s, self.peer.core.is_in_grace), (61.0, False))

    def test_grace_counts_from_the_end_of_the_last_overlapping_announcement(self):
        self.announce(1)
        self.announce(2, source=HOST_B)
        self.end(60.0, 2, HOST_B)
        self.assertEqual(self.peer.core.deadline_s, 140.0)
        self.end(70.0, 1)
        self.assert_grace_ends(74.0)

    def test_overlapping_announcement_that_expires_sooner_does_not_shorten_the_grace(self):
        self.announce(1)
        self.announce(2, 61.0, HOST_B)
        self.end(60.0, 1)
        self.end(60.5, 2, HOST_B)
        self.assert_grace_ends(64.0)

    def test_shortened_announcement_gets_no_grace_beyond_its_new_deadline(self):
        self.announce(1)
        self.announce(2, 51.0)
        self.end(50.0, 1)
        self.assertEqual((self.peer.core.deadline_s, self.peer.core.is_in_grace), (51.0, False))
