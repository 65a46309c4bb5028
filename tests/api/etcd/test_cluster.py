"""Tests of the Cluster, Maintenance and gRPC health services."""

from types import SimpleNamespace

from tests.api.etcd.test_services import STATUS, ServicesCase
from txvbcast.api.etcd.health_service import POLL_INTERVAL_S
from txvbcast.api.etcd.proto.messages import HealthCheckRequest, HealthCheckResponse
from txvbcast.api.etcd.rpcs import STREAMING, UNARY
from txvbcast.core.base.states import OwnState
from txvbcast.errors import NoQuorum
from txvbcast.wire.messages import Role

MEMBER_LIST = "/etcdserverpb.Cluster/MemberList"
CHECK = "/grpc.health.v1.Health/Check"
WATCH = "/grpc.health.v1.Health/Watch"


class _Table(dict[int, SimpleNamespace]):
    """The membership table's rows, by node ID."""

    members = property(dict.values)


class ClusterTests(ServicesCase):
    """A cluster with a member, a learner and a witness."""

    def setUp(self) -> None:
        super().setUp()
        view, roles = self.driver.view, dict(enumerate(Role, 1))
        members = [SimpleNamespace(id=k, name=f"node{k}", peer=f"host{k}:8410") for k in roles]
        table = _Table({k: SimpleNamespace(node_id=k, role=role) for k, role in roles.items()})
        view.members = members
        vars(view).update(committed=3, applied=3, table=table)
        self.side.addresses.update({k: f"host{k}:8413" for k in roles})

    def test_member_list_has_client_urls_except_for_a_witness(self) -> None:
        self.assertEqual(
            [(each.peerURLs, each.clientURLs, each.isLearner) for each in self.ask(MEMBER_LIST).members],
            [
                (["http://host1:8410"], ["http://host1:8413"], False),
                (["http://host2:8410"], ["http://host2:8413"], True),
                (["http://host3:8410"], [], False),
            ],
        )

    def test_only_a_linearizable_member_list_needs_a_quorum(self) -> None:
        self.driver.failure = NoQuorum("no master")
        self.assertEqual(len(self.ask(MEMBER_LIST).members), 3)
        self.assertEqual(self.ask(MEMBER_LIST, linearizable=True), (14, "etcdserver: request timed out"))
        self.assertEqual(len(self.ask(MEMBER_LIST, linearizable=True).members), 3)

    def test_status_reports_a_version_that_kubeadm_and_the_go_client_accept(self) -> None:
        status = self.ask(STATUS)
        self.assertTrue((3, 6) <= tuple(map(int, status.version.split("."))) < (3, 7), status.version)
        self.assertEqual((status.storageVersion, status.HasField("downgradeInfo")), ("3.6.0", True))

    def test_hash_of_an_empty_store_is_not_0(self) -> None:
        for method in ("Hash", "HashKV"):
            self.assertNotEqual(self.ask(f"/etcdserverpb.Maintenance/{method}").hash, 0)

    def test_every_method_is_served_or_says_why_not(self) -> None:
        self.assertEqual({method.path for method in self.side.methods()}, UNARY.keys() | STREAMING.keys())
        for path, remedy in (("Cluster/MemberAdd", "'vbcast members'"), ("Maintenance/Downgrade", "upgrading.md")):
            code, message = self.ask(f"/etcdserverpb.{path}")
            self.assertEqual(code, 12)
            self.assertIn(remedy, message)


class HealthTests(ServicesCase):
    """The gRPC health service."""

    def setUp(self) -> None:
        super().setUp()
        self.driver.view.is_normal = True
        self.driver.view.serves_during_copy = False

    def statuses(self, stream: int) -> list[int]:
        """Let the node poll once, and return the statuses that have arrived since the last call."""
        self.side.clock.advance(POLL_INTERVAL_S)
        return [each.status for each in self.client.take_responses(WATCH, stream)]

    def test_check_reports_whether_there_is_a_master(self) -> None:
        self.assertEqual(self.ask(CHECK).status, HealthCheckResponse.SERVING)
        self.driver.view.master = 0
        self.assertEqual(self.ask(CHECK).status, HealthCheckResponse.NOT_SERVING)

    def test_node_that_is_far_behind_keeps_serving(self) -> None:
        self.driver.lag_reason = lambda: "this node is far behind"
        stream = self.client.call(WATCH, HealthCheckRequest())
        self.assertEqual(self.ask(CHECK).status, HealthCheckResponse.SERVING)
        self.assertEqual(self.statuses(stream), [HealthCheckResponse.SERVING])

    def test_absence_fails_a_check_but_does_not_turn_a_watching_client_away(self) -> None:
        stream = self.client.call(WATCH, HealthCheckRequest())
        self.driver.view.is_normal, self.driver.view.state = False, OwnState.INACTIVE
        self.assertEqual(self.ask(CHECK).status, HealthCheckResponse.NOT_SERVING)
        self.assertEqual(self.statuses(stream), [HealthCheckResponse.SERVING])

    def test_unknown_service_fails_a_check_but_not_a_watch(self) -> None:
        self.assertEqual(self.ask(CHECK, service="other"), (5, "unknown service"))
        stream = self.client.call(WATCH, HealthCheckRequest(service="other"))
        self.assertIsNone(self.client.status(stream))
        self.assertEqual(self.statuses(stream), [HealthCheckResponse.SERVICE_UNKNOWN])

    def test_watch_gets_the_status_and_each_change_and_leaves_no_timer(self) -> None:
        stream = self.client.call(WATCH, HealthCheckRequest())
        self.assertEqual(self.statuses(stream), [HealthCheckResponse.SERVING])
        for master, sent in (
            (2, []),
            (0, [HealthCheckResponse.NOT_SERVING]),
            (0, []),
            (1, [HealthCheckResponse.SERVING]),
        ):
            self.driver.view.master = master
            self.assertEqual(self.statuses(stream), sent)
        self.client.h2.reset_stream(stream)
        self.client.pump()
        self.assertEqual(self.side.clock.getDelayedCalls(), [])
