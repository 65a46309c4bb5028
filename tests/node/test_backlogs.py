"""With group commit, a backlog on one key delays only its rivals."""

import sys
from collections import Counter

from tests.node.group_commit_case import ClusterCase
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.transactions import admission, queue_forwarding
from txvbcast.errors import Committed
from txvbcast.wire.messages import Mode

#: The time within which a transaction without a rival commits, beside a few flights of the backlog.
PROMPT_S = 0.25


class BacklogTests(ClusterCase):
    def flood(self, node, count, key=b"h", **options):
        """Submit rivals in many reactor turns, while the node forwards."""
        self.contend()
        for number in range(count):
            self.send(node, key, 60.0, **options)
            if number < 20:
                self.world.run(0.001)
        self.world.run(0.02)
        self.databases[3].release()
        self.world.run(0.1)

    def assert_others_commit(self):
        for _ in range(3):
            payloads = [self.send(node, b"%d" % node) for node in (1, 2, 3)]
            self.world.run(PROMPT_S)
            self.assertEqual([type(self.outcomes[each]) for each in payloads], [Committed] * 3)
        self.assertIn(None, self.outcomes.values())

    def test_other_keys_commit_on_every_node(self):
        for node in 1, 2:
            self.start()
            self.flood(node, 300)
            self.assert_others_commit()

    def test_other_keys_commit_if_the_backlog_has_filled_the_masters_queue(self):
        self.patch(admission, "OVERLOAD_PENDING_MIN", 2 * 160)
        for node in 1, 2:
            self.start()
            self.flood(node, 300)
            self.assert_others_commit()

    def test_other_keys_commit_if_the_backlog_exceeds_the_limit_on_forwarded_transactions(self):
        self.patch(queue_forwarding, "FORWARDED_MAX", 100)
        self.start()
        self.flood(2, 600)
        self.assert_others_commit()

    def test_followers_backlog_leaves_half_of_the_masters_limit_to_its_clients(self):
        self.start(pending=200)
        self.flood(2, 190)
        self.assertLessEqual(self.drivers[1].view.pending, 100)
        for _ in range(100):
            self.send(1, b"a", 60.0)
        self.assert_all_commit()

    def test_rivals_of_all_nodes_take_turns(self):
        self.start()
        origins = {}
        for _ in range(80):
            for node in 1, 2, 3:
                origins[self.send(node, b"h", 60.0)] = node
            self.world.run(0.001)
        self.assert_all_commit()
        early = Counter(origins[payload] for payload in self.databases[1].rows[:180])
        self.assertLessEqual(max(early.values()) - min(early.values()), 4, early)

    def test_other_keys_commit_in_another_mode(self):
        for node in 1, 2:
            self.start()
            self.flood(node, 300, mode=Mode.THREE_PHASE)
            self.assert_others_commit()

    def test_other_keys_commit_if_each_rival_fills_a_flight(self):
        self.start(flight_bytes=1024, payload=1024)
        self.flood(1, 200, b"h" * 950)
        self.assert_others_commit()

    def test_younger_rivals_that_each_fill_a_flight_do_not_starve_a_transaction_with_two_keys(self):
        self.start(flight_bytes=1024, payload=1024)
        keys = [b"a" * 600, b"b" * 600]
        payloads = [self.send(1, key, 60.0) for key in (*keys, b"ab", *keys * 30)]
        self.assert_all_commit()
        self.assertLess(self.databases[1].rows.index(payloads[2]), 6)

    def test_other_keys_commit_beside_two_backlogs_whose_rivals_each_fill_a_flight(self):
        self.start(flight_bytes=1024, payload=1024)
        for key in [b"g" * 950, b"h" * 950] * 100:
            self.send(1, key, 60.0)
        self.assert_others_commit()

    def test_transactions_outside_the_queue_commit_on_the_backlogs_node(self):
        self.start()
        self.flood(2, 300)
        payload = self.send(2, b"")  # it has no key, so it waits in an ordinary queue like another manager's
        self.world.run(PROMPT_S)
        self.assertIsInstance(self.outcomes[payload], Committed)

    def test_backlog_on_a_reserved_key_is_not_proposed_and_refused_one_by_one(self):
        for timeout_s in 0.1, 0.5:  # the first leaves no time for a retry
            self.start()
            self.tables[1].reserved["other", 0] = frozenset(b"h")
            for _ in range(300):
                self.send(1, b"h", timeout_s)
            self.until(lambda: all(self.outcomes.values()))
            self.assertLess(self.tables[1].refusals, 30)
            self.assert_reached(1, CoverageProbe.RIVAL_WAITS_FOR_RESERVATION)

    def test_forwarded_backlog_commits_in_order(self):
        self.start()
        self.flood(2, 40)
        self.assert_all_commit()
        self.assertEqual(self.databases[2].rows[1:], list(self.outcomes)[1:])


class WorkTests(ClusterCase):
    def calls_per_flight(self, node, backlog):
        """Count the Python and C calls of all nodes while a part of a backlog with chosen request IDs commits."""
        self.start(pending=4 * backlog)
        self.contend()
        for number in range(backlog):
            self.send(node, b"h", 600.0, request_id=f"job{number}")
        self.world.run(0.02)
        self.databases[3].release()
        self.world.run(0.1)
        calls, before = 0, self.drivers[1].view.committed

        def count(frame, event, argument):
            nonlocal calls
            calls += event in ("call", "c_call")

        sys.setprofile(count)
        try:
            self.world.run(0.4)
        finally:
            sys.setprofile(None)
        return calls / (self.drivers[1].view.committed - before)

    def test_work_per_flight_does_not_grow_with_the_backlog(self):
        self.patch(admission, "OVERLOAD_PENDING_MIN", 100_000)
        beyond_forwards = 2 * queue_forwarding.FORWARDED_MAX  # each tick of a follower reads all of its forwards
        for node, least in (1, 1000), (2, beyond_forwards):
            small, large = (self.calls_per_flight(node, backlog) for backlog in (least, 10_000))
            self.assertLess(large / small, 1.05, (node, small, large))
