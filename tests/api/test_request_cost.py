"""A request to the etcd or HTTP port does not cost far more time or memory than its size suggests."""

import gc
import json
from base64 import b64encode
from cProfile import Profile
from pathlib import Path
from typing import Any

import txvbcast
from tests.api.etcd.test_services import ServicesCase
from tests.api.grpc.http1_case import Http1Case, parse_responses
from tests.api.grpc.in_memory_port import PUT, RANGE, TXN
from tests.api.http.http_case import HttpCase
from tests.api.native.native_case import ClientCase, submit
from tests.api.test_response_budget import LARGE, stored_node
from tests.polling import until
from txvbcast.api.etcd.proto.messages import RangeRequest
from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.calls import CallError
from txvbcast.api.http.app import HttpApi
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.response_budget import ResponseBudget
from txvbcast.wire.client_messages import FailureKind
from txvbcast.wire.kv_operations import PutOp, TxnCommand, encode_command
from txvbcast.wire.messages import LEVEL

TOO_MANY = "etcdserver: too many operations in txn request"
COSTLY = encode_command(TxnCommand((PutOp(b"large", None),) * 100))


def nested(operation: Any, *widths: int) -> dict[str, Any]:
    """Return a Txn request with ``widths[n]`` operations at depth ``n``."""
    for width in reversed(widths):
        operation = {"request_txn": {"success": [operation] * width}}
    return operation["request_txn"]


class JsonTests(Http1Case):
    def error(self, path: str, body: bytes) -> str:
        return json.loads(self.fetch(path, body)[2]).get("message", "")

    def test_long_list_is_rejected_before_its_items_are_converted(self) -> None:
        for name in ("compare", "success", "failure"):
            self.assertIn("must be a JSON object", self.error("/v3/kv/txn", json.dumps({name: [0] * 128}).encode()))
            self.assertEqual(self.error("/v3/kv/txn", json.dumps({name: [0] * 129}).encode()), TOO_MANY)

    def test_items_of_all_lists_and_messages_are_limited_together(self) -> None:
        self.patch(json_codec, "ITEMS_MAX", 100)
        self.assertEqual(self.error("/v3/kv/txn", json.dumps(nested({}, 10, 10)).encode()), TOO_MANY)
        self.assertEqual(self.error("/v3/kv/txn", b'{"success": [' + b"{}," * 201 + b"never parsed"), TOO_MANY)
        for body in (b"{}" * 101, json.dumps({"create_request": {"filters": [0] * 60}}).encode() * 2):
            self.assertIn("more than 100 messages and list items", self.error("/v3/watch", body))

    def test_body_that_is_rejected_unread_is_reported_with_its_declared_size(self) -> None:
        head = b"POST /v3/kv/put HTTP/1.1\r\nHost: node\r\nContent-Length: 10000000\r\n\r\n"
        [(_, _, body)] = parse_responses(self.side.feed(head))
        self.assertIn(b"(10000000 vs. 6000)", body)


