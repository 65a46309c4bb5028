"""A caller who loses a permission while its request waits receives no data that the node has applied meanwhile."""

from functools import partial

import attrs
from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred
from twisted.internet.task import Clock

from tests.api.etcd.test_auth import Ours
from tests.api.fake_node import FakeNode
from tests.api.http.test_users import REQUESTS
from tests.api.native.native_case import FACTS, HELLO
from tests.api.users_case import EVE, UsersCase, allow
from tests.polling import until
from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.proto import messages as pb
from txvbcast.api.grpc.calls import CallError, Code
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.native.registry import ClientConnections
from txvbcast.errors import Vetoed
from txvbcast.kv.service import KeyValueService
from txvbcast.security.access import Credential, CredentialKind
from txvbcast.wire import client_messages as m
from txvbcast.wire.kv import put_payload

RANGE = pb.RangeRequest(key=b"k")


class Waits:
    """Delays the results of some methods of a node, as a database does."""

    def __init__(self, case, node, *names):
        self.case, self.waiting = case, []
        self.add(node, *names)

    def add(self, node, *names):
        for name in names:
            self.case.patch(node, name, self._delayed(getattr(node, name)))

    def _delayed(self, method):
        def call(*args, **kwargs):
            self.waiting.append(Deferred())
            return self.waiting[-1].addCallback(lambda _: maybeDeferred(method, *args, **kwargs))

        return call

    def end(self):
        while self.waiting:
            self.waiting.pop(0).callback(None)


class HttpTests(UsersCase):
    def setUp(self):
        super().setUp()
        self.node.submit("kv", put_payload("k", b"secret"))
        self.authenticate_as(EVE)
        self.waits = Waits(self, self.node, "read_barrier", "submit", "settle")

    async def status_after(self, change, method, path, body=None, role="admin"):
        """Return the status of a request during whose first wait ``change`` is called, or None if it has no wait."""
        allow(self.node, role)
        asked = ensureDeferred(self.ask(method, path, body))
        await until(lambda: self.waits.waiting or asked.called and not asked.paused)
        has_waited = bool(self.waits.waiting)
        change()
        await until(lambda: self.waits.end() or asked.called and not asked.paused)
        return (await asked)[0] if has_waited else None

    async def test_every_get_that_waits_is_denied_to_a_user_who_has_lost_all_roles(self):
        found = {
            rule: await self.status_after(lambda: allow(self.node), method, path)
            for (method, rule), (path, _) in REQUESTS.items()
            if method == "GET" and rule not in ("/v1/status", "/metrics", "/v1/members", "/page/live")
        }
        waited = {rule: status for rule, status in found.items() if status is not None}
        self.assertEqual(waited, dict.fromkeys(waited, 403))
        self.assertLessEqual({"/v1/kv", "/v1/kv/<anything:key>", "/v1/users", "/v1/revocations"}, waited.keys())

    async def test_read_is_denied_to_a_user_who_keeps_only_other_keys(self):
        reads = (
            ("GET", "/v1/kv/k", None),
            ("GET", "/v1/kv?prefix=k", None),
            ("POST", "/v1/kv", {"then": [{"get": "k"}]}),
        )
        for read in reads:
            self.assertEqual(await self.status_after(lambda: allow(self.node, "elsewhere"), *read), 403, read)
            self.assertEqual(await self.status_after(lambda: allow(self.node, "k"), *read), 200, read)

    async def test_write_that_also_reads_has_an_unknown_outcome_because_it_took_effect(self):
        body = {"then": [{"get": "k"}, {"put": "k", "value": "1"}]}
        self.assertEqual(await self.status_after(lambda: allow(self.node), "POST", "/v1/kv", body), 504)
        self.assertEqual(await self.status_after(lambda: allow(self.node, "k"), "POST", "/v1/kv", body), 200)

    async def test_unknown_outcome_after_the_commit_names_the_request(self):
        body = {"then": [{"get": "k"}, {"put": "k", "value": "1"}]}
        allow(self.node, "admin")
        asked = ensureDeferred(self.ask("POST", "/v1/kv?request_id=mine", body))
        await until(lambda: self.waits.waiting)
        allow(self.node)
        self.waits.end()
        status, document, _ = await asked
        self.assertEqual((status, document["request_id"]), (504, "mine"))

    async def test_forwarded_write_reveals_nothing_that_its_node_applies_after_the_commit(self):
        body = {"then": [{"get": "k"}, {"put": "k", "value": "1"}]}
        self.waits = Waits(self, KeyValueService, "_catch_up")
        self.patch(self.node, "submit", partial(FakeNode.submit, self.node))
        self.assertEqual(await self.status_after(lambda: allow(self.node), "POST", "/v1/kv", body), 504)

    async def test_user_who_gains_a_role_receives_its_result_although_the_users_look_outdated(self):
        def grant():
            allow(self.node, "write", "operate")
            self.node.users.set_outdated(True)

        self.authenticate_as(self.outdatable_caller())
        body = {"then": [{"get": "k"}, {"put": "k", "value": "1"}]}
        self.assertEqual(await self.status_after(grant, "POST", "/v1/kv", body, role="write"), 200)

    async def test_query_reveals_neither_its_result_nor_its_veto(self):
        self.waits.add(self.node, "query")
        body = {"rm": "echo", "payload": "x"}
        self.assertEqual(await self.status_after(lambda: allow(self.node, "read"), "POST", "/v1/query", body), 200)
        for self.node.failure in None, Vetoed("a secret"):
            self.assertEqual(await self.status_after(lambda: allow(self.node, "k"), "POST", "/v1/query", body), 403)

    async def test_settlement_reveals_no_result(self):
        body = {"request_id": "x"}
        self.assertEqual(await self.status_after(lambda: allow(self.node), "POST", "/v1/settlements", body), 504)

    async def test_user_whose_permissions_are_unchanged_is_served_although_the_users_look_outdated(self):
        self.authenticate_as(self.outdatable_caller())
        self.assertEqual(await self.status_after(lambda: self.node.users.set_outdated(True), "GET", "/v1/users"), 200)

    def outdatable_caller(self):
        return attrs.evolve(EVE, credential=Credential(CredentialKind.CERTIFICATE, b"key"))


