"""Tests of chunked range reads while the store is changing."""

import json
import random
from typing import Any

from google.protobuf.json_format import ParseDict
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc import in_memory_port
from txvbcast.api.etcd import ranges
from txvbcast.api.etcd.proto.messages import RangeRequest, RangeResponse
from txvbcast.api.grpc import json_codec
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.kv import sorted_keys
from txvbcast.kv.listing import OpenListing

ALL = {"key": b"\0", "range_end": b"\0"}


class RangeTests(SynchronousTestCase):
    """A store with about a hundred keys."""

    def setUp(self) -> None:
        self.side = StoredSide()
        self.client = StoredClient(self.side)
        rng = random.Random(1)
        for _ in range(200):
            self.put(b"%d" % rng.randrange(100), b"%d" % rng.randrange(10))
        self.turns = 0

    def put(self, key: bytes, value: bytes) -> None:
        self.client.ask(in_memory_port.PUT, key=key, value=value)

    def disturb(self) -> None:
        """Modify the store in every reactor turn, for as long as other work is scheduled."""
        self.turns += 1
        self.side.driver.submit("kv", self.side.driver.kv.put_payload(f"{self.turns}", b"other"))
        self.side.driver.submit("kv", self.side.driver.kv.delete_payload(f"{99 - self.turns}"))
        if self.side.clock.getDelayedCalls():
            self.side.clock.callLater(0.0, self.disturb)

    def ask(self, way: str, request: dict[str, Any], is_disturbed: bool = False) -> Any:
        """Send a range request over gRPC or JSON, and return the response."""
        message = RangeRequest(**request, serializable=True)
        path, kind, data = {
            "grpc": (in_memory_port.RANGE, "application/grpc", with_prefix(message.SerializeToString())),
            "json": ("/v3/kv/range", "application/json", json_codec.encode(message)),
        }[way]
        stream = self.client.begin(path, kind=kind)
        if is_disturbed:
            self.side.clock.callLater(0.0, self.disturb)
        self.client.send(stream, data)
        if way == "grpc":
            [response] = self.client.messages(stream, RangeResponse)
            return response
        return ParseDict(json.loads(self.client.body(stream)), RangeResponse())

    def test_chunked_response_equals_an_unchunked_read_at_its_revision(self) -> None:
        requests = [
            ALL | more
            for more in (
                {},
                {"limit": 30},
                {"keys_only": True, "limit": 99},
                {"sort_order": 2},
                {"sort_target": 4},
                {"sort_target": 4, "limit": 30},
                {"sort_target": 3, "sort_order": 2, "limit": 30},
                {"min_mod_revision": 50, "limit": 30},
                {"max_create_revision": 60},
                {"revision": 100, "sort_target": 1, "sort_order": 2},
            )
        ]
        for request in requests:
            for way in ("grpc", "json"):
                response = self.ask_while_disturbed(way, request)
                expected = self.ask(way, {"revision": response.header.revision} | request)
                expected.header.revision = response.header.revision
                self.assertEqual(response, expected, request)

    def test_range_in_key_order_reads_only_the_keys_that_it_returns(self) -> None:
        keys = [each.key for each in self.ask("grpc", ALL).kvs]
        read, rows = [], OpenListing.rows
        self.patch(OpenListing, "rows", lambda *given: (read.append(row) or row for row in rows(*given)))
        for request, expected in (
            ({"count_only": True}, []),
            ({"limit": 3}, keys[:3]),
            ({"limit": 3, "sort_order": RangeRequest.ASCEND}, keys[:3]),
            ({"limit": 3, "sort_order": RangeRequest.DESCEND}, keys[:-4:-1]),
        ):
            read.clear()
            response = self.ask("grpc", ALL | request)
            self.assertEqual([each.key for each in response.kvs], expected)
            self.assertEqual((response.count, response.more, len(read)), (len(keys), bool(expected), len(expected)))

    def ask_while_disturbed(self, way: str, request: dict[str, Any]) -> Any:
        """Read with small chunks, while other keys are written in every reactor turn."""
        patches = [
            self.patch(ranges, "ROWS_AT_ONCE", 10),
            self.patch(ranges, "CHUNK_KEYS", 7),
            self.patch(sorted_keys, "RUN_KEYS", 20),
        ]
        self.turns = 0
        response = self.ask(way, request, is_disturbed=True)
        self.assertGreater(self.turns, 5)
        for patch in patches:
            patch.restore()
        return response
