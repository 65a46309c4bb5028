"""The etcd port spreads its work on many watches, streams and connections over reactor turns."""

import json
from collections.abc import Callable
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.test_drain import MovingClient
from tests.api.etcd.test_watch_delivery import DeliveryCase, put
from tests.api.grpc.http1_case import parse_responses, request
from tests.api.grpc.in_memory_port import WATCH, Side
from tests.turns import most_per_turn, turn
from txvbcast.api.etcd import require_leader, watch
from txvbcast.api.grpc import deadlines
from txvbcast.api.grpc.dispatch import ServedStream
from txvbcast.api.http2.connection import CONNECTION_WORK
from txvbcast.config import EtcdConfig
from txvbcast.kv.watches import engine as watches
from txvbcast.runtime import pacer
from txvbcast.wire.kv_operations import Command, Compact, TxnCommand, encode_command

COUNT, PER_TURN = 60, 5


class WatchTests(DeliveryCase):
    """One stream has many watches of one key."""

    def setUp(self) -> None:
        self.patch(pacer, "WORK_PER_TURN", PER_TURN * pacer.SEND_WORK)
        self.patch(watches, "EVENTS_PER_TURN", PER_TURN * pacer.SEND_WORK)
        self.patch(watch, "RESUMED_PER_TURN", PER_TURN)
        super().setUp()
        self.requests = self.record(watch.WatchStream, "received")
        for _ in range(COUNT):
            self.watch(b"a", range_end=b"b", progress_notify=True)
        self.sent = self.record(ServedStream, "send")

    def record(self, owner: Any, name: str) -> list[Any]:
        """Return a list that collects the first argument of each call of a function."""
        calls, original = [], getattr(owner, name)
        self.patch(owner, name, lambda *arguments: (calls.append(arguments[0]), original(*arguments))[1])
        return calls

    def commit(self, *commands: Command) -> None:
        """Apply commands without ending the reactor turn."""
        for command in commands:
            self.driver.submit("kv", encode_command(command))

    def assert_paced(self, calls: list[Any], action: Callable[[], object] = lambda: None) -> None:
        self.assertLess(most_per_turn(self.side.clock, calls.__len__, action), COUNT / 2)
        self.assertGreaterEqual(len(calls), COUNT)

    def check_order(self) -> list[int]:
        """Check that all events arrive, and that progress names exactly the last one. Return the stream's progress."""
        reached, progress = [1] * COUNT, []
        for response in self.responses():
            self.assertFalse(response.canceled)
            for event in response.events:
                reached[response.watch_id] += 1
                self.assertEqual(event.kv.mod_revision, reached[response.watch_id])
            if response.watch_id == -1:
                self.assertEqual(set(reached), {response.header.revision})
                progress.append(response.header.revision)
            elif not response.events:
                self.assertEqual(reached[response.watch_id], response.header.revision)
        self.assertEqual(set(reached), {self.side.store.revision})
        return progress

    def test_burst_is_encoded_once(self) -> None:
        encoded = self.record(watch, "_fill_event")
        self.assert_paced(self.sent, lambda: self.commit(*[put(b"a")] * 10))
        self.check_order()
        self.assertEqual(len(encoded), 10)

    def test_header_of_a_delayed_response_covers_no_later_event(self) -> None:
        self.watch(b"a", range_end=b"b", prev_kv=True)  # its response is encoded last
        self.commit(put(b"a"))
        turn(self.side.clock)
        self.commit(*[put(b"a")] * 4)
        self.side.clock.advance(0)
        own = [response for response in self.responses() if response.watch_id == COUNT]
        self.assertEqual([(each.events[-1].kv.mod_revision, each.header.revision) for each in own], [(2, 2), (6, 6)])

    def test_grpc_and_json_watches_of_one_batch_get_their_own_encoding(self) -> None:
        self.side.connect()
        head = self.side.feed(request("/v3/watch", b'{"create_request": {"key": "YQ==", "range_end": "Yg=="}}'))
        self.commit(TxnCommand(tuple(put(b"a%d" % number) for number in range(9))))
        self.side.clock.advance(0)
        [(_, _, lines)] = parse_responses(head + self.side.drain())
        self.assertEqual(len(json.loads(lines.splitlines()[1])["result"]["events"]), 9)

    def test_burst_that_fills_the_stream_survives_a_compaction(self) -> None:
        self.apply(*[put(b"a", bytes(1000))] * 10, Compact(11))
        self.send(progress_request={})
        self.assertEqual(self.check_order(), [11])

    def test_progress_is_exact_and_does_not_wait_for_writes_to_end(self) -> None:
        self.commit(put(b"a"), put(b"a"))
        self.requests[0].received(watch.WatchRequest(progress_request={}))
        for _ in range(COUNT):
            self.commit(put(b"a"))
            self.side.clock.rightNow += EtcdConfig().progress_interval_s / 5
            turn(self.side.clock)
        [revision] = self.check_order()
        self.assertIn(revision, range(3, COUNT))

    def test_periodic_notifications_are_paced(self) -> None:
        self.side.clock.rightNow += EtcdConfig().progress_interval_s
        self.assert_paced(self.sent)
        self.assertEqual(self.received(), [("progress", 1)] * COUNT)

    def test_drain_is_paced_and_neither_waits_for_costly_events_nor_overtakes_them(self) -> None:
        self.commit(put(b"a"))
        turn(self.side.clock)
        self.commit(*[put(b"a", bytes(100_000))] * 2)
        self.assert_paced(self.sent, self.sent[0].drain)
        self.client.pump()
        status, reached, notified = self.client.status(self.stream), [1] * COUNT, set()
        for response in self.responses():
            reached[response.watch_id] += len(response.events)
            self.assertEqual(response.header.revision, reached[response.watch_id])
            notified |= set() if response.events else {response.watch_id}
        self.assertEqual((status, len(notified)), ((14, "etcdserver: server stopped"), COUNT))
        self.assertLess(max(reached), self.side.store.revision)

    def test_watches_of_a_lost_connection_are_removed_over_several_turns(self) -> None:
        self.assert_paced(self.record(watch.EtcdWatch, "close"), self.side.protocol.connectionLost)

    def test_streams_with_the_same_deadline_are_ended_over_several_turns(self) -> None:
        self.patch(deadlines, "EXPIRED_PER_TURN", PER_TURN)
        for _ in range(COUNT):
            self.client.begin(WATCH, ("grpc-timeout", "1S"))
        self.side.clock.rightNow += 2
        self.assert_paced(self.record(ServedStream, "end"))

    def test_streams_that_require_a_leader_are_ended_over_several_turns(self) -> None:
        for _ in range(COUNT):
            self.client.begin(WATCH, ("hasleader", "true"))
        self.driver.view.master = 0
        self.side.clock.pump([require_leader.POLL_INTERVAL_S] * (require_leader.FAILED_POLLS_MAX - 1))
        self.side.clock.rightNow += require_leader.POLL_INTERVAL_S
        self.assert_paced(self.record(ServedStream, "end"))


class ConnectionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(pacer, "WORK_PER_TURN", PER_TURN * CONNECTION_WORK)
        self.side = Side()
        self.connections = self.side.port.connections
        self.protocols: list[Any] = []

    def connect(self) -> None:
        for _ in range(COUNT):
            self.side.connect()
            MovingClient(self.side)
            self.protocols.append(self.side.protocol)

    def written(self) -> int:
        """Return the number of connections with unread output."""
        return sum(bool(each.transport.value()) for each in self.protocols)

    def assert_paced(self, action: Callable[[], object]) -> None:
        self.assertLessEqual(most_per_turn(self.side.clock, self.written, action), 2 * PER_TURN)
        self.assertEqual(self.written(), COUNT)

    def test_drain_is_paced(self) -> None:
        self.connect()
        self.assert_paced(lambda: self.connections.drain(lambda client: True))
        self.assertEqual(self.connections.clients(), {})

    def test_held_connections_are_released_over_several_turns(self) -> None:
        self.connections.drain(lambda client: True)
        self.connect()
        self.assert_paced(self.connections.resume)

    def test_closing_the_port_is_paced(self) -> None:
        self.connect()
        self.assert_paced(self.side.port.close)

    def test_drain_ends_only_when_it_has_passed_every_connection(self) -> None:
        self.connect()
        draining: list[bool] = []
        self.connections.on_closed = lambda: draining.append(self.connections.is_draining)
        self.connections.drain(lambda client: True)
        for protocol in self.protocols:
            protocol.connectionLost()
        self.side.clock.advance(0)
        self.assertEqual(draining, [True] * COUNT + [False])

    def test_absence_that_ends_during_a_drain_spares_the_remaining_connections(self) -> None:
        self.connect()
        self.connections.drain(lambda client: True)
        self.connections.resume()
        self.side.clock.advance(0)
        self.assertEqual(self.written(), PER_TURN)
