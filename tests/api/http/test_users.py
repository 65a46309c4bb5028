"""Users and roles over HTTP; and what each path, and each query of a client, needs."""

from __future__ import annotations

import base64
from collections.abc import Iterable
from typing import Any

from twisted.trial import unittest

from tests.api.fake_node import FakeNode, Revisions
from tests.api.http.test_app import HttpCase, until
from tests.api.http.test_metrics import real_status
from tests.api.native.test_protocol import FACTS, HELLO, submit
from txvbcast.api.http.app import HttpApi
from txvbcast.api.http.site import ApiRequest
from txvbcast.api.native.permissions import NEEDS
from txvbcast.api.native.registry import ClientConnections
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import NOBODY, AuthContext, Trust
from txvbcast.security.requirements import KEEP, KEYS, NOTHING, READ_KEYS, TRANSACTION, WRITE_KEYS
from txvbcast.security.users import User
from txvbcast.wire import client_messages as m
from txvbcast.wire.client_messages import FailureKind
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import GrantLease, PutOp, RangeOp, RevokeLease, Txn, TxnCommand, encode_command
from txvbcast.wire.users import USERS_MANAGER, Allowed, ChangeUser, Permission
from txvbcast.wire.users import encode_command as encode_users

EVE = AuthContext(Trust.NAMED, "eve")
LEASE = 7

#: A request for every path, all about the key or the lease that eve may not touch unless she is told to be allowed.
REQUESTS: dict[tuple[str, str], tuple[str, Any]] = {
    ("GET", "/v1/status"): ("/v1/status", None),
    ("GET", "/metrics"): ("/metrics", None),
    ("GET", "/healthz"): ("/healthz", None),
    ("GET", "/readyz"): ("/readyz", None),
    ("POST", "/v1/tx"): ("/v1/tx", {"rm": "kv", "payload_b64": base64.b64encode(put_payload("k", b"1")).decode()}),
    ("GET", "/v1/tx/<anything:request_id>"): ("/v1/tx/x", None),
    ("GET", "/v1/kv"): ("/v1/kv?prefix=k", None),
    ("POST", "/v1/kv"): ("/v1/kv", {"then": [{"put": "k", "value": "1"}]}),
    ("GET", "/v1/kv/<anything:key>"): ("/v1/kv/k", None),
    ("PUT", "/v1/kv/<anything:key>"): ("/v1/kv/k", b"1"),
    ("DELETE", "/v1/kv/<anything:key>"): ("/v1/kv/k", None),
    ("GET", "/v1/leases"): ("/v1/leases", None),
    ("POST", "/v1/leases"): ("/v1/leases", {"ttl_s": 5}),
    ("GET", "/v1/leases/<int:lease>"): ("/v1/leases/7", None),
    ("POST", "/v1/leases/<int:lease>/keep"): ("/v1/leases/7/keep", None),
    ("DELETE", "/v1/leases/<int:lease>"): ("/v1/leases/7", None),
    ("GET", "/v1/inactive"): ("/v1/inactive", None),
    ("POST", "/v1/inactive"): ("/v1/inactive", {"kind": "freeze"}),
    ("GET", "/v1/inactive/history"): ("/v1/inactive/history", None),
    ("PATCH", "/v1/inactive/<int:change_id>"): ("/v1/inactive/1", {"expected_ms": 5}),
    ("DELETE", "/v1/inactive/<int:change_id>"): ("/v1/inactive/1", None),
    ("POST", "/v1/master"): ("/v1/master", {"to": 1}),
    ("POST", "/v1/corruption-check"): ("/v1/corruption-check", None),
    ("POST", "/v1/reload"): ("/v1/reload", None),
    ("GET", "/v1/members"): ("/v1/members", None),
    ("POST", "/v1/members"): ("/v1/members", {"node_id": 9, "peer": "192.0.2.9:1"}),
    ("PATCH", "/v1/members/<int:member>"): ("/v1/members/2", {"peer": "192.0.2.9:1"}),
    ("DELETE", "/v1/members/<int:member>"): ("/v1/members/2", None),
    ("POST", "/v1/members/<int:member>/promote"): ("/v1/members/2/promote", None),
    ("POST", "/v1/members/<int:member>/replace"): ("/v1/members/2/replace", None),
    ("GET", "/v1/backup"): ("/v1/backup", None),
    ("GET", "/v1/support"): ("/v1/support", None),
    ("GET", "/v1/events"): ("/v1/events?follow=0", None),
    ("GET", "/"): ("/", None),
    ("GET", "/page/<name>"): ("/page/main.js", None),
    ("GET", "/page/live"): ("/page/live?follow=0", None),
    ("GET", "/v1/users"): ("/v1/users", None),
    ("POST", "/v1/users"): ("/v1/users", {"name": "bob"}),
    ("GET", "/v1/users/<anything:name>"): ("/v1/users/eve", None),
    ("PUT", "/v1/users/<anything:name>"): ("/v1/users/eve", {}),
    ("DELETE", "/v1/users/<anything:name>"): ("/v1/users/bob", None),
    ("POST", "/v1/tokens"): ("/v1/tokens", {"user": "eve"}),
    ("DELETE", "/v1/tokens/<token_id>"): ("/v1/tokens/x", None),
    ("GET", "/v1/roles"): ("/v1/roles", None),
    ("POST", "/v1/roles"): ("/v1/roles", {"name": "web"}),
    ("GET", "/v1/roles/<anything:name>"): ("/v1/roles/read", None),
    ("PUT", "/v1/roles/<anything:name>"): ("/v1/roles/web", {}),
    ("DELETE", "/v1/roles/<anything:name>"): ("/v1/roles/web", None),
}


