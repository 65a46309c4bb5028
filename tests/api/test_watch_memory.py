"""On all ports, large watch responses take their memory from the node's budget."""

import json
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.test.requesthelper import DummyChannel

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.grpc.http1_case import parse_responses, request
from tests.api.grpc.in_memory_port import WATCH
from tests.api.http.test_kv_watch import seqs
from tests.api.native.native_case import FACTS, HELLO
from tests.api.test_response_budget import LARGE, Socket, fill, stored_node
from txvbcast.api.etcd import server, watch
from txvbcast.api.etcd.proto.messages import WatchRequest
from txvbcast.api.grpc.framing import with_prefix as framed
from txvbcast.api.http.kv_watch import KeyWatch
from txvbcast.api.http.site import ApiRequest
from txvbcast.api.listeners import response_budget
from txvbcast.api.listeners.response_budget import STALL_S, ResponseBudget
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.runtime import pacer
from txvbcast.wire import client_messages as m
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv_operations import Command, Compact, DeleteRangeOp, PutOp, TxnCommand, encode_command

KEYS, VALUE_BYTES = 41, 10_000
REVISION_BYTES = KEYS * VALUE_BYTES
PUTS = TxnCommand(tuple(PutOp(b"k%d" % number, bytes(VALUE_BYTES)) for number in range(KEYS)))
DELETE = DeleteRangeOp(b"k", b"l")


