"""Tests of etcd requests whose evaluation or response takes several reactor turns."""

from typing import Any

from twisted.trial import unittest

from tests.api.etcd.stored import StoredClient, StoredSide
from txvbcast.api.etcd import ranges
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.api.grpc import json_codec
from txvbcast.kv import executor, past
from txvbcast.runtime.steps import finish

KEYS = [b"k%02d" % number for number in range(30)]
ALL = {"key": b"k", "range_end": b"l"}


class LargeTransactionTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(executor, "STEP_KEYS", 4)
        self.patch(past, "STEP_EVENTS", 4)
        self.patch(ranges, "CHUNK_KEYS", 4)
        self.side = StoredSide()
        self.client = StoredClient(self.side)
        for key in KEYS:
            self.ask("Put", key=key, value=b"v")
        self.pauses = 0
        call_later = self.side.clock.callLater

        def counted(delay_s: float, *args: Any) -> Any:
            self.pauses += not delay_s
            return call_later(delay_s, *args)

        self.patch(self.side.clock, "callLater", counted)

    def ask(self, method: str, **request: Any) -> Any:
        path = f"/etcdserverpb.KV/{method}"
        stream = self.client.call(path, UNARY[path].request(**request))
        self.side.clock.advance(0)
        self.client.pump()
        (response,) = self.client.messages(stream, UNARY[path].response)
        return response

    def test_read_only_comparison(self) -> None:
        response = self.ask("Txn", compare=[{**ALL, "version": 1}], success=[{"request_range": {"key": b"k07"}}])
        self.assertEqual((response.succeeded, response.responses[0].response_range.count), (True, 1))
        self.assertGreater(self.pauses, 5)

    def test_delete_with_previous_values(self) -> None:
        response = self.ask("DeleteRange", **ALL, prev_kv=True)
        self.assertEqual((response.deleted, [each.key for each in response.prev_kvs]), (len(KEYS), KEYS))
        self.assertEqual(response.header.revision, self.side.store.revision)
        self.assertGreater(self.pauses, 5)

    def test_transaction_reads_the_range_that_it_then_deletes(self) -> None:
        operations = [{"request_range": ALL}, {"request_delete_range": {**ALL, "prev_kv": True}}]
        response = self.ask("Txn", success=operations)
        read, deleted = response.responses
        self.patch(json_codec, "STEP_ITEMS", 4)
        self.assertEqual(finish(json_codec.encode_in_steps(response)), json_codec.encode(response))
        self.assertGreater(len(list(json_codec.encode_in_steps(response))), 10)
        self.assertEqual([each.key for each in read.response_range.kvs], KEYS)
        self.assertEqual([each.key for each in deleted.response_delete_range.prev_kvs], KEYS)
        self.assertGreater(self.pauses, 10)