class EtcdTests(ServicesCase):
    def test_nested_operations_are_limited_together(self) -> None:
        read = {"request_range": {"key": b"k"}}
        self.assertEqual(len(self.ask(TXN, **nested(read, 20, 20)).responses), 20)
        self.assertTrue(self.ask(TXN, **nested(read, 30, 30, 30)) == (3, TOO_MANY))

    def test_rejected_calls_are_freed_without_the_garbage_collector(self) -> None:
        def kept() -> int:
            return sum(type(each) is CallError for each in gc.get_objects(generation=0))

        gc.disable()
        self.addCleanup(gc.enable)
        before = kept()
        for path, request, code in (
            (PUT, {"value": b"v"}, 3),
            (PUT, {"key": b"k", "lease": 7}, 5),
            (TXN, {"success": [{}]}, 3),
            ("/v3electionpb.Election/Campaign", {"name": b"n", "lease": 7}, 2),
            ("/v3electionpb.Election/Leader", {"name": b"n"}, 2),
            ("/etcdserverpb.Cluster/MemberAdd", {}, 12),
        ):
            self.assertEqual((self.ask(path, **request)[0], kept()), (code, before), path)

    def test_transaction_may_read_the_whole_store_twice_but_not_many_times(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", 1000)
        self.ask(PUT, key=b"k", value=bytes(5000))
        read, count = ({"request_range": {"key": b"k", "count_only": only}} for only in (False, True))
        self.assertEqual(len(self.ask(TXN, success=[read, read] + [count] * 100).responses), 102)
        code, message = self.ask(TXN, **nested(read, 2, 2))
        self.assertEqual((code, "reads the same keys too often" in message), (8, True))


class CallCountTests(ServicesCase):
    """A single request runs mostly cold code, so its CPU time follows its number of Python calls."""

    def calls(self, path: str, **request: Any) -> int:
        """Count the package's calls from the first HTTP/2 frame to the response, on a node that commits at once."""
        for _ in range(2):  # fills the caches of header fields
            self.ask(path)
        with Profile() as profile:
            self.assertTrue(self.ask(path, **request).header.revision)
        package = str(Path(txvbcast.__file__).parent)
        own = [each for each in profile.getstats() if getattr(each.code, "co_filename", "").startswith(package)]
        return sum(each.callcount for each in own)

    def test_get_stays_within_its_limit(self) -> None:
        self.ask(PUT, key=b"k")
        self.assertLessEqual(self.calls(RANGE, key=b"k"), 108)

    def test_create_stays_within_its_limit(self) -> None:
        compare, put = {"key": b"k", "target": "MOD"}, {"request_put": {"key": b"k"}}
        self.assertLessEqual(self.calls(TXN, compare=[compare], success=[put]), 160)


class ResponseTimerTests(ServicesCase):
    def is_sent_at_once(self, count: int) -> bool:
        """Confirm ``count`` reads, and return whether a response is written before the end of the reactor turn."""
        self.driver.holding = []
        streams = [self.client.call(RANGE, RangeRequest(key=b"k")) for _ in range(count)]
        for barrier in self.driver.holding:
            barrier.callback(1)
        is_sent = bool(self.side.transport.value())
        self.client.pump()
        self.assertEqual([self.client.status(each) for each in streams], [(0, "")] * count)
        return is_sent

    def test_lone_response_is_sent_at_once_and_several_share_a_write(self) -> None:
        self.assertEqual([self.is_sent_at_once(count) for count in (1, 2)], [True, False])


class NativeTests(ClientCase):
    async def test_command_above_the_limit_of_its_entry_is_reported_as_aborted(self) -> None:
        self.node.kv.on_level(LEVEL, 1)
        self.node.submit("kv", encode_command(PutOp(b"large", LARGE)))
        failed = await self.ask(await self.welcomed(), submit(1, COSTLY, rm="kv"))
        self.assertEqual((failed.kind, "too often" in failed.reason), (FailureKind.ABORTED, True))


class HttpTests(HttpCase):
    def make(self) -> HttpApi:
        self.node, self.budget = stored_node(), ResponseBudget(self.clock)
        self.node.kv.on_level(LEVEL, 1)
        return HttpApi(self.node, 1, self.clock, self.node.service(self.clock), responses=self.budget)

    async def test_command_above_the_limit_of_its_entry_is_reported_as_aborted(self) -> None:
        code, problem, _ = await self.ask("POST", "/v1/tx", {"rm": "kv", "payload_b64": b64encode(COSTLY).decode()})
        self.assertEqual((code, "too often" in problem["detail"]), (409, True))

    async def test_many_large_results_are_encoded_one_at_a_time(self) -> None:
        used, charge = [], self.budget.charge
        self.patch(self.budget, "charge", lambda *given: (charge(*given), used.append(self.budget.used_bytes)))
        _, one, _ = await self.ask("POST", "/v1/kv", {"then": [{"get": "large"}]})
        await until(lambda: not self.budget.used_bytes)
        _, many, _ = await self.ask("POST", "/v1/kv", {"then": [{"get": "large"}] * 70})
        self.assertTrue(many == {**one, "results": one["results"] * 70})
        self.assertLess(max(used), 2 * len(LARGE))
        await until(lambda: not self.budget.used_bytes)
