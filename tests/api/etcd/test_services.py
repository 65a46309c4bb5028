"""The services of the etcd interface, where a comparison with etcd does not lead: no master, clients that give up."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.fake_node import FakeNode
from tests.api.grpc import in_memory_port
from txvbcast.api.etcd import lease, watch
from txvbcast.api.etcd.backend import REQUEST_S
from txvbcast.api.etcd.proto.messages import LeaseKeepAliveRequest, LockRequest, WatchRequest
from txvbcast.api.etcd.require_leader import LOOKS_IN_VAIN_MAX, POLL_INTERVAL_S
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown, Overloaded
from txvbcast.interfaces import Tx
from txvbcast.wire.kv_operations import PutOp, encode_command
from txvbcast.wire.messages import MEMBERS_LEVEL, LeaseTime, Mode

LOCK = "/v3lockpb.Lock/Lock"
UNLOCK = "/v3lockpb.Lock/Unlock"
LEADER = "/v3electionpb.Election/Leader"
TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"
LEASES = "/etcdserverpb.Lease/LeaseLeases"
STATUS = "/etcdserverpb.Maintenance/Status"

NO_LEADER = (14, "etcdserver: no leader")
HAS_LEADER = ("hasleader", "true")


class ServicesCase(SynchronousTestCase):
    """A client of one node."""

    def setUp(self) -> None:
        self.side = StoredSide()
        self.driver = self.side.driver
        self.client = StoredClient(self.side)

    def ask(self, path: str, *fields: tuple[str, str], **request: Any) -> Any:
        """The answer to a call, or code and words of what is wrong."""
        return self.client.ask(path, *fields, **request)


class MasterTests(ServicesCase):
    """Without a master, and with one that comes and goes."""

    def setUp(self) -> None:
        super().setUp()
        self.ask(in_memory_port.PUT, key=b"a")

    def lose_master(self) -> None:
        """There is none, and the node waits for one."""
        self.driver.replica.master = 0
        self.driver.holding = []

    def test_write_waits(self) -> None:
        """A node that knows of no master would refuse it at once."""
        self.lose_master()
        stream = self.client.call(in_memory_port.PUT, in_memory_port.put())
        self.assertIsNone(self.client.status(stream))
        [waiting], self.driver.holding = self.driver.holding, None
        waiting.callback(1)
        self.client.pump()
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_failures(self) -> None:
        """What has not been put in order is told another way than what may have been done."""
        for error, wanted in (
            (NoQuorum("no master"), (2, "context deadline exceeded")),
            (Aborted("too late"), (14, "etcdserver: request timed out")),
            (OutcomeUnknown("too late"), (14, "etcdserver: request timed out")),
            (Overloaded("too many"), (8, "etcdserver: too many requests")),
        ):
            self.driver.failure = error
            self.assertEqual(self.ask(in_memory_port.PUT, key=b"a"), wanted)
        for path, code in ((in_memory_port.RANGE, 14), (LEADER, 2)):
            self.driver.failure = NoQuorum("no master")
            request = {"key": b"a"} if path == in_memory_port.RANGE else {"name": b"a"}
            self.assertEqual(self.ask(path, **request), (code, "etcdserver: request timed out"))

    def test_node_that_is_behind(self) -> None:
        """While a node is away others hand in what its clients want: it answers when it has what came of that."""
        others, late = FakeNode(), []
        others.kv.on_level(MEMBERS_LEVEL, 1)
        others.submit("kv", encode_command(PutOp(b"a", b"", 0)))

        def submit(rm: str, payload: bytes, *options: Any) -> Any:
            late.append(payload)
            return others.submit(rm, payload)

        def read_barrier(timeout_s: float) -> Any:
            while late:
                self.driver.kv.commit(Tx("kv", late.pop(0), Mode.BROADCAST, "1.1.1", 0, 3))
            return succeed(3)

        self.driver.submit, self.driver.read_barrier = submit, read_barrier
        answer = self.ask(in_memory_port.PUT, key=b"a", value=b"2", prev_kv=True)
        self.assertEqual((answer.prev_kv.key, answer.header.revision), (b"a", 3))

    def test_serializable_read_needs_a_quorum_before_a_restored_log_is_bootstrapped(self) -> None:
        self.driver.serves_local_reads = False
        self.driver.asked.clear()
        self.ask(in_memory_port.RANGE, key=b"a", serializable=True)
        self.assertEqual(self.driver.asked, [("barrier", REQUEST_S)])

    def test_leases(self) -> None:
        """Only a master knows their time."""
        self.ask(in_memory_port.GRANT, ID=5, TTL=10)
        self.lose_master()
        self.driver.leases.holding = True
        self.assertEqual([lease.ID for lease in self.ask(LEASES).leases], [5])
        stream = self.client.begin(TIME_TO_LIVE)
        self.client.send(stream, bytes(5))
        self.side.clock.advance(REQUEST_S)
        self.client.pump()
        self.assertEqual(self.client.status(stream), NO_LEADER)

    def test_clients_that_want_a_master(self) -> None:
        self.assertEqual(self.ask(in_memory_port.RANGE, HAS_LEADER, key=b"a").count, 1)
        self.lose_master()
        self.assertEqual(self.ask(in_memory_port.RANGE, key=b"a", serializable=True).count, 1)
        self.assertEqual(self.ask(in_memory_port.RANGE, HAS_LEADER, key=b"a", serializable=True), NO_LEADER)
        self.assertEqual(self.ask(STATUS, HAS_LEADER), NO_LEADER)
        self.assertEqual(self.client.status(self.client.begin(in_memory_port.WATCH, HAS_LEADER)), NO_LEADER)

    def test_streams_that_want_a_master(self) -> None:
        """They outlive a change of master."""
        streams = [self.client.begin(path, HAS_LEADER) for path in (in_memory_port.WATCH, in_memory_port.KEEP_ALIVE)]
        other = self.client.begin(in_memory_port.WATCH)
        for master in [0] * (LOOKS_IN_VAIN_MAX - 1) + [2] + [0] * (LOOKS_IN_VAIN_MAX - 1):
            self.driver.replica.master = master
            self.side.clock.advance(POLL_INTERVAL_S)
        self.client.pump()
        self.assertEqual([self.client.status(stream) for stream in streams], [None, None])
        self.side.clock.advance(POLL_INTERVAL_S)
        self.client.pump()
        self.assertEqual([self.client.status(stream) for stream in (*streams, other)], [NO_LEADER, NO_LEADER, None])
        self.client.h2.reset_stream(other)
        self.client.pump()
        self.side.clock.advance(POLL_INTERVAL_S)
        self.assertEqual(self.side.clock.getDelayedCalls(), [])


class OddRequestsTests(ServicesCase):
    """Numbers that no choice has."""

    def test_compares(self) -> None:
        for compare in ({"target": 9}, {"result": 9}):
            status = self.ask(in_memory_port.TXN, compare=[{"key": b"a", **compare}])
            self.assertEqual(status, (3, "etcdserver: invalid target or result of a compare"))


class LockTests(ServicesCase):
    """Clients that wait for a lock."""

    def wait(self, **request: Any) -> int:
        """The stream of a client that wants it."""
        return self.client.call(LOCK, LockRequest(name=b"n", **request))

    def test_giving_up(self) -> None:
        """Who waits no longer is in nobody's way, with a lease of its own or without."""
        self.ask(in_memory_port.GRANT, ID=5, TTL=10)
        first = self.ask(LOCK, name=b"n")
        for request in ({}, {"lease": 5}):
            self.client.h2.reset_stream(self.wait(**request))
            self.client.pump()
        last = self.wait()
        self.assertIsNone(self.client.status(last))
        self.ask(UNLOCK, key=first.key)
        self.client.pump()
        self.assertEqual(self.client.status(last), (0, ""))
        self.assertEqual(len(self.side.store.values), 1)

    def test_giving_up_early(self) -> None:
        """Before the key is written, or while it is."""
        first = self.ask(LOCK, name=b"n")
        self.driver.holding = []
        stream = self.wait()
        self.client.h2.reset_stream(stream)
        self.client.pump()
        self.driver.holding = None
        self.ask(UNLOCK, key=first.key)
        self.assertEqual(self.ask(LOCK, name=b"n").header.member_id, 1)

    def test_stopped_node(self) -> None:
        """Nothing is done for a lock any more."""
        self.ask(LOCK, name=b"n")
        self.driver.leases.holding = True
        self.side.clock.pump([20.0] * 5)
        self.assertEqual((len(self.driver.leases.kept), self.side.clock.getDelayedCalls()), (1, []))


