"""Tests of the clients' ``read_barrier``: the session alone, on an in-memory cluster, and with embedded nodes."""

from pathlib import Path
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.client.client_case import ClientCase
from tests.client.test_session import NODES, SessionCase
from txvbcast.client import BadRequest, ClientClosed
from txvbcast.client.effects import Close, DeliverQueryFailed, DeliverResponse, Dial, Effect, Using
from txvbcast.client.link import WELCOME_S
from txvbcast.client.queries import NO_QUORUM_RETRY_S, QUERIES_MAX
from txvbcast.client.results import barrier
from txvbcast.client.targets import HOME_PAUSE_S_MAX
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import NoQuorum
from txvbcast.service import Service
from txvbcast.testing import KeyValueCluster
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind, NodeLine


class SessionTests(SessionCase):
    def ask(self, member: str | int, ticket: int = 1, timeout_s: float = 5.0) -> list[Effect]:
        return self.do(self.session.ask(self.now_s, ticket, barrier(member, "kv"), timeout_s))

    def reads(self, produced: list[Effect] | None = None) -> list[int]:
        """Return the links on which linearizable reads were sent."""
        return [link for link, read in self.sent(wire.GetKeys, produced) if read.linearizable]

    def answer(self, response: Any = None) -> list[Effect]:
        link, read = self.sent(wire.GetKeys)[-1]
        return self.receive(link, response(read.query) if response else wire.Values(read.query, 9, ()))

    def failures(self) -> list[tuple[FailureKind, str]]:
        return [(each.failure.kind, each.failure.reason) for each in self.of(DeliverQueryFailed)]

    def test_name_and_id_share_one_connection_beside_the_one_in_use(self) -> None:
        self.connect()
        self.assertEqual(self.of(Dial, self.ask("node1")), [Dial(-1, "tcp:node1:8411")])
        self.welcome(-1, 1)
        self.answer()
        self.wait(60.0)
        for ticket, member in (2, 1), (3, "1"):
            self.ask(member, ticket)
            self.answer()
        self.assertEqual((self.reads(), [each.ticket for each in self.of(DeliverResponse)]), ([-1] * 3, [1, 2, 3]))
        self.assertEqual(self.sent(wire.ClientHello)[-1][1].cluster_id, "c")

    def test_absent_member_is_still_asked_and_requests_stay_where_they_are(self) -> None:
        self.connect()
        self.ask(3)
        self.welcome(-1, 3, serving=False)
        self.receive(-1, wire.Leaving("snapshot"))
        self.answer(lambda query: wire.QueryFailed(query, FailureKind.NO_QUORUM, "no master"))
        self.assertEqual(self.reads(self.wait(NO_QUORUM_RETRY_S)), [-1])
        self.assertEqual(len(self.of(DeliverResponse, self.answer())), 1)
        self.assertEqual((self.of(Using), self.sent(wire.Submit, self.submit())[0][0]), ([Using(1)], 1))

    def test_barrier_does_not_follow_a_failover(self) -> None:
        self.connect()
        self.ask(1)
        self.welcome(-1, 1)
        self.lose(1)
        self.assertEqual((self.session.node_id, self.reads()), (self.standby, [-1]))

    def test_other_node_or_cluster_at_the_address_is_not_asked(self) -> None:
        self.connect()
        self.ask(3, timeout_s=0.5)
        self.welcome(-1, 3, cluster="other")
        self.wait(HOME_PAUSE_S_MAX)
        self.welcome(-2, 2)
        self.wait(0.5)
        self.assertEqual((self.reads(), [each.link for each in self.of(Close)]), ([], [-1, -2]))
        ((kind, reason),) = self.failures()
        self.assertEqual(kind, FailureKind.NO_QUORUM)
        self.assertRegex(reason, "member node3 timed out.*tcp:node3:8431: node 2 responded instead")

    def test_lost_silent_and_refusing_member_is_redialled(self) -> None:
        self.connect()
        self.ask(3, timeout_s=60.0)
        self.welcome(-1, 3)
        self.wait(2.0, mute=(-1,))
        self.wait(WELCOME_S)
        self.lose(-3)
        self.wait(HOME_PAUSE_S_MAX)
        self.receive(-4, wire.Refused("node 3 is stopping", NODES))
        self.wait(HOME_PAUSE_S_MAX)
        self.welcome(-5, 3)
        self.assertEqual((self.reads(), len(self.of(DeliverResponse, self.answer()))), ([-1, -5], 1))

    def test_member_is_not_redialled_without_a_barrier(self) -> None:
        self.connect()
        self.ask(3)
        self.do(self.session.forget(self.now_s, 1))
        self.assertEqual(self.of(Dial, self.lose(-1) + self.wait(60.0)), [])
        self.assertEqual(self.failures(), [])

    def test_given_address_is_tried_before_the_advertised_one(self) -> None:
        self.begin("tcp:tunnel:1")
        self.welcome(1, 1)
        dials = self.of(Dial, self.ask(1) + self.lose(-1))
        self.assertEqual([each.address for each in dials], ["tcp:tunnel:1", "tcp:node1:8411"])

    def test_barrier_before_the_first_connection_waits_for_the_members(self) -> None:
        self.begin()
        self.ask("node3")  # as after a fork
        self.welcome(1, 1)
        self.welcome(2, 2, nodes=NODES[:2])  # a node that is behind
        self.welcome(-1, 3)
        self.assertEqual((self.reads(), self.failures()), ([-1], []))

    def test_new_member_is_dialled_once_any_connected_node_lists_it(self) -> None:
        for member, link in ("node4", 1), (4, 1), ("node4", 2):
            self.setUp()
            self.connect()
            self.assertEqual((self.of(Dial, self.ask(member) + self.wait(1.0)), self.failures()), ([], []))
            produced = self.receive(link, wire.Pong(0, (*NODES, NodeLine(4, "node4", "node4:8441"))))
            self.assertEqual(self.of(Dial, produced), [Dial(-1, "tcp:node4:8441")])
            self.welcome(-1, 4)
            self.assertEqual(len(self.of(DeliverResponse, self.answer())), 1)

    def test_barrier_survives_a_failover_to_a_node_that_does_not_list_its_member_yet(self) -> None:
        self.begin()
        self.welcome(1, 1)
        self.welcome(2, 2, nodes=NODES[:2])
        self.ask(3)
        self.lose(1)
        self.welcome(-1, 3)
        self.assertEqual((self.reads(), self.failures()), ([-1], []))
        self.assertEqual(len(self.of(DeliverResponse, self.answer())), 1)

    def test_timeout_names_the_members_if_no_node_lists_the_requested_one(self) -> None:
        self.connect()
        self.ask("node3", timeout_s=0.5)
        self.ask("nobody", 2, timeout_s=0.5)
        for link in 1, 2:
            self.receive(link, wire.Pong(0, NODES[:2]))
        self.wait(0.5)
        self.assertEqual([kind for kind, _ in self.failures()], [FailureKind.NO_QUORUM] * 2)
        for name, (_, reason) in zip(("node3", "nobody"), self.failures(), strict=True):
            self.assertRegex(reason, f"member {name} timed out.*not among the members.*: node1, node2\\)")

    def test_refused_read_fails_at_once(self) -> None:
        self.connect()
        self.ask(3)
        self.welcome(-1, 3)
        self.answer(lambda query: wire.QueryFailed(query, FailureKind.FORBIDDEN, "needs read"))
        self.assertEqual(self.failures(), [(FailureKind.FORBIDDEN, "needs read")])

    def test_barriers_have_a_limit_of_their_own_and_end_with_the_session(self) -> None:
        self.connect()
        for ticket in range(QUERIES_MAX + 1):
            self.session.ask(self.now_s, ticket, barrier(3, "kv"), 5.0)
        self.assertEqual(self.ask(3, 5000)[0].failure.kind, FailureKind.OVERLOADED)
        self.assertTrue(self.sent(wire.AskStatus, self.session.ask(self.now_s, 5001, wire.AskStatus(1))))
        produced = self.session.close(self.now_s)
        self.assertEqual(len(self.of(DeliverQueryFailed, produced)), QUERIES_MAX + 1)
        self.assertIn(-1, [each.link for each in self.of(Close, produced)])


class MemoryClusterTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = KeyValueCluster()
        self.client = self.cluster.client()

    def test_barrier_waits_through_each_fault_until_the_member_has_the_write(self) -> None:
        cluster = self.cluster
        for begin, end in (
            (lambda: cluster.pause(3, announce=True), lambda: cluster.resume(3)),
            (lambda: cluster.pause(3), lambda: cluster.resume(3)),
            (lambda: cluster.crash(3), lambda: cluster.restart(3)),
            (lambda: cluster.partition(3), cluster.heal),
        ):
            begin()
            version = cluster.wait(self.client.put("k", "v", timeout=30)).version
            waiting = self.client.read_barrier("node3", timeout=60)
            cluster.advance(5)
            self.assertNoResult(waiting)
            end()
            self.assertGreaterEqual(cluster.wait(waiting), version)
            self.assertEqual([each[2] for each in cluster.manager(3).items("k")], [version])
            cluster.recover()

    def test_barrier_passes_on_a_member_that_has_announced_and_still_runs(self) -> None:
        self.cluster.announce(3)
        version = self.cluster.wait(self.client.put("k", "v")).version
        self.assertGreaterEqual(self.cluster.wait(self.client.read_barrier(3)), version)

    def test_barrier_follows_a_write_that_nobody_has_awaited(self) -> None:
        self.cluster.wait(self.client.read_barrier(2))
        put, waiting = self.client.put("k", "v"), self.client.read_barrier(2)
        self.cluster.advance(1)
        self.assertGreaterEqual(self.cluster.wait(waiting), self.cluster.wait(put).version)

    def test_errors_name_their_cause(self) -> None:
        self.cluster.crash(3)
        for arguments, error, text in (
            ((3, 1.0), NoQuorum, "member node3 timed out"),
            (("nobody",), NoQuorum, "not among the members"),
            ((2, 1.0, "other"), BadRequest, "no key-value store named 'other'"),
            ((True,), TypeError, "name or ID"),
            ((2, 0), ValueError, "timeout"),
        ):
            self.assertRaisesRegex(error, text, self.cluster.wait, self.client.read_barrier(*arguments))

    def test_cancelling_and_closing_end_the_wait(self) -> None:
        self.cluster.pause(3)
        cancelled, closed = self.client.read_barrier(3), self.client.read_barrier(3)
        self.cluster.advance(1)
        cancelled.cancel()
        self.client.close()
        self.failureResultOf(cancelled, CancelledError)
        self.failureResultOf(closed, ClientClosed)


