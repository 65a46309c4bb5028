"""Users, roles and rights as etcd has them: beside etcd itself, and call by call."""

from __future__ import annotations

import base64
import json
import urllib.error
import urllib.request
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.servers import etcd
from tests.api.fake_node import FakeNode
from tests.tiers import extended
from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.proto.messages import LeaderRequest, LeaseKeepAliveRequest, WatchRequest
from txvbcast.api.etcd.proto.services import STREAMING, UNARY
from txvbcast.api.etcd.server import methods
from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.calls import CallError, ChunkedResponse, Method
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.node.user_admin import UserAdmin
from txvbcast.security.access import NOBODY, OPEN, AuthContext, Trust
from txvbcast.security.requirements import NOTHING
from txvbcast.wire.kv_operations import GrantLease, PutOp, encode_command
from txvbcast.wire.messages import MEMBERS_LEVEL

EVE = AuthContext(Trust.NAMED, "eve")
ROOT = AuthContext(Trust.NAMED, "root")
DENIED = (7, "etcdserver: permission denied")
UNNAMED = (3, "etcdserver: user name is empty")
LEASE = 7


def b64(key: str) -> str:
    return base64.b64encode(key.encode()).decode()


class Ours:
    """The services of a node, without a port."""

    def __init__(self, case: SynchronousTestCase) -> None:
        self.case = case
        self.driver: Any = FakeNode()
        self.driver.replica = SimpleNamespace(
            master=1, journal=SimpleNamespace(log_epoch=1, committed=1, applied=1), context=SimpleNamespace(members=())
        )
        self.driver.kv.on_level(MEMBERS_LEVEL, 1)
        users = self.driver.users
        changes = UserAdmin(self.driver, users)
        node = Backend(
            driver=self.driver,
            kv=self.driver.kv,
            leases=self.driver.leases,
            cluster_id=5,
            node_id=1,
            addresses=dict,
            access=users,
            users=changes,
        )
        self.clock = Clock()
        self.methods = {method.path: method for method in methods(node, self.clock)}
        self.by_json = {method.json_path: method for method in self.methods.values()}

    def call(self, method: Method, request: Any, auth: AuthContext) -> Any:
        """The answer, or code and words of what is wrong."""
        try:
            answer = method.call(request, CallInfo({}, "", auth))
            if not isinstance(answer, (method.response, ChunkedResponse)):
                coming = answer if isinstance(answer, Deferred) else Deferred.fromCoroutine(answer)
                coming.addErrback(lambda failure: failure.value)
                self.clock.pump([0.0] * 20)
                answer = self.case.successResultOf(coming)
        except CallError as error:
            answer = error
        if isinstance(answer, CallError):
            return int(answer.code), answer.message
        if isinstance(answer, ChunkedResponse):
            first, *rest = answer.parts
            for part in rest:
                first.MergeFrom(part)
            return first
        return answer

    def ask(self, path: str, body: Mapping[str, Any], auth: AuthContext) -> Any:
        """The same over JSON."""
        method = self.by_json[f"/v3/{path}"]
        answer = self.call(method, next(json_codec.decode_all(method.request, json.dumps(body).encode())), auth)
        return answer if isinstance(answer, tuple) else json.loads(json_codec.encode(answer))


