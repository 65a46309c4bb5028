"""An embedding application's request carries the ``since`` of its first attempt in doubt."""

from twisted.internet.defer import CancelledError
from twisted.trial import unittest

from tests.node.test_dedup_cluster import SmallTables
from tests.simulation.world import World
from txvbcast.errors import Committed, OutcomeUnknown
from txvbcast.runtime import requests_in_doubt
from txvbcast.runtime.requests_in_doubt import RequestsInDoubt
from txvbcast.service.requests import EmbeddedRequests
from txvbcast.wire.messages import Mode


class EmbeddedRequestsTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.world = World(observers=[SmallTables()])
        self.world.run_until(self.world.quiet, 30.0, "the cluster is idle")
        self.requests, self.node = EmbeddedRequests(self.world.clock), self.world.nodes[2]

    def submit(self, timeout_s=5.0):
        driver, rm = self.node.driver, self.node.recorder.name
        return self.requests.submit(driver, rm, b"order", Mode.BROADCAST, timeout_s, "order#1")

    def result(self, deferred):
        results = []
        deferred.addErrback(lambda failure: failure.value).addCallback(results.append)
        self.world.run_until(lambda: results, 10.0, "the response", 0.001)
        return results[0]

    def use_sessions(self):
        outcomes = [self.world.submit(1, b"other", request_id=f"other {number}") for number in range(8)]
        self.world.run_until(lambda: all(each.kind != "waiting" for each in outcomes), 5.0, "the others", 0.001)

    def count_applied(self):
        return [payload for _, payload in self.world.nodes[1].recorder.applied].count(b"order")

    def assert_resubmission_is_refused(self):
        self.world.run_until(self.count_applied, 5.0, "the first attempt is applied")
        self.use_sessions()
        error = self.result(self.submit())
        self.assertEqual((type(error), error.code, self.count_applied()), (OutcomeUnknown, "session-forgotten", 1))
        return error

    def test_resubmission_after_a_timeout_is_refused_once_its_session_is_forgotten(self):
        self.world.network.clogged[1, 2] = self.world.clock.seconds() + 0.3
        unknown = self.result(self.submit(0.1))
        self.assertEqual(self.assert_resubmission_is_refused().since, unknown.since)

    def test_cancelled_attempt_is_in_doubt(self):
        cancelled = self.submit()
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.assert_resubmission_is_refused()

    def test_only_attempt_starts_over_if_its_since_has_become_too_old(self):
        self.world.network.clogged[2, 1] = self.world.clock.seconds() + 0.3
        submitted, since = self.submit(), self.node.driver.applied
        self.use_sessions()
        committed = self.result(submitted)
        self.assertEqual((type(committed), self.count_applied()), (Committed, 1))
        self.assertEqual(len([entry for entry in self.world.applied[since:] if b"order" in entry.flight.items]), 2)


class RequestsInDoubtTests(unittest.SynchronousTestCase):
    def test_earliest_since_is_kept_for_the_latest_requests(self):
        self.patch(requests_in_doubt, "DOUBTS_MAX", 2)
        in_doubt = RequestsInDoubt()
        for since, request_id in enumerate("abac"):
            in_doubt.add(request_id, since)
        self.assertEqual([in_doubt.since(each) for each in "abc"], [0, None, 3])
