"""Many renewals cost a limited amount of work per reactor turn, and protect their leases while they wait."""

from twisted.internet.defer import CancelledError
from twisted.trial.unittest import SynchronousTestCase

from tests.kv.lease_cluster import LeaseCluster
from tests.kv.test_slices import EPOCH, Node
from tests.turns import most_per_turn, turn
from txvbcast.errors import NoQuorum
from txvbcast.kv import lease_requests, lease_term, lessor
from txvbcast.kv.lease_term import LeaseTerm
from txvbcast.runtime import pacer
from txvbcast.runtime.steps import finish
from txvbcast.wire.kv_operations import ExpireLeases, GrantLease, encode_command
from txvbcast.wire.messages import KeepLeases, LeaseMessage, LeaseTime

LEASES, BATCH, TTL_S = 600, 10, 5


class RenewalTests(SynchronousTestCase):
    def setUp(self) -> None:
        for module, name in ((lessor, "BATCH_MAX"), (lease_term, "BATCH_MAX"), (lease_requests, "REPEATED_MAX")):
            self.patch(module, name, BATCH)
        self.patch(pacer, "WORK_PER_TURN", 10 * BATCH)
        self.cluster = LeaseCluster(60)
        self.cluster.do(*(GrantLease(1 + number, TTL_S) for number in range(LEASES)))
        self.cluster.run(1)
        self.times: list[LeaseTime] = []
        self.renewed: list[int] = []
        answer = LeaseTerm.answer

        def counted(term: LeaseTerm, lease: int, renews: bool) -> LeaseTime | None:
            self.renewed.append(lease)
            return answer(term, lease, renews)

        self.patch(LeaseTerm, "answer", counted)

    def keep(self, node: int, leases: int = LEASES, count: int = LEASES) -> None:
        for number in range(count):
            self.cluster.nodes[node].lessor.keep(1 + number % leases).addCallback(self.times.append)

    def assert_all_renewed(self, count: int = LEASES) -> None:
        self.assertEqual([time.full_s for time in self.times], [TTL_S] * count)

    def test_local_and_forwarded_renewals_are_answered_over_several_turns(self) -> None:
        self.keep(1)
        self.keep(2)
        self.assertLess(most_per_turn(self.cluster.clock, lambda: len(self.renewed) + len(self.times)), 6 * BATCH)
        self.assert_all_renewed(2 * LEASES)

    def test_lookups_with_one_response_keep_their_order_despite_lost_messages(self) -> None:
        self.cluster.do(GrantLease(LEASES + 1, 2 * TTL_S))
        sent: list[LeaseMessage] = []
        self.cluster.is_lost = lambda message: sent.append(message) or len(sent) in (1, 4)
        listed = self.cluster.nodes[2].lessor.look_up_all([LEASES + 1, LEASES + 2, *range(1, 3 * BATCH)])
        self.keep(2, count=1)
        self.cluster.run(3)
        found_s = [time.full_s for time in self.successResultOf(listed)]
        self.assertEqual(found_s, [2 * TTL_S, 0, *[TTL_S] * (3 * BATCH - 1)])
        self.assert_all_renewed(1)

    def test_cancelled_lookups_are_not_repeated(self) -> None:
        sent: list[LeaseMessage] = []
        self.cluster.is_lost = lambda message: not sent.append(message)
        listed = self.cluster.nodes[2].lessor.look_up_all([1, 2, 3])
        self.cluster.run(0)
        listed.cancel()
        self.failureResultOf(listed, CancelledError)
        self.cluster.run(2)
        self.assertEqual([each.leases for each in sent if isinstance(each, KeepLeases)], [(1, 2, 3)])

    def test_lookups_with_one_response_fail_once_when_the_lessor_stops(self) -> None:
        listed = self.cluster.nodes[2].lessor.look_up_all([1, 2, 3])
        self.cluster.nodes[2].lessor.stop()
        self.failureResultOf(listed, NoQuorum)

    def test_queued_duplicates_are_renewed_once_per_poll_and_all_answered(self) -> None:
        self.cluster.barrier_s = 2
        self.keep(2, leases=1)
        self.cluster.run(1)
        self.assertLessEqual(len(self.renewed), 4)
        self.cluster.run(2)
        self.assert_all_renewed()

    def test_new_request_does_not_repeat_the_whole_queue(self) -> None:
        self.cluster.barrier_s = 2
        self.keep(2)
        self.cluster.run(0)
        sent: list[LeaseMessage] = []
        self.cluster.is_lost = lambda message: bool(sent.append(message))
        self.keep(2, count=1)
        self.cluster.run(0)
        self.assertEqual([len(each.leases) for each in sent if isinstance(each, KeepLeases)], [BATCH + 1])

    def test_no_lease_expires_while_its_renewal_is_queued(self) -> None:
        self.cluster.run(TTL_S - 1)
        self.cluster.barrier_s = 2 * TTL_S
        self.keep(2)
        self.cluster.run(2 * TTL_S + 1)
        self.assert_all_renewed()
        self.cluster.run(TTL_S)
        self.assertEqual(self.cluster.kv.lease_count(), 0)

    def test_lost_requests_are_repeated_for_every_lease(self) -> None:
        self.cluster.is_lost = lambda message: True
        self.keep(2)
        self.cluster.run(0)
        self.cluster.is_lost = lambda message: False
        self.cluster.run(lessor.POLL_INTERVAL_S)
        self.assert_all_renewed()

    def test_handover_between_two_batches_expires_no_lease(self) -> None:
        self.cluster.run(TTL_S - 1)
        self.keep(3)
        while not self.renewed:
            self.assertTrue(turn(self.cluster.clock))
        self.cluster.hand_over(2)
        self.cluster.run(0)
        self.assertLess(len(self.times), LEASES)
        self.cluster.run(TTL_S - 1)
        self.assert_all_renewed()
        self.assertEqual(self.cluster.kv.lease_count(), LEASES)

    def test_leases_that_are_due_together_expire_over_several_turns(self) -> None:
        self.cluster.run(TTL_S - 1)
        self.cluster.clock.rightNow += lessor.POLL_INTERVAL_S
        self.assertEqual(most_per_turn(self.cluster.clock, self.cluster.kv.lease_count), BATCH)
        self.assertEqual(self.cluster.kv.lease_count(), 0)


class ExpiryTests(SynchronousTestCase):
    def test_full_batch_of_leases_without_keys_is_applied_in_slices(self) -> None:
        """A returning node would otherwise apply any number of such entries in one reactor turn."""
        node, leases = Node(), tuple(range(1, 1 + lease_term.BATCH_MAX))
        finish(node.apply([encode_command(GrantLease(lease, TTL_S)) for lease in leases]))
        remaining = {node.kv.lease_count() for _ in node.apply([encode_command(ExpireLeases(EPOCH, leases))])}
        self.assertGreater(len(remaining), 1)
        self.assertEqual(node.kv.lease_count(), 0)
