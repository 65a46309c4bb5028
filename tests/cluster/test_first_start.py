"""Requests that reach a new node before its cluster has been bootstrapped."""

import base64
from typing import Any

import treq
from twisted.internet.defer import Deferred, ensureDeferred, gatherResults

from tests.cluster.embedded import EmbeddedClusterCase, until
from tests.tiers import extended
from txvbcast.client import connect

KEY = base64.b64encode(b"key").decode()
HTTP_REQUESTS = (
    ("POST", "/v1/kv", {"then": [{"put": "a", "value": "1"}]}),
    ("POST", "/v1/leases", {"ttl_s": 60}),
    ("GET", "/v1/leases", None),
    ("GET", "/v1/kv?watch=1&follow=0", None),
    ("POST", "/v1/users", {"name": "ann"}),
    ("POST", "/v1/members", {"node_id": 2, "peer": "127.0.0.1:1", "role": "learner"}),
    ("POST", "/v1/corruption-check", {}),
)
ETCD_REQUESTS = (
    ("POST", "/v3/kv/put", {"key": KEY}),
    ("POST", "/v3/kv/range", {"key": KEY}),
    ("POST", "/v3/kv/txn", {"success": [{"request_range": {"key": KEY}}]}),
    ("POST", "/v3/lease/grant", {"TTL": 60}),
    ("POST", "/v3/lease/timetolive", {"ID": 1}),
    ("POST", "/v3/auth/role/add", {"name": "readers"}),
)


@extended
class FirstStartTests(EmbeddedClusterCase):
    async def send(self, address: object, method: str, path: str, body: Any) -> tuple[str, str]:
        """Return the request's path, and the response's body if it reports an error."""
        arguments = {} if body is None else {"json": body}
        response = await treq.request(method, f"http://{address}{path}", persistent=False, **arguments)
        text = await response.text()
        return path, "" if response.code < 300 else text

    async def test_requests_on_every_port_wait_for_the_bootstrap(self) -> None:
        (path,) = self.configure("new", 1)
        (node,) = await self.start(path)
        listen = node.service.config.listen
        client = await connect(f"tcp:{listen.client}")
        self.addCleanup(client.close)
        sent = [self.send(listen.http, *each) for each in HTTP_REQUESTS]
        sent += [self.send(listen.etcd, *each) for each in ETCD_REQUESTS]
        responses: Deferred[Any] = gatherResults(map(ensureDeferred, sent))
        changed = ensureDeferred(anext(client.watch("a", since=0)))
        await (await client.lease(60)).revoke()
        self.assertEqual([each for each in await responses if each[1]], [])
        await changed
        await until(lambda: not any(node.service.status()["clients"][port] for port in ("http", "etcd")))
