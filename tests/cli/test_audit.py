"""Tests of the audit trail, against one real node."""

import json
from typing import Any

from twisted.logger import LogEvent, globalLogPublisher

from tests.cli.test_announcers import TokenCase
from tests.tiers import extended
from txvbcast.admin_client.http_client import Api
from txvbcast.daemon.log_lines import as_json, as_text
from txvbcast.security import audit
from txvbcast.security.client_credentials import ClientCredentials


@extended
class AuditTests(TokenCase):
    async def setUp(self) -> None:
        await super().setUp()
        self.events: list[LogEvent] = []
        globalLogPublisher.addObserver(self.observe)
        self.addCleanup(globalLogPublisher.removeObserver, self.observe)

    def observe(self, event: LogEvent) -> None:
        if event.get("log_namespace") == "txvbcast.audit":
            self.events.append(event)

    def last(self, *names: str) -> list[Any]:
        record = json.loads(as_json(self.events[-1]))
        return [record[name] for name in names or ("request", "target", "outcome", "user")]

    def assert_not_logged(self, *secrets: str) -> None:
        whole = "".join(as_json(event) + as_text(event) for event in self.events)
        self.assertEqual([secret for secret in secrets if secret in whole], [])

    async def test_http_requests_name_their_caller_target_and_outcome_but_no_secret(self) -> None:
        root = await self.user("second", "admin")
        token, (target, credential, address) = self.token, self.last("target", "credential", "address")
        self.assertEqual((target["user"], credential, address), ("second", "local socket", "local"))
        await self.ask(root, "POST", "/v1/users", {"name": "eve", "roles": ["read"], "password": "hunter2"})
        self.assertEqual(
            self.last(), ["POST /v1/users", {"name": "eve", "roles": ["read"], "password": "..."}, "ok", "second"]
        )
        self.assertRegex(
            as_text(self.events[-1]),
            rf': ok \(user="second", credential=token {target["id"]}, address=127.0.0.1:\d+\)\n',
        )
        await self.ask(root, "DELETE", f"/v1/tokens/{token}")
        self.assertEqual(self.last(), ["DELETE /v1/tokens/...", {}, "not-found", "second"])
        await self.ask(root, "POST", "/v1/actions/deploy/runs", {"input": "hunter2", "args": {"key": "hunter2"}})
        invitation = (await self.ask(root, "POST", "/v1/invitations", {}))["token"]
        self.assertEqual(self.last("target"), [{"node_id": 2}])
        await self.join("h2", invitation)
        self.assertEqual(self.last("request", "outcome"), ["POST /v1/join", "ok"])
        bob = await self.user("bob", "read")
        await self.ask(bob, "POST", "/v1/roles", {"name": "a\n\x1b" + "x" * 5000})
        self.assertEqual(self.last("outcome", "user"), ["forbidden", "bob"])
        self.assertRegex(as_text(self.events[-1]), r"\A[ -~]{1000,1300}\n\Z")
        self.assert_not_logged("hunter2", token, invitation)
        count = len(self.events)
        await self.ask(bob, "GET", "/v1/kv/k")
        for _ in range(3):
            await self.ask(self.anonymous(), "GET", "/v1/backup")
        self.assertEqual((len(self.events), self.last()), (count + 1, ["GET /v1/backup", {}, "unauthenticated", ""]))

    async def test_ports_share_an_allowance_and_the_count_is_logged_at_shutdown(self) -> None:
        self.patch(audit, "COUNT_INTERVAL_S", 3600)
        bob = await self.user("bob", "read")
        etcd = Api(f"https://127.0.0.1:{self.port + 3}", ClientCredentials(self.host("h1").certs.ca, token=self.token))
        self.events.clear()
        for _ in range(8):
            await self.ask(bob, "POST", "/v1/users", dict.fromkeys(("name", "roles", "user"), "\u20ac" * 990))
        await self.ask(etcd, "POST", "/v3/auth/user/add", {"name": "eve", "password": "hunter2"})
        await self.signer.stopService()
        self.assertEqual((len(self.events), self.last("count", "outcome", "user")), (5, [5, "denied", "bob"]))

    async def test_etcd_calls_are_recorded_likewise(self) -> None:
        apis = {}
        for name, role in (("second", "admin"), ("bob", "read")):
            await self.user(name, role)
            credentials = ClientCredentials(self.host("h1").certs.ca, token=self.token)
            apis[name] = Api(f"https://127.0.0.1:{self.port + 3}", credentials)
        for name, outcome in (("second", "ok"), ("second", "failed-precondition"), ("bob", "permission-denied")):
            await self.ask(apis[name], "POST", "/v3/auth/user/add", {"name": "eve", "password": "hunter2"})
            self.assertEqual(self.last(), ["/etcdserverpb.Auth/UserAdd", {"name": "eve"}, outcome, name])
        self.assertRegex(self.last("address")[0], r"^127.0.0.1:\d+$")
        self.assert_not_logged("hunter2")
        await self.ask(apis["bob"], "POST", "/v3/maintenance/snapshot", {})
        await self.ask(apis["bob"], "POST", "/v3/maintenance/alarm", {})
        self.assertEqual(self.last(), ["/etcdserverpb.Maintenance/Snapshot", {}, "started", "bob"])
