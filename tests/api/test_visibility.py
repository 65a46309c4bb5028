"""A user who is limited to a prefix learns neither other keys' names nor other users' results, on any port."""

import json
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import Clock

from tests.api.dashboard.test_dashboard import parse_events
from tests.api.http.test_metrics import real_status
from tests.api.http.test_users import REQUESTS
from tests.api.native.native_case import FACTS, HELLO, submit
from tests.api.users_case import EVE, UsersCase, allow
from tests.polling import until
from txvbcast.api.dashboard import live
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.lease import LeaseService
from txvbcast.api.etcd.permissions import DENIED
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.api.native.registry import ClientConnections
from txvbcast.wire import client_messages as m
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import GrantLease, PutOp, RevokeLease, encode_command
from txvbcast.wire.messages import LeaseTime

SECRET = "secret/customer-4711"
#: The leases of the secret key, of eve's key, and without keys.
OTHERS, OWN, EMPTY = 7, 8, 9


class VisibilityCase(UsersCase):
    """A node that has suspended the lease of a secret key. The caller is eve, who may write the keys under ``k``."""

    def setUp(self) -> None:
        super().setUp()
        for lease in (OTHERS, OWN, EMPTY):
            self.node.submit("kv", encode_command(GrantLease(lease, 60)))
        self.node.submit("kv", encode_command(PutOp(SECRET.encode(), b"", OTHERS)))
        self.node.submit("kv", encode_command(PutOp(b"k-own", b"", OWN)))
        self.node.submit("echo", SECRET.encode(), request_id="x")
        held = {"member": 3, "kind": "snapshot", "leases": 1, "keys": [SECRET]}
        hook = {"program": "p", "problem": "exited with code 1", "counters": {"done": 0, "dropped": 0, "failed": 1}}

        adapter = {"adapter": "command", "state": "lost", "problem": f"exited with code 1; output: {SECRET}"}

        def status(with_output: bool = True) -> dict[str, Any]:
            shown = {**hook, "problem": f"exited with code 1; output: {SECRET}"} if with_output else hook
            return {**real_status(), "leases": {"count": 3, "held": [held]}, "hooks": [shown], "adapters": [adapter]}

        self.patch(self.node, "status", status)
        self.node.events.add("adapter_lost", 1, f"adapter command: {adapter['problem']}", adapter="command")
        self.report_held()
        allow(self.node, "k")
        self.authenticate_as(EVE)

    def report_held(self) -> None:
        self.node.events.add("lease_held", 1, f"{SECRET} outlives its lease: node 3 is absent", member=3, leases=1)


class HttpTests(VisibilityCase):
    async def revealing(self, *roles: str) -> set[str]:
        """Return the paths whose responses name the secret key to a user with these roles."""
        allow(self.node, *roles)
        more = [("GET", "/v1/events?follow=0&from=0", None), ("PUT", f"/v1/kv/k?lease={OTHERS}", b"")]
        found = set()
        for method, path, body in (*more, *((method, *request) for (method, _), request in REQUESTS.items())):
            if (method == "GET" or roles == ("k",)) and SECRET in str((await self.ask(method, path, body))[1]):
                found.add(path.partition("?")[0])
        return found

    async def test_no_route_names_the_key_to_a_limited_user(self) -> None:
        self.assertEqual(await self.revealing("k"), set())

    async def test_reader_of_all_keys_sees_keys_and_writer_also_sees_results(self) -> None:
        keys = {"/v1/status", "/v1/events", "/page/live", "/page/keys", "/v1/leases/7"}
        self.assertEqual(await self.revealing("read"), keys)
        self.assertEqual(await self.revealing("write"), keys | {"/v1/tx/x"})

    async def test_lease_list_omits_leases_that_have_only_other_keys(self) -> None:
        for role, expected in (("k", {OWN, EMPTY}), ("read", {OTHERS, OWN, EMPTY})):
            allow(self.node, role)
            _, document, _ = await self.ask("GET", "/v1/leases")
            self.assertEqual({each["lease"] for each in document["leases"]}, expected)

    async def test_limited_user_finds_the_results_of_its_own_requests(self) -> None:
        for name, method, path, body in (
            ("put", "PUT", "/v1/kv/k?request_id=put", b""),
            ("leased", "PUT", f"/v1/kv/k?request_id=leased&lease={OWN}", b""),
            ("delete", "DELETE", "/v1/kv/k?request_id=delete", None),
            ("txn", "POST", "/v1/kv?request_id=txn", {"then": [{"put": "k", "value": ""}]}),
            ("tx", "POST", "/v1/tx", {**REQUESTS["POST", "/v1/tx"][1], "request_id": "tx"}),
        ):
            await self.ask(method, path, body)
            self.assertEqual((await self.ask("GET", f"/v1/tx/{name}"))[0], 200, name)
        await self.refused(404, "not-found", "GET", "/v1/tx/x")

    async def test_limited_user_settles_in_its_own_name(self) -> None:
        await self.ask("POST", "/v1/settlements", {"request_id": "x"})
        self.assertEqual(self.node.asked[-1], ("settle", "x", 5.0, "eve", None))