class Theirs:
    """An etcd."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.tokens: dict[str, str] = {}

    def ask(self, path: str, body: Mapping[str, Any], auth: AuthContext) -> Any:
        """As :meth:`Ours.ask`; whoever has a name logs in first."""
        request = urllib.request.Request(f"http://{self.address}/v3/{path}", json.dumps(body).encode())
        if auth.user:
            if auth.user not in self.tokens:
                login = {"name": auth.user, "password": auth.user}
                self.tokens[auth.user] = self.ask("auth/authenticate", login, NOBODY)["token"]
            request.add_header("Authorization", self.tokens[auth.user])
        try:
            with urllib.request.urlopen(request, timeout=30) as answer:
                return json.loads(answer.read())
        except urllib.error.HTTPError as error:
            document = json.loads(error.read())
            return document["code"], document["message"]


def common(answer: Any) -> Any:
    """An answer without what each server has of its own."""
    if isinstance(answer, dict):
        return {name: common(value) for name, value in answer.items() if name not in ("header", "token", "TTL")}
    return [common(each) for each in answer] if isinstance(answer, list) else answer


APP = {"key": b64("app/"), "range_end": b64("app0")}
#: Before anybody has to say who he is.
BEFORE: list[tuple[str, dict[str, Any]]] = [
    ("auth/authenticate", {"name": "root", "password": "root"}),
    ("auth/disable", {}),
    ("auth/user/add", {"name": "root", "password": "r"}),
    ("auth/user/add", {"name": ""}),
    ("auth/role/add", {"name": ""}),
    ("auth/role/add", {"name": "root"}),
    ("auth/user/grant", {"user": "root", "role": "nope"}),
    ("auth/user/grant", {"user": "nope", "role": "root"}),
    ("auth/user/revoke", {"name": "root", "role": "nope"}),
    ("auth/user/revoke", {"name": "nope", "role": "nope"}),
    ("auth/user/add", {"name": "eve", "password": "eve"}),
    ("auth/user/changepw", {"name": "nope", "password": "e"}),
    ("auth/user/delete", {"name": "nope"}),
    ("auth/user/get", {"name": "nope"}),
    ("auth/role/get", {"role": "nope"}),
    ("auth/role/delete", {"role": "nope"}),
    ("auth/role/add", {"name": "app"}),
    ("auth/role/add", {"name": "app"}),
    ("auth/role/grant", {"name": "app", "perm": {"permType": "READWRITE", **APP}}),
    ("auth/role/grant", {"name": "app", "perm": {"permType": "READ", "key": b64("ro")}}),
    ("auth/role/grant", {"name": "app", "perm": {"permType": "WRITE", "key": b64("wo")}}),
    ("auth/role/grant", {"name": "nope", "perm": {"permType": "READ", "key": b64("ro")}}),
    ("auth/role/revoke", {"role": "app", "key": b64("xx")}),
    ("auth/role/revoke", {"role": "nope", "key": b64("xx")}),
    ("auth/role/get", {"role": "app"}),
    ("auth/role/get", {"role": "root"}),
    ("auth/user/grant", {"user": "eve", "role": "app"}),
    ("auth/user/grant", {"user": "eve", "role": "app"}),
    ("auth/user/get", {"name": "eve"}),
    ("auth/user/list", {}),
    ("lease/grant", {"TTL": 100, "ID": LEASE}),
    ("kv/put", {"key": b64("locked"), "lease": LEASE}),
]
#: Then: as nobody, as eve, and as root.
AFTER: list[tuple[str, dict[str, Any]]] = [
    ("auth/authenticate", {"name": "root", "password": "x"}),
    ("auth/authenticate", {"name": "nope", "password": "x"}),
    ("auth/authenticate", {"name": "", "password": ""}),
    ("auth/authenticate", {"name": "eve", "password": "eve"}),
    ("auth/enable", {}),
    ("kv/range", {"key": b64("app/x")}),
    ("kv/range", {"key": b64("app/x"), "serializable": True}),
    ("kv/range", APP),
    ("kv/range", {**APP, "range_end": b64("app1")}),
    ("kv/range", {"key": b64("locked")}),
    ("kv/range", {}),
    ("kv/put", {"key": b64("app/x")}),
    ("kv/put", {"key": b64("ro")}),
    ("kv/put", {"key": b64("wo")}),
    ("kv/put", {"key": b64("wo"), "prev_kv": True}),
    ("kv/put", {"key": b64("app/x"), "lease": LEASE}),
    ("kv/put", {}),
    ("kv/deleterange", {"key": b64("app/x")}),
    ("kv/deleterange", {"key": b64("wo"), "prev_kv": True}),
    ("kv/deleterange", {"key": b64("locked")}),
    ("kv/txn", {"compare": [{"key": b64("locked"), "target": "VERSION", "version": 5}]}),
    ("kv/txn", {"success": [{"request_put": {"key": b64("locked")}}]}),
    ("kv/txn", {"success": [{"request_put": {"key": b64("app/y")}}]}),
    ("lease/revoke", {"ID": LEASE}),
    ("auth/user/get", {"name": "eve"}),
    ("auth/user/get", {"name": "root"}),
    ("auth/user/list", {}),
    ("auth/user/changepw", {"name": "nope", "password": "e"}),
    ("auth/role/get", {"role": "app"}),
    ("auth/role/get", {"role": "root"}),
]
#: As nobody, and as eve.
LOCKS: list[tuple[str, dict[str, Any]]] = [
    ("lock/lock", {"name": b64("locked")}),
    ("lock/unlock", {"key": b64("locked")}),
    ("election/leader", {"name": b64("locked")}),
    ("election/campaign", {"name": b64("locked")}),
]
#: At last.
AS_ROOT: list[tuple[str, dict[str, Any]]] = [
    ("auth/user/delete", {"name": "root"}),
    ("auth/user/revoke", {"name": "root", "role": "root"}),
    ("auth/role/delete", {"role": "root"}),
    ("auth/role/revoke", {"role": "app", **APP}),
    ("auth/role/get", {"role": "app"}),
    ("auth/role/delete", {"role": "app"}),
    ("auth/user/get", {"name": "eve"}),
    ("auth/user/delete", {"name": "eve"}),
]


@extended
class BesideEtcdTests(SynchronousTestCase):
    """The same requests to both."""

    def test_alike(self) -> None:
        ours = Ours(self)
        with etcd() as address:
            theirs = Theirs(address)
            theirs.ask("auth/role/add", {"name": "root"}, OPEN)
            for side in (ours, theirs):
                side.ask("auth/user/add", {"name": "root", "password": "root"}, OPEN)
                side.ask("auth/user/grant", {"user": "root", "role": "root"}, OPEN)
            ours.ask("auth/user/delete", {"name": "admin"}, OPEN)
            self.compare(ours, theirs, BEFORE, OPEN)
            theirs.ask("auth/enable", {}, OPEN)
            for auth in (NOBODY, EVE, ROOT):
                self.compare(ours, theirs, AFTER if auth is ROOT else AFTER + LOCKS, auth)
            self.compare(ours, theirs, AS_ROOT, ROOT)

    def compare(
        self, ours: Ours, theirs: Theirs, requests: list[tuple[str, dict[str, Any]]], auth: AuthContext
    ) -> None:
        differences = []
        for path, body in requests:
            one, other = (common(side.ask(path, body, auth)) for side in (ours, theirs))
            if one != other:
                differences.append(f"{auth}: {path} {body}\n  ours: {one}\n  etcd: {other}")
        self.assertEqual(differences, [], "\n".join(differences))


class RightsTests(SynchronousTestCase):
    """Every call, with somebody who has no role."""

    def setUp(self) -> None:
        self.ours = Ours(self)
        self.ours.ask("auth/user/add", {"name": "eve"}, OPEN)
        self.ours.driver.submit("kv", encode_command(GrantLease(LEASE, 60)))
        self.ours.driver.submit("kv", encode_command(PutOp(b"k", b"", LEASE)))

    def test_every_call(self) -> None:
        """It is denied, but for those that need nothing."""
        free = {path for path, method in UNARY.items() if method.need is NOTHING}
        self.assertEqual(
            free, {"/etcdserverpb.Auth/AuthStatus", "/etcdserverpb.Auth/Authenticate", "/grpc.health.v1.Health/Check"}
        )
        for path in (self.ours.methods.keys() & UNARY.keys()) - free:
            method = self.ours.methods[path]
            fields = method.request.DESCRIPTOR.fields_by_name
            request = method.request(**({"key": b"k"} if "key" in fields else {}))
            for auth, said in ((EVE, DENIED), (NOBODY, UNNAMED)):
                code = 2 if path.startswith("/v3") else said[0]
                self.assertEqual(self.ours.call(method, request, auth), (code, said[1]), path)

    def test_transaction_in_a_transaction(self) -> None:
        """It is looked into, too, which etcd 3.4 does not do."""
        self.ours.ask("auth/role/add", {"name": "j"}, OPEN)
        self.ours.ask("auth/role/grant", {"name": "j", "perm": {"key": b64("j"), "permType": "READWRITE"}}, OPEN)
        self.ours.ask("auth/user/grant", {"user": "eve", "role": "j"}, OPEN)
        for key, is_denied in (("j", False), ("k", True)):
            inner = {"request_txn": {"failure": [{"request_range": {"key": b64(key)}}]}}
            self.assertEqual(self.ours.ask("kv/txn", {"success": [inner]}, EVE) == DENIED, is_denied)

    def stream(self, path: str, message: Any, auth: AuthContext) -> list[Any]:
        """What comes of a message on a stream: answers, and how it ends."""
        said: list[Any] = []
        stream = SimpleNamespace(caller=CallInfo({}, "", auth), is_full=False, send=said.append, end=said.append)
        try:
            receiver = self.ours.methods[path].open(stream)
            self.addCleanup(receiver.lost)
            receiver.received(message)
        except CallError as error:
            said.append(error)
        return said

    def test_streams(self) -> None:
        """Each has its message here."""
        keep = LeaseKeepAliveRequest(ID=LEASE)
        messages = {
            "/etcdserverpb.Watch/Watch": WatchRequest(create_request={"key": b"k"}),
            "/etcdserverpb.Lease/LeaseKeepAlive": keep,
            "/etcdserverpb.Maintenance/Snapshot": None,
            "/v3electionpb.Election/Observe": LeaderRequest(name=b"k"),
        }
        self.assertEqual(set(messages), self.ours.methods.keys() & STREAMING.keys())
        for path, message in messages.items():
            [said] = self.stream(path, message, EVE)
            if path.endswith("/Watch"):
                words = "rpc error: code = PermissionDenied desc = etcdserver: permission denied"
                self.assertEqual((said.watch_id, said.canceled, said.cancel_reason), (-1, True, words))
            else:
                self.assertEqual((int(said.code), said.message), DENIED, path)
        self.ours.ask("auth/role/add", {"name": "j"}, OPEN)
        self.ours.ask("auth/role/grant", {"name": "j", "perm": {"key": b64("j"), "permType": "READWRITE"}}, OPEN)
        self.ours.ask("auth/user/grant", {"user": "eve", "role": "j"}, OPEN)
        [said] = self.stream("/etcdserverpb.Lease/LeaseKeepAlive", keep, EVE)
        self.assertEqual(said.message, DENIED[1])

    def test_streams_end(self) -> None:
        """A watch ends with the right to read its keys, and so does whoever observes an election."""
        self.ours.ask("auth/user/grant", {"user": "eve", "role": "read"}, OPEN)
        said = self.stream("/etcdserverpb.Watch/Watch", WatchRequest(create_request={"key": b"k"}), EVE)
        observed = self.stream("/v3electionpb.Election/Observe", LeaderRequest(name=b"k"), EVE)
        self.ours.ask("auth/user/grant", {"user": "eve", "role": "write"}, OPEN)
        self.ours.ask("auth/user/revoke", {"name": "eve", "role": "read"}, OPEN)
        self.ours.driver.submit("kv", encode_command(PutOp(b"k", b"")))
        self.ours.ask("auth/user/revoke", {"name": "eve", "role": "write"}, OPEN)
        self.ours.driver.submit("kv", encode_command(PutOp(b"k", b"")))
        self.assertEqual([(each.canceled, len(each.events)) for each in said], [(False, 0), (False, 1), (True, 0)])
        self.assertEqual([each.message for each in observed], [DENIED[1]])

    def test_security_decides(self) -> None:
        """Whether users are asked who they are is in the configuration."""
        self.assertIn("'security:' in the configuration", self.ours.ask("auth/enable", {}, OPEN)[1])
        self.assertIn(
            "'security:' in the configuration", self.ours.ask("auth/disable", {}, AuthContext(Trust.NAMED, "admin"))[1]
        )
        self.assertNotIn("enabled", self.ours.ask("auth/status", {}, OPEN))
        self.assertTrue(self.ours.ask("auth/status", {}, NOBODY)["enabled"])
