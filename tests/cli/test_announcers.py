"""Tests of the permission to announce absences, against one real node."""

import json
from typing import Any

from twisted.internet.threads import deferToThread

from tests.cli.join_case import JoinCase
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.http_client import Api
from txvbcast.security.client_credentials import ClientCredentials


class TokenCase(JoinCase):
    """Base class for requests by users who have tokens."""

    async def user(self, name: str, *roles: str) -> Api:
        """Add a user, and return a client with the user's token."""
        await self.vbcast("user", "add", name, *(f"--role={role}" for role in roles))
        self.token = (await self.vbcast("user", "token", name)).stdout.strip()
        return self.with_token(self.token)

    def with_token(self, token: str) -> Api:
        return Api(f"https://{self.address}", ClientCredentials(self.host("h1").certs.ca, token=token))

    async def ask(self, api: Api, method: str, path: str, body: Any = None, **query: Any) -> Any:
        """Return the response's JSON object, or the kind of its error."""
        try:
            return (await deferToThread(api.send, method, path, query, body, 20)).to_json()
        except CommandError as failed:
            return failed.kind


@extended
class AnnouncerTests(TokenCase):
    async def allow(self, *words: str) -> str:
        return (await self.vbcast("role", "allow", "announce", "announce", *words)).stdout

    async def announce(self, api: Api, **fields: Any) -> Any:
        body = {"kind": "snapshot", "expected_ms": 600_000, "wait_ms": 1, **fields}
        return await self.ask(api, "POST", "/v1/inactive", body)

    async def test_role_announces_for_its_members_and_may_do_nothing_else(self) -> None:
        await self.vbcast("role", "add", "announce")
        eve = await self.user("eve", "announce")
        self.assertEqual(await self.announce(eve, dry_run=True), "forbidden")
        self.assertEqual(await self.allow("2"), "role announce allows: announce for node 2\n")
        self.assertEqual(await self.announce(eve, dry_run=True), "forbidden")
        self.assertEqual(await self.ask(eve, "DELETE", "/v1/inactive", member="node1"), "forbidden")
        self.assertIn("announce for node 1; announce for node 2", await self.allow("node1"))
        self.assertTrue((await self.announce(eve, dry_run=True, member="node1"))["dry_run"])
        self.assertEqual(await self.announce(eve, member="node9"), "bad-request")
        for method, path in (("GET", "/v1/backup"), ("GET", "/v1/kv/k"), ("POST", "/v1/reload"), ("GET", "/v1/users")):
            self.assertEqual(await self.ask(eve, method, path), "forbidden", path)
        await self.vbcast("role", "forbid", "announce", "--announce", code=ExitCode.REFUSED)
        await self.vbcast("role", "forbid", "announce", "--announce", "1")
        self.assertEqual(await self.announce(eve, dry_run=True), "forbidden")
        self.assertIn("announce for all members", await self.allow())
        self.assertTrue((await self.announce(eve, dry_run=True))["dry_run"])
        await self.vbcast("role", "remove", "announce")
        self.assertEqual((await self.vbcast("role", "add", "announce")).stdout, "role announce allows: nothing\n")

    async def test_caller_changes_only_its_own_absences_and_an_operator_all(self) -> None:
        await self.vbcast("role", "add", "announce")
        await self.allow()
        eve, bob = await self.user("eve", "announce"), await self.user("bob", "announce")
        path = f"/v1/inactive/{(await self.announce(eve, source='backup'))['change_id']}"
        self.assertEqual(await self.ask(bob, "PATCH", path, {"expected_ms": 1}), "forbidden")
        self.assertEqual(await self.ask(bob, "DELETE", path), "forbidden")
        self.assertEqual(await self.ask(bob, "DELETE", "/v1/inactive", source="backup [eve]"), "bad-request")
        self.assertIs((await self.ask(bob, "DELETE", "/v1/inactive", source="backup"))["ended"], False)
        self.assertEqual((await self.ask(eve, "PATCH", path, {"expected_ms": 500_000}))["expected_ms"], 500_000)
        self.assertIs((await self.ask(eve, "DELETE", "/v1/inactive", source="backup"))["ended"], True)
        await self.vbcast("inactive", "begin", "--kind", "reboot", "--source", "x [eve]", "--force", "--wait", "1ms")
        self.assertIs((await self.ask(eve, "DELETE", "/v1/inactive", source="x"))["ended"], False)
        await self.announce(eve, source="backup")
        for ended in (True, False):
            result = await self.vbcast("inactive", "end", "--member", "node1", "--source", "backup [eve]", "--json")
            self.assertIs(json.loads(result.stdout)["ended"], ended)
        await self.vbcast("inactive", "end", 1, code=ExitCode.REFUSED)