class WatchTests(ServicesCase):
    """What is told of changes."""

    def watch(self, **request: Any) -> int:
        """The stream of a client that watches a key."""
        stream = self.client.begin(in_memory_port.WATCH)
        self.client.send(stream, with_prefix(WatchRequest(create_request=request).SerializeToString()), ends=False)
        return stream

    def test_id_that_is_used_again(self) -> None:
        """While the watch that had it was still catching up."""
        self.patch(watch, "CHANGES_AT_ONCE", 1)
        for _ in range(3):
            self.ask(in_memory_port.PUT, key=b"a")
        stream = self.client.begin(in_memory_port.WATCH)
        create = WatchRequest(create_request={"key": b"a", "watch_id": 3, "start_revision": 2})
        requests = (create, WatchRequest(cancel_request={"watch_id": 3}), create)
        self.client.send(stream, b"".join(with_prefix(each.SerializeToString()) for each in requests), ends=False)
        answers = self.client.heard(in_memory_port.WATCH, stream)
        revisions = [event.kv.mod_revision for answer in answers for event in answer.events]
        self.assertEqual(revisions, [2, 2, 3, 4])

    def test_watches_of_one_key(self) -> None:
        """They share what is sent where they can, and each is told in its own manner, under its own id."""
        self.ask(in_memory_port.PUT, key=b"a", value=b"2")
        manners = ({"watch_id": 5}, {"watch_id": 6}, {"prev_kv": True}, {"filters": [0]}, {"start_revision": 4})
        streams = [self.watch(key=b"a", **manner) for manner in manners]
        for value in (b"3", b"4", b"5"):
            self.ask(in_memory_port.PUT, key=b"a", value=value)
        told = [
            [
                (answer.watch_id, event.kv.value, event.prev_kv.value)
                for answer in self.client.heard(in_memory_port.WATCH, stream)
                for event in answer.events
            ]
            for stream in streams
        ]
        expected = [
            [(5, b"3", b""), (5, b"4", b""), (5, b"5", b"")],
            [(6, b"3", b""), (6, b"4", b""), (6, b"5", b"")],
            [(0, b"3", b"2"), (0, b"4", b"3"), (0, b"5", b"4")],
            [],
            [(0, b"4", b""), (0, b"5", b"")],
        ]
        self.assertEqual(told, expected)

    def test_unknown_filter(self) -> None:
        """It leaves out nothing."""
        stream = self.watch(key=b"a", filters=[7])
        self.ask(in_memory_port.PUT, key=b"a")
        self.ask(in_memory_port.DELETE, key=b"a")
        answers = self.client.heard(in_memory_port.WATCH, stream)
        self.assertEqual([len(answer.events) for answer in answers], [0, 1, 1])

    def test_progress_of_one_that_is_behind(self) -> None:
        """Who asks how far all watches are hears it when one that was behind is cancelled."""
        self.patch(watch, "CHANGES_AT_ONCE", 1)
        for _ in range(3):
            self.ask(in_memory_port.PUT, key=b"a")
        stream = self.client.begin(in_memory_port.WATCH)
        requests = (
            WatchRequest(create_request={"key": b"a", "start_revision": 2}),
            WatchRequest(progress_request={}),
            WatchRequest(cancel_request={"watch_id": 0}),
        )
        self.client.send(stream, b"".join(with_prefix(each.SerializeToString()) for each in requests), ends=False)
        told = [(answer.watch_id, len(answer.events)) for answer in self.client.heard(in_memory_port.WATCH, stream)]
        self.assertEqual(told, [(0, 0), (0, 1), (0, 0), (-1, 0)])

    def test_large_events(self) -> None:
        """A watch that is behind is told of them one by one; only what one transaction has changed comes together."""
        for _ in range(3):
            self.ask(in_memory_port.PUT, key=b"a", value=bytes(watch.FRAGMENT_BYTES))
        stream = self.watch(key=b"a", start_revision=2)
        answers = self.client.heard(in_memory_port.WATCH, stream)
        self.assertEqual([len(answer.events) for answer in answers], [0, 1, 1, 1])


