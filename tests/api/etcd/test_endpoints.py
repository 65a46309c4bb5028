"""Tests of the etcd API port's health and metrics endpoints."""

import json
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.api.grpc.http1_case import parse_responses, request
from tests.api.grpc.in_memory_port import Client, Side
from txvbcast.api.etcd.server import documents
from txvbcast.core.base.states import OwnState
from txvbcast.errors import Forbidden
from txvbcast.security.access import NOBODY, AuthContext, Trust, Unauthenticated
from txvbcast.wire.kv_limits import Alarm, AlarmKind

PATHS = ("/readyz", "/health", "/livez", "/health?serializable=true")


class EndpointSide(Side):
    """A port whose node has one user with permissions, ``prometheus``. A token is its user's name."""

    strict_health = True

    def documents(self) -> Any:
        self.stopping = self.lag = ""
        self.alarms: list[Alarm] = []
        self.rendering: Deferred[tuple[bytes, str]] = Deferred()
        self.view = SimpleNamespace(master=1, is_normal=True, serves_during_copy=False, level_wait="")
        node: Any = SimpleNamespace(
            driver=SimpleNamespace(view=self.view, lag_reason=lambda: self.lag),
            kv=SimpleNamespace(alarms=self.alarms),
            access=self,
            stalled=str,
            is_learner=True,
        )
        return documents(
            node, lambda: self.stopping, lambda accepted: self.rendering, self.by_header, self.strict_health
        )

    async def by_header(self, header: str, address: str) -> AuthContext:
        if header == "wrong":
            raise Unauthenticated("invalid token")
        return AuthContext(Trust.NAMED, header)

    def check_known(self, auth: AuthContext) -> None:
        if auth.user != "prometheus":
            raise Forbidden(f"{auth} has no permissions")


class EndpointTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.side = EndpointSide()
        self.side.protocol.set_auth(NOBODY)

    def get(self, path: str, **fields: str) -> tuple[int, str]:
        [(status, _, body)] = parse_responses(self.side.feed(request(path, b"", "GET", **fields)))
        return status, body.decode()

    def statuses(self) -> list[int]:
        return [self.get(path)[0] for path in PATHS]

    def test_normal_node_is_ready_and_live(self) -> None:
        self.assertEqual(self.statuses(), [200] * 4)
        self.assertEqual(json.loads(self.get("/health")[1]), {"health": "true", "reason": ""})
        self.assertEqual(self.get("/readyz"), (200, "ok\n"))
        self.assertEqual(self.get("/livez?verbose"), (200, "[+]serializable_read ok\nok\n"))

    def test_node_that_is_not_normal_is_live_but_not_ready(self) -> None:
        self.side.view.is_normal = False
        for self.side.view.state in set(OwnState) - {OwnState.NORMAL}:
            self.assertEqual(self.statuses(), [503, 503, 200, 200])
        self.side.view.state = OwnState.CATCHING_UP
        self.assertIn("[-]linearizable_read failed: the node is catching up\n", self.get("/readyz")[1])

    def test_node_that_is_far_behind_is_live_but_not_ready(self) -> None:
        self.side.lag = "this node is far behind"
        self.assertEqual(self.statuses(), [503, 503, 200, 200])
        self.assertIn("[-]linearizable_read failed: this node is far behind\n", self.get("/readyz")[1])

    def test_node_that_waits_for_the_feature_level_is_live_but_not_ready(self) -> None:
        self.side.view.level_wait = "node 3 is missing"
        self.assertEqual(self.statuses(), [503, 503, 200, 200])
        self.assertIn("[-]linearizable_read failed: node 3 is missing\n", self.get("/readyz")[1])
        self.assertEqual(json.loads(self.get("/health")[1])["reason"], "node 3 is missing")

    def test_node_without_a_master_is_live_but_not_ready(self) -> None:
        self.side.view.master = 0
        self.assertEqual(self.statuses(), [503, 503, 200, 200])
        self.assertEqual(json.loads(self.get("/health")[1]), {"health": "false", "reason": "RAFT NO LEADER"})
        paths = ("/readyz?exclude=linearizable_read", "/readyz/data_corruption", "/readyz/linearizable_read")
        self.assertEqual([self.get(path)[0] for path in paths], [200, 200, 503])

    def test_endpoints_of_etcd_3_6_are_served(self) -> None:
        self.assertEqual(json.loads(self.get("/version")[1])["storage"], "3.6.0")
        self.assertEqual(self.get("/readyz/non_learner"), (503, "[-]non_learner failed: the node is a learner\n"))

    def test_stopping_node_is_live_but_not_ready(self) -> None:
        self.side.stopping = "node 1 is stopping"
        self.assertEqual(self.statuses(), [503, 503, 200, 200])

    def test_health_that_is_not_strict_fails_only_without_a_master(self) -> None:
        self.patch(EndpointSide, "strict_health", False)
        self.setUp()
        self.side.view.is_normal, self.side.view.state = False, OwnState.INACTIVE
        self.side.lag = "this node is far behind"
        self.side.alarms.append(Alarm(AlarmKind.NOSPACE, 0))
        self.assertEqual(self.statuses(), [503, 200, 200, 200])
        self.side.view.master = 0
        self.assertEqual(self.statuses(), [503, 503, 200, 200])

    def test_alarms_count_as_in_etcd(self) -> None:
        self.side.alarms.append(Alarm(AlarmKind.NOSPACE, 0))
        self.assertEqual(self.statuses(), [200, 503, 200, 503])
        self.assertEqual(self.get("/health?exclude=NOSPACE")[0], 200)
        self.side.alarms.append(Alarm(AlarmKind.CORRUPT, 1))
        self.assertEqual(self.statuses(), [503, 503, 200, 503])

    def test_query_string_is_read_over_http_2(self) -> None:
        self.side.view.master = 0
        client = Client(self.side)
        stream = client.begin("/health?serializable=true", verb="GET")
        client.send(stream, b"")
        self.assertEqual(client.fields(stream)[":status"], "200")

    def test_metrics_need_a_permission(self) -> None:
        self.side.rendering.callback((b"up 1\n", "text/plain"))
        self.assertEqual(self.get("/metrics")[0], 401)
        self.assertEqual([self.get("/metrics", authorization=each)[0] for each in ("wrong", "guest")], [401, 403])
        self.assertEqual(self.get("/metrics", authorization="prometheus"), (200, "up 1\n"))

    def test_stopping_the_port_cancels_a_scrape(self) -> None:
        self.side.feed(request("/metrics", b"", "GET", authorization="prometheus"))
        self.side.port.close()
        self.assertEqual((self.side.rendering.called, self.side.drain()), (True, b""))
