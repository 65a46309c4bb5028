"""A settlement takes a request ID in the deduplication table, unless the request has come first."""

from msgspec.structs import replace
from twisted.trial import unittest

from tests.node.test_dedup_eviction import APPLIED, Log
from txvbcast.errors import Aborted, Committed, OutcomeUnknown
from txvbcast.wire.labels import SETTLEMENT, Request, label_of_one
from txvbcast.wire.messages import Label

NOT_APPLIED, FORGOTTEN = (Aborted, "settled"), (OutcomeUnknown, "session-forgotten")


def kind(response):
    return type(response), getattr(response, "code", "")


class SettlingLog(Log):
    def settle(self, request_id, since=None, user=""):
        label = label_of_one(SETTLEMENT, request_id, user, since)
        return self.apply(label, result=b"")[0]


class SettlementTests(unittest.SynchronousTestCase):
    def test_request_that_came_first_keeps_its_result_whatever_its_payload(self):
        log = SettlingLog()
        log.submit("order", result=b"sold", payload=b"seat 7")
        expected = Committed(log.seq, 0, b"sold")
        self.assertEqual([log.settle("order"), log.settle("order")], [expected, expected])
        self.assertEqual(log.submit("order", payload=b"seat 7"), expected)

    def test_settlement_that_came_first_excludes_every_attempt_also_after_a_restart(self):
        for request_id in "order", "session#5":
            log = SettlingLog()
            self.assertEqual(kind(log.settle(request_id)), NOT_APPLIED)
            for _ in range(2):
                self.assertEqual(kind(log.submit(request_id, payload=b"seat 7")), NOT_APPLIED)
                self.assertEqual(kind(log.settle(request_id)), NOT_APPLIED)
                self.assertIsNone(log.table.result(Request.parse(request_id)))
                log.restart()

    def test_order_within_one_entry_decides(self):
        request, settlement = label_of_one("kv", "order"), label_of_one(SETTLEMENT, "order")
        for labels, expected in ([request, settlement], [1]), ([settlement, request], [0, 1]):
            table = SettlingLog().table
            skipped = table.take(labels)
            table.keep(2, [b"", b""], [b"", b""])
            responses = table.duplicate_responses(labels, skipped, [b"", b""])
            self.assertEqual((skipped, list(responses)), ({1}, expected))
            self.assertEqual(isinstance(responses[1], Committed), labels[0] is request)

    def test_settled_number_acknowledges_no_lower_one_and_spares_its_neighbours(self):
        log = SettlingLog()
        log.submit("s#1")
        log.settle("s#3")
        first, second, third, fourth = log.apply(Label(4, "kv", "s", 1))
        self.assertEqual((type(first), second, kind(third), fourth), (Committed, APPLIED, NOT_APPLIED, APPLIED))

    def test_number_below_the_floor_is_unknown(self):
        log = SettlingLog()
        log.submit("s#1")
        log.settle("s#2")
        log.apply(replace(label_of_one("kv", "s#4"), done=3))
        self.assertEqual({kind(log.settle(f"s#{n}")) for n in (1, 2, 3)}, {(OutcomeUnknown, "result-dropped")})

    def test_dropped_result_is_reported_as_applied_and_no_settlement_is_dropped(self):
        log = SettlingLog(result_bytes=10)
        log.settle("refused")
        log.submit("order", result=bytes(11))
        self.assertEqual(kind(log.settle("order")), (OutcomeUnknown, "already-applied"))
        self.assertEqual(kind(log.settle("refused")), NOT_APPLIED)

    def test_limited_user_learns_nothing_about_the_request_of_another(self):
        log = SettlingLog()
        log.apply(label_of_one("kv", "order", "ann"))
        self.assertEqual(kind(log.settle("order", user="bob")), (OutcomeUnknown, ""))
        self.assertEqual({type(log.settle("order", user=user)) for user in ("ann", "")}, {Committed})

    def test_any_user_settles_an_unused_id_for_all(self):
        log = SettlingLog()
        self.assertEqual({kind(log.settle("order", user=user)) for user in ("bob", "ann", "")}, {NOT_APPLIED})


class ForgottenSessionTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.log = SettlingLog(sessions=2)
        self.since = self.log.seq

    def test_request_that_was_forgotten_after_since_is_unknown(self):
        self.log.submit("order")
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.settle("order", self.since)), FORGOTTEN)

    def test_request_is_unknown_although_its_forgotten_session_is_used_again(self):
        self.log.submit("order#1")
        self.log.use_sessions(2)
        self.log.submit("order#2")
        self.assertEqual(kind(self.log.settle("order#1", self.since)), FORGOTTEN)

    def test_settlement_without_since_misleads_no_caller_that_has_it(self):
        self.log.submit("order")
        self.log.use_sessions(6)
        self.assertEqual(kind(self.log.settle("order")), NOT_APPLIED)
        self.assertEqual(kind(self.log.settle("order", self.since)), FORGOTTEN)
        self.assertEqual(kind(self.log.submit("order", self.since)), FORGOTTEN)

    def test_answer_does_not_change_when_a_forgotten_id_is_used_again(self):
        self.assertEqual(kind(self.log.settle("order", self.since)), NOT_APPLIED)
        self.log.use_sessions(2)
        self.assertEqual(self.log.submit("order"), APPLIED)
        self.assertEqual(kind(self.log.settle("order", self.since)), FORGOTTEN)

    def test_sessions_that_were_forgotten_before_since_do_not_matter(self):
        self.log.use_sessions(6)
        self.assertEqual(kind(self.log.settle("order", self.log.seq)), NOT_APPLIED)

    def test_since_beyond_the_log_does_not_deny_a_forgotten_request(self):
        self.log.submit("order#1")
        self.log.use_sessions(2)
        for since in self.log.seq + 1, 10**9:
            response = self.log.settle("order#1", since)
            self.assertEqual(kind(response), FORGOTTEN)
            self.assertIn(f"since is {since}, which is beyond the log", response.reason)

    def test_since_beyond_the_log_does_no_harm_if_the_answer_is_certain(self):
        self.assertEqual(kind(self.log.settle("refused", 10**9)), NOT_APPLIED)
        self.log.use_sessions(6)
        self.log.submit("order")
        self.assertIsInstance(self.log.settle("order", 10**9), Committed)
