"""Tests of the polls during the wait for a turn, without threads, on nodes whose responses follow a script."""

import json
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from twisted.trial import unittest

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.absences import quorum_monitor
from txvbcast.cli.absences.quorum_monitor import POLL_INTERVAL_S, POLLS_WITHOUT_QUORUM_MAX, QuorumMonitor
from txvbcast.config import HeartbeatConfig
from txvbcast.core.elections.master_watch import QUORUM_LOST_AFTER_TIMEOUTS

QUORUM, NO_QUORUM, DOWN, FROZEN = "QNDF"
#: The number of polls after which the request in a node's queue gets its response.
POLLS = 50


class QuorumMonitorTests(unittest.SynchronousTestCase):
    """The guest of node 1 waits, and only that node's address is given."""

    def setUp(self) -> None:
        self.asked: Counter[int] = Counter()
        self.request: Future[None] = Future()
        self.patch(quorum_monitor, "POLL_INTERVAL_S", 0.0)
        self.patch(quorum_monitor, "call_in_thread", self.call)
        self.patch(Api, "get", lambda api, path, wait_s: self.respond(api))

    def call(self, function: Callable[[], Any]) -> Future[Any]:
        outcome: Future[Any] = Future()
        try:
            outcome.set_result(function())
        except CommandError as failed:
            outcome.set_exception(failed)
        except BlockingIOError:
            pass
        return outcome

    def respond(self, api: Api) -> ApiResponse:
        k = int(api.url[-1])
        state = self.scripts[k - 1][self.asked[k] :][:1] or self.scripts[k - 1][-1]
        self.asked[k] += 1
        if self.asked[k] == POLLS and not self.request.done():
            self.request.set_result(None)
        if state in (DOWN, FROZEN):
            raise BlockingIOError if state == FROZEN else CommandError("unreachable", f"cannot reach node {k}")
        members = [{"node_id": each, "http": f"127.0.0.1:{each}"} for each in range(1, len(self.scripts) + 1)]
        status = {"node_id": k, "members": members} | ({"master": 2, "quorum": {"ok": True}} if state == QUORUM else {})
        return ApiResponse(api.url, {}, json.dumps(status).encode(), changes=False)

    def wait(self, *scripts: str) -> int:
        """Choose a node, wait for the request, and return the node's ID. Each script's last response is repeated."""
        self.scripts = scripts
        monitor = QuorumMonitor([Api("http://127.0.0.1:1")], "1", 1.0)
        chosen = monitor.choose_node()
        monitor.wait_for(self.request)
        return chosen.status["node_id"]

    def test_polls_outlast_an_ordinary_election_and_end_within_3_s_of_a_loss(self) -> None:
        timeout_s = HeartbeatConfig().timeout_s
        self.assertGreater((POLLS_WITHOUT_QUORUM_MAX - 1) * POLL_INTERVAL_S, QUORUM_LOST_AFTER_TIMEOUTS * timeout_s)
        # The master notices the loss after one timeout, and its remaining followers after another.
        self.assertLess(2 * timeout_s + (POLLS_WITHOUT_QUORUM_MAX + 1) * POLL_INTERVAL_S, 3.0)

    def test_wait_ends_when_the_waiting_member_is_suspended_while_another_is_down(self) -> None:
        failed = self.assertRaises(CommandError, self.wait, QUORUM * 3 + FROZEN, QUORUM * 4 + NO_QUORUM, DOWN)
        self.assertEqual((failed.kind, self.asked[2]), ("no-quorum", 4 + POLLS_WITHOUT_QUORUM_MAX))

    def test_wait_ends_when_all_nodes_freeze(self) -> None:
        self.assertEqual(self.assertRaises(CommandError, self.wait, *[QUORUM * 3 + FROZEN] * 3).kind, "no-quorum")

    def test_no_node_is_chosen_without_a_quorum(self) -> None:
        self.assertEqual(self.assertRaises(CommandError, self.wait, NO_QUORUM, FROZEN, DOWN).kind, "no-quorum")

    def test_wait_ends_at_once_if_no_node_responds(self) -> None:
        self.assertEqual(self.assertRaises(CommandError, self.wait, DOWN).message, "cannot reach node 1")
        self.assertEqual(self.asked[1], 1)

    def test_wait_outlasts_repeated_elections(self) -> None:
        elections = (QUORUM * 2 + NO_QUORUM * (POLLS_WITHOUT_QUORUM_MAX - 2)) * 3 + QUORUM
        self.assertEqual(self.wait(elections, elections, DOWN), 2)

    def test_frozen_and_cut_off_nodes_neither_end_the_wait_nor_are_chosen(self) -> None:
        self.assertEqual(self.wait(NO_QUORUM, FROZEN, QUORUM, QUORUM, QUORUM), 3)
        self.assertEqual(self.asked[2], 1)

    def test_waiting_members_own_node_is_chosen_if_no_other_is_reachable(self) -> None:
        self.assertEqual(self.wait(QUORUM, DOWN, DOWN), 1)
