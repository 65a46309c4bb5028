"""RangeStream returns what Range returns, in several messages, and a slow reader harms no other client."""

import gc
import sys
import tracemalloc
from copy import copy
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc.in_memory_port import COMPACT, DELETE, PUT, RANGE
from txvbcast.api.etcd import metrics, ranges, rpcs, server
from txvbcast.api.etcd.proto.messages import RangeRequest, RangeResponse, RangeStreamResponse
from txvbcast.api.grpc.calls import Code
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.response_budget import STALL_S, ResponseBudget
from txvbcast.kv import pinned_ranges
from txvbcast.kv.pinned_ranges import CHECK_S
from txvbcast.wire.kv import put_payload

STREAM = rpcs.RANGE_STREAM.path
ALL = {"key": b"\0", "range_end": b"\0"}
KEYS, VALUE_BYTES, WINDOW_BYTES = 40, 20_000, 65_535
LISTING_BYTES = KEYS * VALUE_BYTES
OK = (0, "")


class StreamCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", LISTING_BYTES // 2)
        self.patch(pinned_ranges, "KEPT_BYTES_MAX", LISTING_BYTES // 2)
        self.patch(ranges, "CHUNK_KEYS", 2)
        self.patch(ranges, "ROWS_AT_ONCE", 7)
        self.patch(pinned_ranges, "BLOCK_KEYS", 4)
        self.patch(pinned_ranges, "STEP_KEYS", 7)
        self.patch(server, "ResponseBudget", self.make_budget)
        self.side = StoredSide()
        self.client = StoredClient(self.side, WINDOW_BYTES)
        for number in reversed(range(KEYS)):
            self.client.ask(PUT, key=b"%02d" % number, value=bytes([number]) * VALUE_BYTES)

    def make_budget(self, clock: Any) -> ResponseBudget:
        self.budget = ResponseBudget(clock)
        return self.budget

    def start(self, *fields: tuple[str, str], path: str = STREAM, **request: Any) -> int:
        return self.client.call(path, RangeRequest(**ALL | request), *fields)

    def chunks(self, stream: int) -> list[RangeResponse]:
        return [each.range_response for each in self.client.messages(stream, RangeStreamResponse)]

    def merged(self, stream: int) -> RangeResponse:
        self.assertEqual(self.client.status(stream), OK)
        return RangeResponse.FromString(b"".join(each.SerializeToString() for each in self.chunks(stream)))


class ResultTests(StreamCase):
    def test_messages_merge_into_the_response_of_range_and_only_the_last_has_a_header(self) -> None:
        for options in (
            {},
            *({"limit": limit} for limit in (-1, 1, 2, 7, 14, KEYS - 1, KEYS, KEYS + 1)),
            {"revision": 20},
            {"count_only": True, "limit": 3},
            {"keys_only": True},
            {"serializable": True},
            {"sort_order": RangeRequest.ASCEND},
            {"sort_target": RangeRequest.MOD},
            {"key": b"05", "range_end": b""},
            {"key": b"x"},
        ):
            stream = self.start(**options)
            whole, (*others, last) = self.client.ask(RANGE, **ALL | options), self.chunks(stream)
            self.assertEqual(self.merged(stream), whole, options)
            self.assertEqual(others, [RangeResponse(kvs=each.kvs) for each in others if each.kvs], options)
            self.assertEqual((len(others), bool(last.kvs)), (max(0, len(whole.kvs) - 1) // 2, bool(whole.kvs)))

    def test_invalid_request_fails_as_for_range(self) -> None:
        self.client.ask(COMPACT, revision=10)
        for options in {"key": b""}, {"sort_order": 9}, {"revision": 5}, {"revision": 999}:
            status = self.client.status(self.start(**options))
            self.assertEqual((status, status != OK), (self.client.ask(RANGE, **ALL | options), True))

    def test_sorting_and_filters_are_rejected_as_by_etcd(self) -> None:
        for options, what in (
            ({"sort_order": RangeRequest.DESCEND}, "custom sort orders"),
            ({"sort_order": RangeRequest.ASCEND, "sort_target": RangeRequest.VALUE}, "custom sort orders"),
            *(({f"{end}_{of}_revision": 1}, "revision filters") for end in ("min", "max") for of in ("mod", "create")),
        ):
            expected = Code.UNIMPLEMENTED, f"RangeStream does not support {what}"
            self.assertEqual(self.client.status(self.start(**options)), expected)

    def test_metrics_call_it_a_server_stream(self) -> None:
        (method,) = (each for each in self.side.methods() if each.path == STREAM)
        self.assertEqual(metrics._labels(method), ("server_stream", "etcdserverpb.KV", "RangeStream"))


class StalledReaderTests(StreamCase):
    """A listing is larger than the budget, and the client does not read until it is told to."""

    def setUp(self) -> None:
        super().setUp()
        self.whole = self.client.ask(RANGE, **ALL)
        self.client.h2.increment_flow_control_window(1 << 30)
        self.client.acknowledges = False

    def read(self, stream: int, size_bytes: int = 1 << 24) -> None:
        self.client.h2.increment_flow_control_window(size_bytes, stream)
        self.client.pump()

    def advance(self, *seconds: float) -> None:
        self.side.clock.pump(seconds)
        self.client.pump()

    def assert_released(self) -> None:
        self.assertEqual((self.budget.used_bytes, self.side.clock.getDelayedCalls()), (0, []))

    def compact(self) -> None:
        self.client.ask(COMPACT, revision=self.client.ask(PUT, key=b"other").header.revision)

    def assert_too_slow(self, stream: int) -> None:
        self.read(stream)
        code, message = self.client.status(stream)
        self.assertEqual(code, Code.RESOURCE_EXHAUSTED)
        self.assertIn("was read too slowly", message)

    def test_stream_keeps_its_revision_through_writes_and_a_compaction(self) -> None:
        stream = self.start()
        self.client.ask(DELETE, key=b"25", range_end=b"\0")
        self.client.ask(PUT, key=b"20")
        self.compact()
        self.advance(CHECK_S, 10 * STALL_S)
        self.read(stream)
        self.assertEqual(self.merged(stream), self.whole)
        self.assert_released()

    def test_values_that_were_sent_are_not_kept_and_streams_share_the_others(self) -> None:
        self.patch(ranges, "CHUNK_KEYS", 1)
        self.client.ask(PUT, key=b"1" * 2 * WINDOW_BYTES)  # which stalls a listing of the keys
        reader = self.successResultOf(self.side.driver.service(self.side.clock).reader())
        _, first = next(iter(reader.range(b"00", None)))
        _, last = next(reversed(reader.range(b"00", None)))
        before = [sys.getrefcount(each) for each in (first.value, first, last.value, last)]
        streams = self.start(key=b"00", keys_only=True), self.start(key=b"00")
        after = [sys.getrefcount(each) for each in (first.value, first, last.value, last)]
        self.assertEqual([self.client.status(each) for each in streams], [None, None])
        self.assertEqual([new - old for old, new in zip(before, after, strict=True)], [0, 0, 0, 1])

    def test_keys_only_streams_are_charged_once_for_the_rows_that_they_share(self) -> None:
        self.client.ask(PUT, key=b"\1" * 2 * WINDOW_BYTES)  # which stalls a listing of the keys
        keys, streams = [b"k%03d" % number for number in range(500)], []
        for key in keys:
            self.client.ask(PUT, key=key)
        self.client.ask(DELETE, key=b"00", range_end=b"40")
        for number in range(12):
            streams.append(self.start(keys_only=True))
            for key in keys[::4]:  # so that each stream has other blocks
                self.client.ask(PUT if number % 2 else DELETE, key=key + b"+")
        self.client.ask(DELETE, key=b"k", range_end=b"l")
        self.compact()
        self.advance(2 * CHECK_S, 2 * CHECK_S)
        for stream in streams:
            self.read(stream)
            self.assertLessEqual({*keys}, {each.key for each in self.merged(stream).kvs})
        self.assert_released()

    def test_few_keys_without_their_large_values_do_not_wait_for_the_budget(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", VALUE_BYTES)
        self.start()
        self.assertEqual([each.value for each in self.merged(self.start(keys_only=True)).kvs], [b""] * KEYS)

    def test_slow_reader_delays_nobody(self) -> None:
        slow = self.start()
        while self.client.status(slow) is None:
            self.advance(STALL_S)
            self.read(other := self.start(path=RANGE))
            self.assertEqual(self.client.status(other), OK)
            self.read(slow, WINDOW_BYTES)
        self.assertEqual(self.merged(slow), self.whole)

    def test_hundred_stalled_readers_delay_nobody_and_keep_their_streams_across_a_compaction(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", 100 * 3 * VALUE_BYTES)
        self.patch(pinned_ranges, "KEPT_BYTES_MAX", 2 * LISTING_BYTES)
        streams = [self.start() for _ in range(100)]
        self.client.ask(DELETE, **ALL)
        self.client.ask(PUT, key=b"large", value=bytes(LISTING_BYTES))
        self.compact()
        self.advance(CHECK_S, 10 * STALL_S)
        for path in RANGE, STREAM:
            self.read(other := self.start(path=path))
            self.assertEqual(self.client.status(other), OK)
        for stream in streams:
            self.read(stream)
            self.assertEqual(self.merged(stream), self.whole)
            del self.client.events[stream]
        self.assert_released()

    def test_large_value_is_neither_copied_nor_charged_and_ends_whole(self) -> None:
        self.client.ask(PUT, key=b"00", value=bytes(range(250)) * 4000)
        self.client.ask(PUT, key=b"zz", value=bytes(500_000))
        finished, expired = self.start(), self.start(("grpc-timeout", "5S"))
        self.assertLess(self.budget.used_bytes, 3 * response_budget.SMALL_BYTES)
        self.advance(5)
        self.read(expired)
        self.assertEqual(self.client.status(expired)[0], Code.DEADLINE_EXCEEDED)
        while self.client.status(finished) is None:
            self.read(finished, 100_000)
        self.read(whole := self.start(path=RANGE))
        self.assertEqual([self.merged(finished)], self.client.messages(whole, RangeResponse))
        self.assertEqual(self.chunks(expired), self.chunks(finished)[:1])
        self.assert_released()

    def test_streams_share_their_references_to_unchanged_keys(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", 1 << 24)
        self.patch(pinned_ranges, "BLOCK_KEYS", 64)
        self.patch(pinned_ranges, "STEP_KEYS", 1000)
        for number in range(20_000):
            self.side.driver.submit("kv", put_payload(f"k{number}", ""))
        self.start()
        self.client.ask(PUT, key=b"05+")
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.start()
        ours = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, pinned_ranges.__file__)])
        self.assertLess(sum(each.size for each in ours.traces), 5 * 20_000)

    def test_slowest_stream_is_ended_when_the_overwritten_values_exceed_the_budget(self) -> None:
        halves = {"key": b"00", "range_end": b"20"}, {"key": b"20", "range_end": b"40"}
        slowest, faster, keys = self.start(**halves[0]), self.start(**halves[1]), self.start(keys_only=True)
        self.read(faster, WINDOW_BYTES)
        self.client.ask(DELETE, key=b"00", range_end=b"20")
        self.compact()
        self.advance(2 * CHECK_S, 2 * CHECK_S)
        self.assertEqual(self.budget.used_bytes // (2 * VALUE_BYTES), 2)
        self.client.ask(DELETE, **ALL)
        self.advance(2 * CHECK_S)
        self.assert_too_slow(slowest)
        self.read(faster)
        self.assertEqual([*self.merged(faster).kvs], self.whole.kvs[20:])
        self.assertEqual(len(self.merged(keys).kvs), KEYS)
        self.assert_released()

    def test_overwritten_values_count_only_once_they_have_left_the_key_history(self) -> None:
        first, second = self.start(), self.start()
        self.client.ask(DELETE, **ALL)
        self.advance(2 * CHECK_S)
        self.read(first)
        self.assertEqual(self.merged(first), self.whole)
        self.compact()
        self.advance(2 * CHECK_S)
        self.assert_too_slow(second)
        self.assert_released()

    def test_checks_start_again_after_one_has_ended_the_last_stream(self) -> None:
        for _ in range(2):
            stream = self.start()
            for number in range(KEYS):
                self.client.ask(PUT, key=b"%02d" % number, value=bytes(VALUE_BYTES))
            self.compact()
            self.advance(2 * CHECK_S)
            self.assert_too_slow(stream)
            self.assert_released()

    def test_port_that_is_discarded_with_an_open_stream_logs_no_error(self) -> None:
        self.start()
        self.advance(2 * CHECK_S)
        self.setUp()
        gc.collect()
        gc.collect()  # a Deferred logs its failure when it is freed
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_installed_snapshot_neither_ends_a_stream_nor_leaves_it_with_a_copy(self) -> None:
        kv, stream = self.side.driver.kv, self.start()
        self.compact()
        kv.restore_rows({name: copy(value) for name, value in kv.store.values.items()}, kv.applied_seq)
        value = kv.store.values["39"]
        references = sys.getrefcount(value)
        self.advance(2 * CHECK_S)
        self.assertEqual(sys.getrefcount(value), references + 1)
        self.read(stream)
        self.assertEqual(self.merged(stream), self.whole)

    def test_stalled_reader_is_reset_if_unsent_messages_use_up_the_budget(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", VALUE_BYTES)
        stalled = self.start()
        self.assertEqual(self.merged(self.start(limit=3)).count, KEYS)
        self.read(waiting := self.start())
        self.assertEqual((self.client.reset_code(stalled), self.client.body(waiting)), (None, b""))
        self.advance(STALL_S)
        self.assertEqual((self.client.reset_code(stalled), self.merged(waiting)), (11, self.whole))
        self.assert_released()

    def test_reader_that_takes_a_message_in_small_pieces_is_not_reset(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", VALUE_BYTES)
        slow = self.start()
        waiting = self.start()
        for _ in range(6):
            self.advance(STALL_S / 2)
            self.read(slow, 100)
        self.assertEqual(self.client.body(waiting), b"")
        self.read(slow)
        self.read(waiting)
        self.assertEqual([self.merged(slow), self.merged(waiting)], [self.whole] * 2)

    def test_deadline_ends_a_stream_with_an_error_after_whole_messages(self) -> None:
        stream = self.start(("grpc-timeout", "5S"))
        self.advance(CHECK_S, 5)
        self.assert_released()
        self.read(stream)
        self.assertEqual(self.client.status(stream)[0], Code.DEADLINE_EXCEEDED)
        self.assertEqual([each.HasField("header") for each in self.chunks(stream)], [False, False])

    def test_cancelled_calls_release_their_memory(self) -> None:
        streams = [self.start(), self.start()]
        self.advance(CHECK_S)
        for stream in self.start(), *streams:
            self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assert_released()
