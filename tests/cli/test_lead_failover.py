"""Tests of how ``vbcast kv lead`` moves between nodes, with stubs in place of their HTTP clients."""

import asyncio
import threading
from http import HTTPStatus
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.patience import WAIT_S
from txvbcast.admin_client.http_client import Api, ApiResponse
from txvbcast.cli.connection.async_failover import AsyncFailover
from txvbcast.cli.connection.failover import Failover
from txvbcast.cli.kv import lead_requests


class StubApi(Api):
    """A node that responds only while ``runs`` is set, and fails its first ``unready`` readiness checks."""

    def __init__(self, port: int, unready: int = 0) -> None:
        super().__init__(f"http://127.0.0.1:{port}")
        self.unready = unready
        self.requests: list[str] = []
        self.runs = threading.Event()
        self.runs.set()

    def readiness(self, wait_s: float) -> int:
        self.unready -= 1
        return HTTPStatus.OK if self.unready < 0 else HTTPStatus.SERVICE_UNAVAILABLE

    def send(self, method: str, path: str, *args: Any, **kwargs: Any) -> ApiResponse:
        self.runs.wait()
        self.requests.append(f"{method} {path}")
        return ApiResponse(self.url, {}, b"{}", changes=True)


class LeadFailoverTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.addCleanup(self.loop.close)

    def test_absent_master_is_left_although_no_node_is_ready_during_its_handover(self) -> None:
        absent, other = StubApi(1), StubApi(2, unready=1)
        nodes, is_over = AsyncFailover(Failover([absent, other]), self.loop), threading.Event()
        self.addCleanup(is_over.set)
        nodes.leave()
        self.loop.run_until_complete(nodes.follow(lambda api: is_over.wait(), WAIT_S))
        self.assertIs(nodes.api, other)

    def test_lease_is_revoked_on_another_node_if_the_current_one_is_frozen(self) -> None:
        self.patch(lead_requests, "TIMEOUT_S", 1.0)
        frozen, other = StubApi(1), StubApi(2)
        frozen.runs.clear()
        self.addCleanup(frozen.runs.set)
        requests = lead_requests.HttpRequests(Failover([frozen, other]), self.loop)
        lease = requests.new_lease(20)
        self.loop.run_until_complete(requests.revoke(lease))
        self.assertEqual(other.requests, [f"DELETE /v1/leases/{lease.id}"])