class EmbeddedTests(ClientCase):
    async def test_each_client_sees_its_write_on_every_member(self) -> None:
        await self.start()
        twisted, blocking, (aio, run) = await self.client(), await self.blocking_client(), await self.asyncio_client()
        for number, read_barrier in enumerate(
            (
                twisted.read_barrier,
                lambda k: deferToThread(blocking.read_barrier, k),
                lambda k: run(aio.read_barrier, k),
            )
        ):
            for node_id, register in enumerate(self.registers, 1):
                payload = b"%d %d" % (number, node_id)
                committed = await twisted.submit("register", payload)
                self.assertGreaterEqual(await read_barrier(f"node{node_id}"), committed.seq)
                self.assertEqual(register.held, payload)
        self.assertEqual([each.node_id for each in (twisted, blocking, aio)], [1, 1, 1])

    async def test_witness_fails_without_waiting(self) -> None:
        base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        paths = write_cluster(Path(self.mktemp()), 3, ["127.0.0.1"], base_port, "w", insecure=True, witness=True)
        self.configs = [load(path) for path in paths]
        self.services = [Service(config, on_halt=self.fail) for config in self.configs]
        for service in self.services:
            service.startService()
        for service in self.services:
            await service.listening
        client = await self.client(timeout=self.timeout)
        with self.assertRaisesRegex(NoQuorum, "^member .* is a witness and has no data$"):
            await client.read_barrier(3, timeout=600)