def allow(node: FakeNode, *roles: str) -> None:
    """Have eve these roles alone; ``elsewhere`` is for keys that nobody asks for here."""
    node.users.roles["elsewhere"] = (Permission(Allowed.WRITE, b"x/", b"x0"),)
    node.users.roles["k"] = (Permission(Allowed.WRITE, b"k", b"l"),)
    node.users.put("eve", User(roles))
    node.users.settle()


class UsersCase(Revisions, HttpCase):
    """A node with users."""

    def make(self) -> HttpApi:
        node = self.node
        changes = UserAdmin(node, node.users)
        return HttpApi(
            node, 1, self.clock, node.kv, limits=self.limits, leases=node.leases, access=node.users, users=changes
        )

    def come(self, auth: AuthContext) -> None:
        """Requests are this one's from now on, whatever their connection says."""
        self.patch(ApiRequest, "auth", property(lambda request: auth, lambda request, told: None))


class RightsTests(UsersCase):
    """Every path."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(self.node, "status", real_status)

    def test_every_path_has_its_need(self) -> None:
        """And here its request, too."""
        declared = {
            (method, rule.rule) for rule in HttpApi.app.url_map.iter_rules() for method in rule.methods - {"HEAD"}
        }
        self.assertEqual(set(HttpApi.route.needs), declared)
        self.assertEqual(set(REQUESTS), declared)

    async def statuses(self, *roles: str) -> dict[tuple[str, str], int]:
        """What eve hears from each path with these roles alone."""
        found = {}
        for place, (path, body) in REQUESTS.items():
            allow(self.node, *roles)
            self.node.submit("kv", encode_command(PutOp(b"k", b"", LEASE)))
            found[place], _, _ = await self.ask(place[0], path, body)
        return found

    async def test_nobody(self) -> None:
        """Whoever has not said who he is may see whether the node is well."""
        self.come(NOBODY)
        for (method, _), (path, body) in REQUESTS.items():
            code, document, headers = await self.ask(method, path, body)
            if path in ("/healthz", "/readyz", "/page/main.js"):
                self.assertEqual(code, 200)
            else:
                told = document["type"] if path != "/" else document.decode()
                self.assertEqual(code, 401, path)
                self.assertIn("Log in" if path == "/" else "urn:txvbcast:error:unauthenticated", told)
                self.assertIn("Basic", headers.getRawHeaders("www-authenticate")[0])

    async def test_rights(self) -> None:
        """Somebody has no rights, then some for other keys, then for these, then others, then all."""
        self.node.submit("kv", encode_command(PutOp(b"k", b"")))
        self.node.submit("kv", encode_command(GrantLease(LEASE, 60)))
        self.come(EVE)
        needs = HttpApi.route.needs
        of_keys, free = (
            {READ_KEYS, WRITE_KEYS, KEYS, KEEP, TRANSACTION},
            {place for place, need in needs.items() if need is NOTHING},
        )
        told = {place: need.told.partition(";")[0] for place, need in needs.items()}
        refused = {place for place, status in (await self.statuses()).items() if status == 403}
        self.assertEqual(refused, set(needs) - free)
        refused = {place for place, status in (await self.statuses("elsewhere")).items() if status == 403}
        above = {place for place in needs if told[place] in ("`operate`", "`admin`")}
        self.assertEqual(refused, above | {place for place, need in needs.items() if need in of_keys})
        for roles, allowed in (
            (("k",), ()),
            (("k", "operate"), ("`operate`",)),
            (("admin",), ("`operate`", "`admin`")),
        ):
            refused = {place for place, status in (await self.statuses(*roles)).items() if status == 403}
            self.assertEqual(refused, {place for place in above if told[place] not in allowed}, roles)

    async def test_transactions(self) -> None:
        """Each part of one is looked at."""
        self.come(EVE)
        allow(self.node, "k")
        for body, code in (
            ({"then": [{"put": "k1", "value": ""}, {"delete_prefix": "k"}, {"list": "k"}]}, 200),
            ({"then": [{"put": "k1", "value": ""}], "else": [{"delete": "j"}]}, 403),
            ({"if": [{"key": "j", "version": 0}], "then": [{"get": "k"}]}, 403),
            ({"then": [{"list": ""}]}, 403),
        ):
            self.assertEqual((await self.ask("POST", "/v1/kv", body))[0], code, body)
        for rm, payload, code in (
            ("kv", b"nothing known", 403),
            ("echo", b"", 403),
            (USERS_MANAGER, encode_users(ChangeUser("eve", grant=("admin",))), 400),
            ("kv", put_payload("k", b""), 200),
        ):
            body = {"rm": rm, "payload_b64": base64.b64encode(payload).decode()}
            self.assertEqual((await self.ask("POST", "/v1/tx", body))[0], code, rm)

    async def test_lease_of_another(self) -> None:
        """Whoever could not delete its keys can neither have his own go with it nor keep it."""
        self.node.submit("kv", encode_command(GrantLease(LEASE, 60)))
        self.node.submit("kv", encode_command(PutOp(b"j", b"", LEASE)))
        self.come(EVE)
        allow(self.node, "k")
        for method, path in (("PUT", "/v1/kv/k?lease=7"), ("POST", "/v1/leases/7/keep"), ("DELETE", "/v1/leases/7")):
            document = await self.refused(403, "forbidden", method, path)
            self.assertIn("user eve may not write 'j'", document["detail"])

    async def test_streams_end(self) -> None:
        """With the right that has allowed them."""
        self.come(EVE)
        for path, role in (("/v1/kv?watch=1&prefix=k", "k"), ("/v1/events", "read")):
            allow(self.node, role)
            client = await self.raw(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())
            await until(lambda client=client: b"\n\n" in client.got)
            allow(self.node, role, "operate")
            self.assertFalse(client.got.endswith(b"0\r\n\r\n"))
            allow(self.node, "elsewhere" if role == "k" else "")
            await until(lambda client=client: client.got.endswith(b"0\r\n\r\n"))


class AdministrationTests(UsersCase):
    """What administrators do."""

    async def done(self, method: str, path: str, body: Any = None) -> Any:
        code, document, _ = await self.ask(method, path, body)
        self.assertEqual(code, 200, document)
        return document

    async def test_user(self) -> None:
        """A user's life."""
        eve = {"name": "eve/é", "roles": ["read"], "has_password": True, "tokens": []}
        added = await self.done("POST", "/v1/users", {"name": "eve/é", "roles": ["read"], "password": "secret"})
        self.assertEqual(added, eve)
        self.assertEqual((await self.done("GET", "/v1/users"))["users"][1], eve)
        changed = await self.done("PUT", "/v1/users/eve/%C3%A9", {"grant": ["operate"], "revoke": ["read"]})
        self.assertEqual(changed, {**eve, "roles": ["operate"]})
        users = self.node.users
        self.assertEqual((await users.by_password("eve/é", "secret")).user, "eve/é")
        self.assertFalse((await self.done("PUT", "/v1/users/eve/%C3%A9", {"password": ""}))["has_password"])
        token = await self.done("POST", "/v1/tokens", {"user": "eve/é", "note": "for CI"})
        self.assertEqual(users.by_token(token["token"]).user, "eve/é")
        found = await self.done("GET", "/v1/users/eve/%C3%A9")
        self.assertEqual(found["tokens"], [{"id": token["id"], "note": "for CI"}])
        await self.done("DELETE", f"/v1/tokens/{token['id']}")
        await self.done("DELETE", "/v1/users/eve/%C3%A9")
        await self.refused(404, "not-found", "GET", "/v1/users/eve/%C3%A9")
        said = repr(self.node.asked)
        self.assertNotIn("secret", said)
        self.assertNotIn(token["token"], said)

    async def test_role(self) -> None:
        """Keys are told as they were given, whatever they are."""
        keys = [{"key": "a"}, {"prefix": "a/"}, {"prefix": ""}, {"key": "b", "end": "d"}, {"key": "b", "end": ""}]
        keys += [{"key_b64": "/w=="}, {"prefix_b64": "/wA="}]
        allow = [{"right": "read", **each} for each in keys]
        made = await self.done("POST", "/v1/roles", {"name": "app", "allow": allow})
        self.assertEqual(made, {"name": "app", "built_in": False, "allows": allow})
        changed = {"allow": [{"right": "write", "key": "a"}], "forbid": keys[2:]}
        left = [{"right": "write", "key": "a"}, {"right": "read", "prefix": "a/"}]
        self.assertEqual((await self.done("PUT", "/v1/roles/app", changed))["allows"], left)
        names = [role["name"] for role in (await self.done("GET", "/v1/roles"))["roles"]]
        self.assertEqual(names, ["read", "write", "operate", "admin", "app"])
        await self.done("DELETE", "/v1/roles/app")
        await self.refused(404, "not-found", "GET", "/v1/roles/app")

    async def test_refusals(self) -> None:
        for status, kind, method, path, body, said in (
            (400, "bad-request", "POST", "/v1/users", {"name": " x"}, "name: expected 1 to 64 printable characters"),
            (400, "bad-request", "POST", "/v1/users", {"name": "é" * 40}, "at most 64 bytes"),
            (400, "bad-request", "POST", "/v1/roles", {"name": ""}, "name: "),
            (400, "bad-request", "POST", "/v1/roles", {"name": "a", "allow": [{"right": "read"}]}, "allow[0].prefix: "),
            (
                400,
                "bad-request",
                "PUT",
                "/v1/roles/a",
                {"forbid": [{"key": "a", "prefix": "a"}]},
                "either key or prefix",
            ),
            (409, "aborted", "POST", "/v1/users", {"name": "admin"}, "there is a user admin already"),
            (409, "aborted", "DELETE", "/v1/users/admin", None, "the last one with the role admin"),
            (404, "not-found", "PUT", "/v1/users/admin", {"grant": ["x"]}, "there is no role x: 'vbcast role list'"),
            (404, "not-found", "POST", "/v1/tokens", {"user": "x"}, "there is no user x"),
            (409, "aborted", "PUT", "/v1/roles/read", {}, "the role read is always there as it is"),
        ):
            document = await self.refused(status, kind, method, path, body)
            self.assertIn(said, document["detail"])

    async def test_older_node(self) -> None:
        """It is named."""
        self.node.older = "node 3 runs an older version"
        document = await self.refused(409, "aborted", "POST", "/v1/users", {"name": "eve"})
        self.assertEqual(document["detail"], "users and roles cannot change yet: node 3 runs an older version")