class BoundsTests(ServicesCase):
    """What one stream may keep waiting."""

    def send(self, path: str, requests: Iterable[Any]) -> Any:
        """How a stream ends on which these come."""
        stream = self.client.begin(path)
        self.client.send(stream, b"".join(with_prefix(each.SerializeToString()) for each in requests), ends=False)
        return self.client.status(stream)

    def test_leases(self) -> None:
        self.patch(lease, "WAITING_MAX", 2)
        self.driver.leases.holding = True
        kept = [LeaseKeepAliveRequest(ID=number) for number in (1, 2, 3)]
        self.assertIsNone(self.send(in_memory_port.KEEP_ALIVE, kept[:2]))
        self.assertEqual(
            self.send(in_memory_port.KEEP_ALIVE, kept), (8, "etcdserver: too many leases wait on one stream")
        )

    def test_every_request_has_its_answer(self) -> None:
        """Also if it asks for the same lease."""
        self.driver.leases.holding = True
        waiting: list[Any] = []
        self.patch(self.driver.leases, "keep", lambda lease: waiting.append(Deferred()) or waiting[-1])
        stream = self.client.begin(in_memory_port.KEEP_ALIVE)
        self.client.send(stream, with_prefix(LeaseKeepAliveRequest(ID=5).SerializeToString()) * 2)
        for each in waiting:
            each.callback(LeaseTime(10, 10_000))
        self.assertEqual([answer.TTL for answer in self.client.heard(in_memory_port.KEEP_ALIVE, stream)], [10, 10])

    def test_watches(self) -> None:
        """Those that have ended by themselves count, too."""
        self.patch(watch, "WATCHES_MAX", 2)
        wanted = [WatchRequest(create_request={"key": b"a", "start_revision": start}) for start in (-1, 0, -1)]
        self.assertIsNone(self.send(in_memory_port.WATCH, wanted[:2]))
        self.assertEqual(self.send(in_memory_port.WATCH, wanted), (8, "etcdserver: too many watches on one stream"))
