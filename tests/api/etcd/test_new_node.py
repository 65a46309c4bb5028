"""Tests of the etcd port of a node whose disk has never caught up."""

from twisted.internet.defer import fail

from tests.api.etcd.test_services import LEASES, ServicesCase
from tests.api.grpc import in_memory_port
from txvbcast.api.etcd import new_node
from txvbcast.api.etcd.proto.messages import WatchRequest
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.errors import NoQuorum
from txvbcast.wire.kv import put_payload

UNAVAILABLE = 14


class NewNodeTests(ServicesCase):
    def setUp(self):
        super().setUp()
        self.driver.has_caught_up = self.driver.serves_local_reads = False

    def watch(self, count=1):
        stream = self.client.begin(in_memory_port.WATCH)
        request = with_prefix(WatchRequest(create_request={"key": b"a"}).SerializeToString())
        self.client.send(stream, request * count, ends=False)
        return stream

    def test_no_data_is_served_without_a_quorum(self):
        self.driver.read_barrier, self.driver.view.master = lambda timeout_s: fail(NoQuorum("no master")), 0
        for path in (LEASES, "/etcdserverpb.Maintenance/HashKV"):
            self.assertEqual(self.ask(path)[0], UNAVAILABLE)
        for path in (in_memory_port.WATCH, "/v3electionpb.Election/Observe", "/etcdserverpb.Maintenance/Snapshot"):
            self.assertEqual(self.client.status(self.client.begin(path))[0], UNAVAILABLE)

    def test_watch_from_now_does_not_report_the_history_that_the_node_fetches(self):
        self.driver.holding = []
        stream = self.watch()
        [barrier], self.driver.holding = self.driver.holding, None
        self.driver.submit("kv", put_payload("a", b"old"))
        barrier.callback(0)
        self.ask(in_memory_port.PUT, key=b"a", value=b"new")
        responses = self.client.take_responses(in_memory_port.WATCH, stream)
        self.assertEqual([event.kv.value for response in responses for event in response.events], [b"new"])

    def test_stream_that_ends_while_it_waits_is_never_opened(self):
        self.driver.holding = []
        self.client.h2.reset_stream(self.watch())
        self.client.pump()
        self.assertEqual((self.driver.holding[0].called, self.side.clock.getDelayedCalls()), (True, []))

    def test_waiting_requests_are_limited(self):
        self.driver.holding = []
        self.patch(new_node, "WAITING_BYTES_MAX", 200)
        self.assertIsNone(self.client.status(self.watch(2)))
        self.assertEqual(self.client.status(self.watch(3))[0], UNAVAILABLE)