#: A query of every kind, each about keys that eve may not touch.
QUERIES = (
    m.GetKeys(1, "kv", ("k",), False, 5000),
    m.ListKeys(1, "kv", "k", "", 10, False, 5000),
    m.ReadSpans(1, "kv", (m.KeySpan(b"k", b"l"),), 5000),
    m.AskChanges(1, "kv", "k", 0),
    m.AskLease(1, "kv", LEASE, True, 5000),
    m.AskOutcome(1, "x"),
    m.AskStatus(1),
    m.Follow(1),
    m.Unfollow(1),
    m.AskWork(1, "shop", 0),
    m.CastVotes(1, "shop", "life", ()),
)


class ClientTests(Revisions, unittest.SynchronousTestCase):
    """The port for clients."""

    def setUp(self) -> None:
        self.node = FakeNode()
        super().setUp()
        self.node.submit("kv", encode_command(GrantLease(LEASE, 60)))
        self.node.submit("kv", encode_command(PutOp(b"k", b"1", LEASE)))
        self.connect()

    def connect(self) -> None:
        self.told: list[Any] = []
        connections = ClientConnections(self.node, [self.node.kv], FACTS, self.node.leases, access=self.node.users)
        self.connection = connections.open("", self.told.append, lambda: None)
        self.connection.received(HELLO)
        self.connection.auth = EVE
        self.told.clear()

    def failures(self, queries: Iterable[Any], *roles: str) -> set[type]:
        """The kinds of query that eve may not ask with these roles."""
        found = set()
        for query in queries:
            allow(self.node, *roles)
            self.connect()
            self.connection.received(query)
            if any(getattr(told, "kind", None) is FailureKind.FORBIDDEN for told in self.told):
                found.add(type(query))
        return found

    def test_queries(self) -> None:
        """Every kind, with no rights, with those for other keys, and with the right ones."""
        self.assertEqual({type(query) for query in QUERIES}, set(NEEDS))
        self.assertEqual(set(NEEDS), set(self.connection.queries._answers))
        self.assertEqual(self.failures(QUERIES), set(NEEDS) - {m.Unfollow})
        of_keys = {m.GetKeys, m.ListKeys, m.ReadSpans, m.AskChanges, m.AskLease}
        serving = {m.AskWork, m.CastVotes}
        self.assertEqual(self.failures(QUERIES, "elsewhere"), of_keys | serving)
        self.assertEqual(self.failures(QUERIES, "k"), serving)
        self.assertEqual(self.failures(QUERIES, "write"), set())

    def test_transaction_that_looks(self) -> None:
        allow(self.node, "k")
        for key, kind in ((b"k", m.Spans), (b"j", m.QueryFailed)):
            looking = encode_command(TxnCommand((Txn((), 1), RangeOp(key, key + b"\0"))))
            self.connect()
            self.connection.received(m.ReadSpans(1, "kv", (), 5000, looking))
            self.assertEqual([type(told) for told in self.told], [kind])

    def test_submissions(self) -> None:
        """Of many in one message only those are refused that touch other keys; the others keep their places."""
        allow(self.node, "k")
        payloads = [put_payload(key, b"2") for key in ("k1", "j", "k2", "k3", "i")]
        payloads.append(encode_command(RevokeLease(LEASE)))
        self.connection.received(submit(1, *payloads, rm="kv"))
        refused = [(told.places, told.kind) for told in self.told if isinstance(told, m.Failed)]
        self.assertEqual(refused, [((1,), FailureKind.FORBIDDEN), ((4,), FailureKind.FORBIDDEN)])
        done = [(told.place, len(told.results)) for told in self.told if isinstance(told, m.Committed)]
        self.assertEqual(done, [(0, 1), (2, 2), (5, 1)])
        self.assertEqual({key for key, _, _ in self.node.kv.items()}, {"k1", "k2", "k3"})
        self.assertEqual(self.node.outcomes["s#12"].seq, self.node.outcomes["s#13"].seq)
        self.assertEqual(set(self.node.outcomes), {"s#10", "s#12", "s#13", "s#15"})

    def test_other_managers(self) -> None:
        allow(self.node, "k")
        self.connection.received(submit(1, b"x"))
        self.connection.received(submit(2))
        self.assertEqual([told.kind for told in self.told], [FailureKind.FORBIDDEN, FailureKind.BAD_REQUEST])
        allow(self.node, "write")
        self.connection.received(submit(3, b"x"))
        self.connection.received(submit(4, encode_users(ChangeUser("eve")), rm=USERS_MANAGER))
        self.assertEqual([getattr(told, "kind", None) for told in self.told[2:]], [None, FailureKind.BAD_REQUEST])

    def test_waiting_ends(self) -> None:
        """A watch, and whoever follows the events, hears that it may not any more."""
        allow(self.node, "k")
        first = self.node.kv.store.history.last_seq + 1
        self.connection.received(m.AskChanges(1, "kv", "k", first))
        self.connection.received(m.Follow(2))
        self.assertEqual(self.told, [])
        allow(self.node, "k", "read")
        allow(self.node, "elsewhere")
        self.assertEqual([(told.query, told.kind) for told in self.told], [(1, FailureKind.FORBIDDEN)])
        allow(self.node)
        self.node.events.add("node_normal")
        self.node.submit("kv", put_payload("k", b"3"))
        self.assertEqual([told.query for told in self.told], [1, 2])
        self.assertEqual(self.node.users._held, {})