class DashboardTests(VisibilityCase):
    def setUp(self) -> None:
        self.clock = Clock()
        super().setUp()

    async def test_open_dashboard_stream_follows_the_permissions(self) -> None:
        self.api.start()
        client = await self.raw(b"GET /page/live HTTP/1.1\r\nHost: n\r\n\r\n")
        await until(lambda: "whole" in dict(parse_events(client.got)))
        for count, role in enumerate(("k", "read", "k"), 1):
            allow(self.node, role)
            self.report_held()
            self.clock.advance(live.PAUSE_S)
            await until(lambda count=count: len(parse_events(client.got)) >= 2 + count)
        self.assertEqual(
            [SECRET in str(data) for _, data in parse_events(client.got)[1:5]], [False, False, True, False]
        )


class NativeTests(VisibilityCase):
    def responses(self, *messages: Any) -> list[Any]:
        """Send messages on a new connection of eve's, emit an event, and return the responses."""
        received: list[Any] = []
        connections = ClientConnections(self.node, [self.node.service(Clock())], FACTS, access=self.node.users)
        connection = connections.open(received.append, lambda: None)
        connection.received(HELLO)
        connection.auth = EVE
        for message in messages:
            connection.received(message)
        self.report_held()
        return received[1:]

    def test_only_a_privileged_user_sees_the_key(self) -> None:
        for query in (m.AskStatus(1), m.Follow(1), m.Follow(1, 0), m.AskOutcome(1, "x")):
            for role in ("k", "write"):
                allow(self.node, role)
                self.assertEqual(SECRET in str(self.responses(query)), role == "write", (query, role))

    def test_limited_user_still_sees_that_leases_are_suspended(self) -> None:
        status, event = (json.loads(each.document) for each in self.responses(m.AskStatus(1), m.Follow(2)))
        self.assertEqual(status["leases"]["held"], [{"member": 3, "kind": "snapshot", "leases": 1, "keys": []}])
        self.assertEqual(status["hooks"][0]["problem"], "exited with code 1")
        self.assertEqual(event["reason"], "leases are suspended while node 3 is absent")

    def test_lease_errors_do_not_name_the_key(self) -> None:
        payloads = encode_command(RevokeLease(OTHERS)), encode_command(PutOp(b"k", b"", OTHERS))
        errors = self.responses(m.AskLease(1, "kv", OTHERS, True, 5000), submit(1, *payloads, rm="kv"))
        self.assertEqual([each.kind for each in errors], [m.FailureKind.FORBIDDEN] * 3)
        self.assertNotIn(SECRET, str(errors))

    def test_limited_user_finds_the_results_of_its_own_requests(self) -> None:
        payload = put_payload("k", b"")
        self.responses(submit(1, payload, rm="kv"), submit(2, payload, rm="kv", request_ids=("own",)))
        outcomes = self.responses(*(m.AskOutcome(k, name) for k, name in enumerate(("s#10", "own", "x"), 1)))
        self.assertEqual([bool(each.seq) for each in outcomes], [True, True, False])

    def test_limited_user_settles_in_its_own_name(self) -> None:
        self.responses(m.Settle(1, "x", 5000, 3))
        self.assertEqual(self.node.asked[-1], ("settle", "x", 5.0, "eve", 3))


class EtcdTests(VisibilityCase):
    def call(self, name: str, **fields: Any) -> Deferred[Any]:
        """Call a method of the Lease service as eve."""
        self.patch(Backend, "header", lambda backend: None)
        self.node.view = SimpleNamespace(master=1)
        kv, access = self.node.service(Clock()), self.node.users
        backend = Backend(driver=self.node, kv=kv, cluster_id=5, node_id=1, addresses=dict, access=access)
        service = LeaseService(backend, Clock(), ResponseBudget(Clock()))
        (method,) = (each for each in service.methods() if each.path.endswith(name))
        return ensureDeferred(method.call(UNARY[method.path].request(**fields), CallInfo({}, "", EVE)))

    def test_lease_list_omits_leases_that_have_only_other_keys(self) -> None:
        self.assertEqual({each.ID for each in self.successResultOf(self.call("LeaseLeases")).leases}, {OWN, EMPTY})

    def test_key_that_is_attached_during_a_lookup_is_not_named(self) -> None:
        from_master: Deferred[LeaseTime] = Deferred()
        self.patch(self.node.leases, "look_up", lambda lease: from_master)
        response = self.call("LeaseTimeToLive", ID=EMPTY, keys=True)
        self.node.submit("kv", encode_command(PutOp(SECRET.encode(), b"", EMPTY)))
        from_master.callback(LeaseTime(60, 1000))
        self.assertEqual(self.failureResultOf(response).value.message, DENIED.message)