class EtcdTests(SynchronousTestCase):
    """A revision is larger than the budget, and the client does not read until it is told to."""

    def setUp(self) -> None:
        self.patch(response_budget, "BUDGET_BYTES", REVISION_BYTES // 2)
        self.patch(watch_cursor, "BYTES_AT_ONCE", 5 * VALUE_BYTES)
        self.patch(watch, "FRAGMENT_BYTES", 15 * VALUE_BYTES)
        self.patch(server, "ResponseBudget", self.make_budget)
        self.side = StoredSide()
        self.client = StoredClient(self.side, 65_535)
        self.client.acknowledges = False
        self.read(None)
        self.apply(PUTS)

    def make_budget(self, clock: Any) -> ResponseBudget:
        self.budget = ResponseBudget(clock)
        return self.budget

    def apply(self, *commands: Command) -> None:
        for command in commands:
            self.side.driver.submit("kv", encode_command(command))
        self.client.pump()

    def watch(self, stream: int = 0, **options: Any) -> int:
        stream = stream or self.client.begin(WATCH)
        message = WatchRequest(create_request={"key": b"k", "range_end": b"l", "prev_kv": True, **options})
        self.client.send(stream, framed(message.SerializeToString()), ends=False)
        return stream

    def read(self, *streams: int | None, size_bytes: int = 1 << 24) -> None:
        for stream in streams:
            self.client.h2.increment_flow_control_window(size_bytes, stream)
        self.client.pump()

    def responses(self, stream: int) -> list[Any]:
        return [each for each in self.client.take_responses(WATCH, stream) if not each.created]

    def counts(self, stream: int) -> list[int]:
        return [len(each.events) for each in self.responses(stream)]

    def check_turns(self, command: Command, counts: list[int], **options: Any) -> None:
        streams = [self.watch(**options) for _ in range(4)]
        self.apply(command)
        self.assertApproximates(self.budget.used_bytes, REVISION_BYTES, REVISION_BYTES / 2)
        self.read(*streams[1:])
        self.assertEqual([self.counts(each) for each in streams[1:]], [[]] * 3)
        self.read(streams[0])
        self.assertEqual(([self.counts(each) for each in streams], self.budget.used_bytes), ([counts] * 4, 0))

    def test_watchers_of_a_large_revision_take_turns(self) -> None:
        self.check_turns(DELETE, [KEYS])

    def test_watchers_that_accept_fragments_take_turns(self) -> None:
        self.check_turns(DELETE, [14, 14, 13], fragment=True)

    def test_watchers_of_a_large_value_take_turns(self) -> None:
        self.check_turns(PutOp(b"k", bytes(REVISION_BYTES)), [1])

    def test_fragments_of_two_watches_are_not_interleaved(self) -> None:
        stream = self.watch(self.watch(fragment=True), fragment=True)
        self.apply(DELETE)
        self.read(stream)
        self.assertEqual([each.watch_id for each in self.responses(stream)], [0, 0, 0, 1, 1, 1])

    def test_consecutive_large_revisions_have_separate_responses(self) -> None:
        self.read(stream := self.watch())
        self.apply(DELETE, PUTS, DELETE)
        self.assertEqual(self.counts(stream), [KEYS] * 3)

    def test_small_responses_to_a_large_revision_do_not_wait(self) -> None:
        fill(self.budget)
        streams = self.watch(prev_kv=False), self.watch(key=b"k7", range_end=b"")
        self.apply(DELETE)
        self.assertEqual([self.counts(each) for each in streams], [[KEYS], [1]])

    def test_stalled_watchers_of_many_small_revisions_take_nothing_from_the_budget(self) -> None:
        stalled, reading = [self.watch(start_revision=3) for _ in range(4)], self.watch(start_revision=3)
        self.patch(watch_cursor, "BYTES_AT_ONCE", 100 * VALUE_BYTES)
        self.patch(pacer, "WORK_PER_TURN", 1)  # the revisions wait for the node, which combines them
        self.apply(*[PutOp(b"k0", bytes(VALUE_BYTES))] * 100)
        stalled.append(self.watch(start_revision=3))
        self.read(reading)
        self.assertEqual((sum(self.counts(reading)), self.budget.used_bytes), (100, 0))
        self.read(*stalled)
        self.assertEqual([sum(self.counts(each)) for each in stalled], [100] * 5)

    def test_combined_revisions_are_small_responses_even_as_json(self) -> None:
        self.patch(watch_cursor, "BYTES_AT_ONCE", 100 * VALUE_BYTES)
        self.apply(*[PutOp(b"k", bytes(size)) for size in [0] * 1500 + [1000] * 200 + [20_000] * 10])
        self.read(stream := self.watch(range_end=b"", start_revision=3))  # its batches are too large to share
        self.assertLessEqual(max(each.ByteSize() for each in self.responses(stream)), response_budget.SMALL_BYTES)
        self.side.connect()
        body = b'{"create_request": {"key": "aw==", "start_revision": 3, "prev_kv": true}}'
        [(_, _, lines)] = parse_responses(self.side.feed(request("/v3/watch", body)))
        self.assertEqual(sum(len(json.loads(line)["result"].get("events", ())) for line in lines.splitlines()), 1710)
        self.assertLessEqual(max(map(len, lines.splitlines())), response_budget.SMALL_BYTES)

    def test_thousand_small_events_share_a_grpc_response_with_the_latest_revision(self) -> None:
        self.apply(*[PutOp(b"k", b"bar")] * 1001)
        self.read(stream := self.watch(start_revision=3))
        self.assertEqual([(len(each.events), each.header.revision) for each in self.responses(stream)], [(1001, 1003)])

    def test_slow_reader_keeps_its_turn_until_it_stalls(self) -> None:
        slow, other = self.watch(), self.watch()
        self.apply(DELETE)
        self.read(other)
        for _ in range(5):
            self.read(slow, size_bytes=1000)
            self.side.clock.advance(STALL_S / 2)
        self.assertEqual(self.counts(other), [])
        self.side.clock.pump([STALL_S / 2] * 3)
        self.client.pump()
        self.assertEqual((self.counts(other), self.budget.used_bytes), ([KEYS], 0))
        self.assertEqual(self.client.h2.open_outbound_streams, 1)

    def test_cancelled_and_compacted_watches_give_up_their_turns(self) -> None:
        sending, waiting, compacted = (self.watch() for _ in range(3))
        self.apply(DELETE, PutOp(b"a", b""), Compact(4))
        self.read(last := self.watch())
        self.apply(PUTS)
        for stream in (waiting, sending):
            self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assertEqual([each.compact_revision for each in self.responses(compacted)], [4])
        self.assertEqual((self.counts(last), self.budget.used_bytes), ([KEYS], 0))

    def test_stream_that_fails_discards_its_unread_response(self) -> None:
        stream = self.watch()
        self.apply(DELETE)
        self.client.send(stream, framed(b"\xff"), ends=False)
        self.assertEqual((self.client.h2.open_outbound_streams, self.budget.used_bytes), (0, 0))

    def test_json_gateway_sends_a_large_revision_as_one_line(self) -> None:
        self.side.connect()
        body = b'{"create_request": {"key": "aw==", "range_end": "bA==", "start_revision": 2, "watch_id": 5}}'
        [(_, _, lines)] = parse_responses(self.side.feed(request("/v3/watch", body)))
        _, result = (json.loads(line)["result"] for line in lines.splitlines())
        self.assertEqual((len(result["events"]), result["watch_id"], result["header"]["revision"]), (KEYS, "5", "2"))


class OtherPortTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node, self.clock = stored_node(), Clock()
        self.budget = ResponseBudget(self.clock)
        self.unread = fill(self.budget)

    def write(self) -> None:
        for key, value in (("large", LARGE), ("small", b"")):
            self.node.submit("kv", self.node.kv.put_payload(key, value))
        self.clock.advance(0)

    def test_large_native_response_waits_and_a_small_one_passes_it(self) -> None:
        connections = ClientConnections(self.node, [self.node.service(self.clock)], FACTS)
        socket, protocol = Socket(), ClientPort(connections, self.clock, responses=self.budget).buildProtocol(None)
        protocol.makeConnection(socket)
        queries = [m.AskChanges(n, "kv", key, self.node.applied + 1) for n, key in enumerate(("large", "small"), 1)]
        protocol.dataReceived(b"".join(map(encode_frame, (HELLO, *queries))))
        self.write()
        self.budget.release(self.unread)
        self.clock.advance(0)
        _, *responses = FrameDecoder(family=CLIENTS).feed(socket.value())
        self.assertEqual(([each.query for each in responses], self.budget.used_bytes), ([2, 1], 0))

    def test_large_http_event_waits_and_holds_memory_until_it_is_read(self) -> None:
        channel = DummyChannel()
        asked = ApiRequest(channel, parsePOSTFormSubmission=False)
        watches = self.node.service(self.clock).watches
        stream = KeyWatch(asked, self.node, watches, with_prefix(b"large"), None, 15.0, self.clock, self.budget)
        asked.clientproto = b"HTTP/1.0"  # no chunk headers between the pieces
        stream.start(follow=True)
        self.write()
        written, write = channel.transport.written, asked.write
        self.assertEqual(seqs(written.getvalue()), [])
        self.patch(asked, "write", lambda data: (write(data), stream.pauseProducing()))
        self.budget.release(self.unread)
        self.clock.advance(0)
        self.assertGreater(self.budget.used_bytes, len(LARGE))
        self.patch(asked, "write", write)
        stream.resumeProducing()
        self.assertEqual((seqs(written.getvalue()), self.budget.used_bytes), ([self.node.applied - 1], 0))
