"""Reads of many keys, in parts, while the store changes."""

from __future__ import annotations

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

ALL = {"key": b"\0", "range_end": b"\0"}


class RangeTests(SynchronousTestCase):
    """A hundred keys."""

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
        """Change the store in each turn, as long as something else is to be done."""
        self.turns += 1
        self.side.driver.submit("kv", self.side.driver.kv.put_payload(f"{self.turns}", b"other"))
        self.side.driver.submit("kv", self.side.driver.kv.delete_payload(f"{99 - self.turns}"))
        if self.side.clock.getDelayedCalls():
            self.side.clock.callLater(0.0, self.disturb)

    def ask(self, way: str, request: dict[str, Any], is_disturbed: bool = False) -> Any:
        """The answer, in either way."""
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
            [answer] = self.client.messages(stream, RangeResponse)
            return answer
        return ParseDict(json.loads(self.client.body(stream)), RangeResponse())

    def test_parts(self) -> None:
        """They make up the answer that a small store would give, as of the revision that it names."""
        requests = [
            ALL | more
            for more in (
                {},
                {"limit": 30},
                {"count_only": True},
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
                answer = self.ask_while_disturbed(way, request)
                wanted = self.ask(way, {"revision": answer.header.revision} | request)
                wanted.header.revision = answer.header.revision
                self.assertEqual(answer, wanted, request)

    def ask_while_disturbed(self, way: str, request: dict[str, Any]) -> Any:
        """The answer when few keys are looked at in a turn, and others are written in each."""
        patches = [
            self.patch(ranges, "ROWS_AT_ONCE", 10),
            self.patch(ranges, "PART_KEYS", 7),
            self.patch(sorted_keys, "RUN_KEYS", 20),
        ]
        self.turns = 0
        answer = self.ask(way, request, is_disturbed=True)
        self.assertGreater(self.turns, 5)
        for patch in patches:
            patch.restore()
        return answer
