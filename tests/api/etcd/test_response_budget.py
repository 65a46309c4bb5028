"""Large responses on different connections share one memory budget."""

import json
from functools import partial
from typing import Any

from h2.settings import SettingCodes
from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc import in_memory_port
from txvbcast.api.etcd import lease, ranges, server
from txvbcast.api.etcd.proto.messages import (
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from txvbcast.api.grpc import dispatch, json_codec
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.response_budget import STALL_S, ResponseBudget
from txvbcast.wire.messages import LeaseTime

ALL = {"key": b"\0", "range_end": b"\0"}
KEYS, VALUE_BYTES = 40, 10_000
LISTING_BYTES = KEYS * VALUE_BYTES


class BudgetTests(SynchronousTestCase):
    """A listing is larger than the budget, and the client does not read until it is told to."""

    def setUp(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", LISTING_BYTES // 2)
        self.patch(ranges, "CHUNK_KEYS", 2)
        self.patch(dispatch, "PIECE_BYTES", 2 * VALUE_BYTES)
        self.patch(server, "ResponseBudget", self.make_budget)
        self.side = StoredSide()
        self.client = StoredClient(self.side, 65_535)
        for number in range(KEYS):
            self.client.ask(in_memory_port.PUT, key=b"%d" % number, value=bytes(VALUE_BYTES))
        self.client.acknowledges = False

    def make_budget(self, clock: Any) -> ResponseBudget:
        self.budget = ResponseBudget(clock)
        return self.budget

    def list(self) -> int:
        return self.client.call(in_memory_port.RANGE, RangeRequest(**ALL))

    def read(self, *streams: int) -> None:
        for stream in (None, *streams):
            self.client.h2.increment_flow_control_window(1 << 24, stream)
        self.client.pump()

    def assert_released(self) -> None:
        self.assertEqual((self.budget.used_bytes, self.side.clock.getDelayedCalls()), (0, []))

    def test_listings_wait_for_memory_and_are_all_answered(self) -> None:
        streams = [self.list() for _ in range(6)]
        self.assertLess(self.budget.used_bytes, 1.5 * LISTING_BYTES)
        self.read(*streams)
        self.assertEqual([len(self.client.messages(each, RangeResponse)[0].kvs) for each in streams], [KEYS] * 6)
        self.assert_released()

    def test_small_responses_do_not_wait(self) -> None:
        self.patch(ranges, "ROWS_AT_ONCE", 5)
        self.list()
        self.read()
        self.assertEqual(self.client.ask(in_memory_port.RANGE, **ALL, count_only=True).count, KEYS)
        self.assertEqual(self.client.ask(in_memory_port.RANGE, key=b"1").count, 1)

    def test_transaction_with_a_large_range_waits_and_sees_its_own_revision(self) -> None:
        first = self.list()
        request = TxnRequest(success=[{"request_put": {"key": b"x"}}, {"request_range": ALL}])
        stream = self.client.call(in_memory_port.TXN, request)
        self.read(stream)
        self.client.ask(in_memory_port.DELETE, **ALL)
        self.assertIsNone(self.client.status(stream))
        self.read(first)
        [response] = self.client.messages(stream, TxnResponse)
        self.assertEqual(len(response.responses[1].response_range.kvs), KEYS + 1)
        self.assert_released()

    def test_transaction_with_many_single_keys_waits(self) -> None:
        keys = [b"%d" % number for number in range(KEYS)]
        first = self.list()
        gets = TxnRequest(success=[{"request_range": {"key": key}} for key in keys])
        puts = TxnRequest(success=[{"request_put": {"key": key, "prev_kv": True}} for key in keys])
        streams = [self.client.call(in_memory_port.TXN, request) for request in (gets, puts)]
        self.read(*streams)
        self.assertEqual([self.client.status(each) for each in streams], [None, None])
        self.read(first)
        for stream in streams:
            [response] = self.client.messages(stream, TxnResponse)
            self.assertGreater(response.ByteSize(), LISTING_BYTES)
        self.assert_released()

    def test_many_keys_of_a_lease_wait(self) -> None:
        self.patch(lease, "RUN_KEYS", 2)
        self.patch(self.side.driver.leases, "look_up", lambda lease: succeed(LeaseTime(60, 1000)))
        keys = [b"%d" % number + bytes(VALUE_BYTES) for number in range(KEYS)]
        self.client.acknowledges = True
        self.client.ask("/etcdserverpb.Lease/LeaseGrant", ID=7, TTL=60)
        for key in keys:
            self.client.ask(in_memory_port.PUT, key=key, lease=7)
        self.client.acknowledges = False
        first = self.list()
        stream = self.client.call("/etcdserverpb.Lease/LeaseTimeToLive", LeaseTimeToLiveRequest(ID=7, keys=True))
        self.read(stream)
        self.assertIsNone(self.client.status(stream))
        self.read(first)
        [response] = self.client.messages(stream, LeaseTimeToLiveResponse)
        self.assertEqual((response.ID, response.grantedTTL, sorted(response.keys)), (7, 60, sorted(keys)))
        self.assert_released()

    def test_unread_response_is_reset_only_when_another_waits(self) -> None:
        first = self.list()
        self.side.clock.advance(10 * STALL_S)
        second = self.list()
        self.assertIsNone(self.client.reset_code(first))
        self.side.clock.advance(STALL_S)
        self.read(second)
        self.assertEqual((self.client.reset_code(first), self.client.status(second)), (11, (0, "")))
        self.assert_released()

    def largest_turn_bytes(self, begin: Any) -> int:
        """Call ``begin``, and return the most that is written to a client with room for everything in one turn."""
        clock, transport, written = self.side.clock, self.side.transport, [0]
        later = clock.callLater

        def in_new_turn(call: Any, *args: Any) -> None:
            written.append(0)
            call(*args)

        def count(write: Any, data: Any) -> None:
            written[-1] += len(data if isinstance(data, bytes) else b"".join(data))
            write(data)

        self.patch(clock, "callLater", lambda delay_s, call, *args: later(delay_s, in_new_turn, call, *args))
        for name in ("write", "writeSequence"):
            self.patch(transport, name, partial(count, getattr(transport, name)))
        begin()
        self.assertGreater(sum(written), LISTING_BYTES)
        return max(written)

    def test_listing_is_sent_in_bounded_steps(self) -> None:
        self.read()
        self.client.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 1 << 24})
        self.assertLess(self.largest_turn_bytes(self.list), LISTING_BYTES / 4)

    def test_json_listing_is_sent_in_bounded_steps(self) -> None:
        self.side.connect()
        body = json_codec.encode(RangeRequest(**ALL))
        request = b"POST /v3/kv/range HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
        self.assertLess(self.largest_turn_bytes(lambda: self.side.feed(request)), LISTING_BYTES / 4)

    def test_cancelled_calls_release_their_memory(self) -> None:
        for stream in reversed([self.list() for _ in range(3)]):
            self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assert_released()

    def test_json_over_http_1_holds_its_share_until_the_client_reads(self) -> None:
        self.side.connect()
        body, transport = json_codec.encode(RangeRequest(**ALL)), self.side.transport
        write = transport.writeSequence
        self.patch(transport, "writeSequence", lambda data: (write(data), transport.producer.pauseProducing()))
        received = self.side.feed(b"POST /v3/kv/range HTTP/1.1\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        self.patch(transport, "writeSequence", write)
        self.assertGreater(self.budget.used_bytes, LISTING_BYTES)
        transport.producer.resumeProducing()
        self.side.clock.advance(0)
        lines = (received + self.side.drain()).partition(b"\r\n\r\n")[2].split(b"\r\n")
        self.assertEqual((len(json.loads(b"".join(lines[1::2]))["kvs"]), self.budget.used_bytes), (KEYS, 0))