class NativeTests(UsersCase):
    def response_after_losing_all_roles(self, query, *names):
        received, waits = [], Waits(self, self.node, *names)
        allow(self.node, "admin")
        connections = ClientConnections(self.node, [self.node.service(Clock())], FACTS, access=self.node.users)
        connection = connections.open(received.append, lambda: None)
        connection.auth = EVE
        for message in HELLO, query:
            connection.received(message)
        self.assertTrue(waits.waiting)
        allow(self.node)
        waits.end()
        return received[-1]

    def test_read_is_denied(self):
        response = self.response_after_losing_all_roles(m.GetKeys(1, "kv", ("k",), True, 5000), "read_barrier")
        self.assertEqual(response.kind, m.FailureKind.FORBIDDEN)

    def test_query_of_a_manager_is_denied(self):
        response = self.response_after_losing_all_roles(m.AskManager(1, "echo", b"x", True, 5000), "query")
        self.assertEqual(response.kind, m.FailureKind.FORBIDDEN)

    def test_settlement_reveals_no_result(self):
        response = self.response_after_losing_all_roles(m.Settle(1, "x", 5000), "settle")
        self.assertEqual(response.kind, m.FailureKind.OUTCOME_UNKNOWN)


class EtcdTests(UsersCase):
    def setUp(self):
        super().setUp()
        self.ours = Ours(self)
        self.ours.driver.submit("kv", put_payload("k", b"secret"))
        self.waits = Waits(self, self.ours.driver, "read_barrier")
        self.waits.add(self.ours.node.kv, "execute")

    def code_after(self, roles, method, request):
        allow(self.ours.driver, "admin")
        pending = ensureDeferred(self.ours.methods[method.path].call(request, CallInfo({}, "", EVE)))
        self.assertTrue(self.waits.waiting, method.path)
        allow(self.ours.driver, *roles)
        pending.addCallbacks(lambda _: Code.OK, lambda failure: failure.trap(CallError) and failure.value.code)
        for _ in range(5):
            self.waits.end()
            self.ours.clock.advance(0)
        return self.successResultOf(pending)

    def test_reads_are_denied(self):
        for method, request in (
            (rpcs.RANGE, RANGE),
            (rpcs.RANGE_STREAM, RANGE),
            (rpcs.TXN, pb.TxnRequest(success=[pb.RequestOp(request_range=RANGE)])),
            (rpcs.USER_LIST, pb.AuthUserListRequest()),
            (rpcs.ROLE_GET, pb.AuthRoleGetRequest(role="nobody")),
        ):
            self.assertEqual(self.code_after(["elsewhere"], method, request), Code.PERMISSION_DENIED, method.path)

    def test_read_that_is_still_permitted_is_served(self):
        self.assertEqual(self.code_after(["k"], rpcs.RANGE, RANGE), Code.OK)
        self.assertEqual(self.code_after(["k"], rpcs.RANGE_STREAM, RANGE), Code.OK)

    def test_write_that_also_reads_has_an_unknown_outcome_because_it_took_effect(self):
        put = pb.PutRequest(key=b"k")
        for method, request in (
            (rpcs.PUT, pb.PutRequest(key=b"k", prev_kv=True)),
            (rpcs.DELETE_RANGE, pb.DeleteRangeRequest(key=b"k", prev_kv=True)),
            (rpcs.TXN, pb.TxnRequest(success=[pb.RequestOp(request_range=RANGE), pb.RequestOp(request_put=put)])),
        ):
            self.assertEqual(self.code_after([], method, request), Code.UNAVAILABLE, method.path)
        self.assertEqual(self.code_after([], rpcs.PUT, put), Code.OK)
