"""Tests of the sans-I/O client session. The tests simulate the nodes and the clock."""

import json
import sys
from collections.abc import Iterable
from random import Random
from typing import Any

import attrs
import msgspec
from twisted.trial import unittest

from tests.tiers import THOROUGH, cpu_bound, extended
from txvbcast.client import effects
from txvbcast.client.effects import Close, DeliverCommitted, DeliverFailed, Dial, Effect, Event, Send, SetTimer, Using
from txvbcast.client.failures import CallFailure
from txvbcast.client.link import SILENCE_TIMEOUT_S
from txvbcast.client.queries import QUERIES_MAX
from txvbcast.client.session import Session
from txvbcast.errors import OutcomeUnknown
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind, NodeLine
from txvbcast.wire.messages import Mode

NODES = tuple(NodeLine(k, f"node{k}", f"node{k}:84{k}1") for k in (1, 2, 3))
#: The wall-clock time at which event subscriptions start.
WALL_S = 97.0
SEEDS = ("tcp:node1:8411",)


def welcome(
    node_id: int,
    serving: bool = True,
    outstanding_max: int = 1000,
    cluster: str = "c",
    nodes: tuple[wire.NodeLine, ...] = NODES,
    **more: Any,
) -> wire.Welcome:
    """Build a node's Welcome message."""
    return wire.Welcome(1, cluster, "name", node_id, serving, 100, outstanding_max, nodes, **more)


@attrs.define
class Reported:
    """The transaction outcomes that the session reported, by (ticket, offset)."""

    committed: dict[tuple[int, int], tuple[int, int, bytes]] = attrs.field(factory=dict)
    failed: dict[tuple[int, int], CallFailure] = attrs.field(factory=dict)
    names: dict[tuple[int, int], str] = attrs.field(factory=dict)

    def take(self, reported: Iterable[Effect]) -> None:
        """Record the outcomes among some effects, and check that none is reported twice."""
        for effect in reported:
            if isinstance(effect, DeliverCommitted):
                for offset, result in enumerate(effect.results):
                    self._once((effect.ticket, effect.place + offset))
                    here = (effect.seq, effect.index + offset, result)
                    self.committed[effect.ticket, effect.place + offset] = here
            elif isinstance(effect, DeliverFailed):
                for k, place in enumerate(effect.places):
                    self._once((effect.ticket, place))
                    self.failed[effect.ticket, place] = effect.failure
                    if effect.request_ids:
                        self.names[effect.ticket, place] = effect.request_ids[k]

    def _once(self, who: tuple[int, int]) -> None:
        assert who not in self.committed and who not in self.failed, f"{who} was reported twice"

    def kinds(self, ticket: int = 1) -> dict[int, str]:
        """Return the kind of outcome of each transaction in a submission, by offset."""
        found = {place: "committed" for each, place in self.committed if each == ticket}
        return found | {place: reported.kind.value for (each, place), reported in self.failed.items() if each == ticket}


class SessionCase(unittest.TestCase):
    """Base class for tests that drive a session and simulate its nodes and clock.

    :ivar now_s: the simulated time.
    :ivar log: all effects so far.
    """

    def setUp(self) -> None:
        self.now_s = 100.0
        self.log: list[Effect] = []
        self.reported = Reported()
        self.timer_s: float | None = None

    def begin(self, *addresses: str, **options: Any) -> Session:
        """Create and start a session."""
        self.session = Session(addresses or SEEDS, "s", **options)
        self.do(self.session.start(self.now_s))
        return self.session

    def do(self, produced: list[Effect]) -> list[Effect]:
        """Record and return the effects of one step."""
        self.log.extend(produced)
        self.reported.take(produced)
        for effect in produced:
            if isinstance(effect, SetTimer):
                self.timer_s = effect.at_s
        self._assert_timely()
        return produced

    def _assert_timely(self) -> None:
        """Check that the timer fires no later than the next deadline. It may fire early."""
        parts = (self.session._links, self.session._transactions, self.session._queries, self.session._barriers)
        times = [at_s for part in parts if (at_s := part.next_s()) is not None]
        if times and not self.session._closed:
            assert self.timer_s is not None
            self.assertLessEqual(self.timer_s, max(min(times), self.now_s))

    def of[E](self, kind: type[E], produced: Iterable[Effect] | None = None) -> list[E]:
        """Return the effects of one class."""
        return [effect for effect in (self.log if produced is None else produced) if isinstance(effect, kind)]

    def sent[E](self, kind: type[E], produced: Iterable[Effect] | None = None) -> list[tuple[int, E]]:
        """Return the sent messages of one class, each with its link number."""
        return [(each.link, each.message) for each in self.of(Send, produced) if isinstance(each.message, kind)]

    def dialled(self) -> list[str]:
        """Return all addresses that were dialled."""
        return [effect.address for effect in self.of(Dial)]

    def welcome(self, link: int, node_id: int, **facts: Any) -> list[Effect]:
        """Establish a connection, and deliver its node's Welcome."""
        return self.do(self.session.opened(self.now_s, link)) + self.receive(link, welcome(node_id, **facts))

    def receive(self, link: int, message: wire.ClientMessage) -> list[Effect]:
        """Deliver a message to the session."""
        return self.do(self.session.received(self.now_s, link, message))

    def lose(self, link: int, reason: str = "reset") -> list[Effect]:
        """Report a connection as lost."""
        return self.do(self.session.closed(self.now_s, link, reason))

    def submit(self, count: int = 1, ticket: int = 1, **options: Any) -> list[Effect]:
        """Submit ``count`` transactions."""
        payloads = [b"%d" % k for k in range(count)]
        return self.do(self.session.submit(self.now_s, ticket, "kv", payloads, **options))

    def wait(self, seconds: float, mute: tuple[int, ...] = ()) -> list[Effect]:
        """Advance the clock. The nodes answer every Ping, except on the links in ``mute``."""
        until_s, happened = self.now_s + seconds, []
        while self.timer_s is not None and self.timer_s <= until_s:
            self.now_s, self.timer_s = max(self.now_s, self.timer_s), None
            produced = self.do(self.session.due(self.now_s))
            for link, ping in self.sent(wire.Ping, produced):
                if link not in mute:
                    produced = produced + self.receive(link, wire.Pong(ping.number))
            happened += produced
        self.now_s = until_s
        return happened

    def connect(self, **options: Any) -> tuple[int, int]:
        """Start a session that uses node 1, with node 2 or 3 as standby. Return the two link numbers."""
        self.begin(**options)
        self.welcome(1, 1)
        self.welcome(2, self.standby)
        return 1, 2

    @property
    def standby(self) -> int:
        """The ID of the node that was dialled second."""
        return int(self.dialled()[1][len("tcp:node")])


class ConnectionTests(SessionCase):
    def test_first_address_is_dialled_first(self) -> None:
        self.begin("tcp:node2:8421", "tcp:node1:8411")
        self.assertEqual(self.dialled(), ["tcp:node2:8421"])

    def test_welcome_puts_the_node_in_use(self) -> None:
        self.begin(program="p", cluster_id="c")
        produced = self.welcome(1, 1)
        hello = wire.ClientHello(1, 1, "s", "p", "c", require_quorum=True, wants_applied=True)
        self.assertEqual(self.sent(wire.ClientHello), [(1, hello)])
        self.assertEqual(self.of(Using, produced), [Using(1)])
        self.assertEqual((self.session.node_id, self.session.cluster_id), (1, "c"))

    def test_addresses_in_a_pong_are_dialled(self) -> None:
        """A client that stays connected while all nodes are replaced must find the new ones."""
        self.begin("tcp:node1:8411")
        self.welcome(1, 1, nodes=(wire.NodeLine(1, "one", "node1:8411"),))
        produced = self.receive(1, wire.Pong(0, (wire.NodeLine(8, "eight", "node8:8411"),)))
        self.assertEqual(self.of(Dial, produced), [Dial(2, "tcp:node8:8411")])

    def test_discovered_address_is_dialled_only_after_the_given_one_fails(self) -> None:
        self.begin("tcp:node1:8411", "tcp:node2:8411")
        moved = (wire.NodeLine(1, "one", "node1:8411"), wire.NodeLine(2, "two", "moved2:8411"))
        self.welcome(1, 1, nodes=moved)
        self.assertEqual(self.dialled(), ["tcp:node1:8411", "tcp:node2:8411"])
        self.welcome(2, 2, nodes=moved)
        self.lose(2)
        produced = self.receive(1, wire.Pong(0, moved)) + self.wait(1)
        self.assertIn("tcp:moved2:8411", [each.address for each in self.of(Dial, produced)])

    def test_one_standby_link_is_kept(self) -> None:
        self.connect()
        self.assertEqual(len(self.dialled()), 2)
        self.assertNotIn("node1", self.dialled()[1])
        self.wait(20.0)
        self.assertEqual(len(self.dialled()), 2)
        self.assertEqual(self.of(Close), [])

    def test_standby_links_are_spread_over_the_other_nodes(self) -> None:
        seconds = set()
        for name in range(20):
            self.log.clear()
            self.session = Session(SEEDS, f"client {name}")
            self.do(self.session.start(self.now_s))
            self.welcome(1, 1)
            seconds.add(self.dialled()[1])
        self.assertEqual(seconds, {"tcp:node2:8421", "tcp:node3:8431"})

    def test_next_address_is_dialled_while_the_first_is_silent(self) -> None:
        self.begin("tcp:a:1", "tcp:b:1")
        self.wait(0.2)
        self.assertEqual(self.dialled(), ["tcp:a:1", "tcp:b:1"])

    def test_link_without_a_welcome_is_closed_and_redialled(self) -> None:
        self.begin()
        self.do(self.session.opened(self.now_s, 1))
        self.wait(4.0)
        self.assertEqual(
            self.of(Close)[0], Close(1, "no response; is this a node's native client port (listen.client)?")
        )
        self.assertEqual(self.dialled()[:2], [SEEDS[0]] * 2)

    def test_redial_backoff_grows(self) -> None:
        self.begin()
        tries = []
        for link in range(1, 9):
            self.lose(link, "refused")
            before_s = self.now_s
            while len(self.dialled()) == link:
                self.wait(0.01)
            tries.append(self.now_s - before_s)
        for shorter, longer in zip(tries[:4], tries[1:5], strict=True):
            self.assertGreater(longer, 1.5 * shorter)
        self.assertLess(tries[-1], 1.5)
        self.assertIn("tcp:node1:8411: refused", self.session.problems())

    def test_node_that_is_not_serving_is_skipped(self) -> None:
        self.begin("tcp:node1:8411", "tcp:node2:8421")
        produced = self.welcome(1, 1, serving=False)
        self.assertEqual(self.of(Close, produced), [Close(1, "node 1 is not accepting transactions")])
        self.assertEqual(self.dialled()[-1], "tcp:node2:8421")
        self.assertEqual(self.session.node_id, 0)

    def test_node_that_is_not_normal_redirects_to_the_others(self) -> None:
        for passes_on in (False, True):
            self.setUp()
            self.begin()
            produced = self.welcome(1, 1, serving=False, passes_on=passes_on)
            ((address, link),) = [(each.address, each.link) for each in self.of(Dial, produced)]
            self.assertIn(address, ("tcp:node2:8421", "tcp:node3:8431"))
            self.assertEqual(self.session.node_id, 0)
            self.welcome(link, int(address[len("tcp:node")]))
            self.assertNotIn(self.session.node_id, (0, 1))
            self.assertEqual([each.link for each in self.of(Close)], [1])

    def test_transaction_is_sent_once_while_all_nodes_only_forward(self) -> None:
        self.begin()
        self.submit()
        welcomed = 0
        for _ in range(10):
            for dial in self.of(Dial)[welcomed:]:
                welcomed += 1
                self.welcome(dial.link, int(dial.address[len("tcp:node")]), serving=False, passes_on=True)
            self.wait(0.01)
        self.assertEqual((len(self.sent(wire.Submit)), welcomed), (1, 3))

    def test_forwarding_node_is_used_only_until_a_normal_one_responds(self) -> None:
        self.begin()
        self.welcome(1, 1, serving=False, passes_on=True)
        self.submit()
        self.assertEqual(self.sent(wire.Submit), [])
        while not self.session.node_id:
            self.lose(self.of(Dial)[-1].link, "refused")
            self.wait(0.01)
        ((link, first),) = self.sent(wire.Submit)
        self.assertEqual((link, self.session.node_id), (1, 1))
        before = len(self.of(Dial))
        self.wait(3.0)
        self.assertGreater(len(self.of(Dial)), before, "the other nodes are still dialled")
        self.assertNotIn(SEEDS[0], self.dialled()[1:])
        dial = self.of(Dial)[-1]
        produced = self.welcome(dial.link, int(dial.address[len("tcp:node")]))
        ((link, again),) = self.sent(wire.Submit, produced)
        self.assertEqual((link, again.first), (dial.link, first.first))
        self.assertEqual(self.of(Close, produced), [])
        self.receive(1, wire.Committed(first.batch, 0, 7, 0, (b"x",)))
        self.assertEqual(self.reported.committed[1, 0], (7, 0, b"x"))
        self.assertIn(1, [each.link for each in self.of(Close)])

    def test_full_node_redirects_to_the_others(self) -> None:
        self.begin()
        self.do(self.session.opened(self.now_s, 1))
        produced = self.receive(1, wire.Refused("full", NODES))
        self.assertEqual(self.of(effects.AllRefused, produced), [])
        self.assertNotIn(self.of(Dial, produced)[0].address, SEEDS)

    def refuse_dials(self, for_s: float) -> None:
        """Let every node reject each connection as full."""
        refused, until_s = 0, self.now_s + for_s
        while self.now_s < until_s:
            for dial in self.of(Dial)[refused:]:
                self.do(self.session.opened(self.now_s, dial.link))
                self.receive(dial.link, wire.Refused("full", NODES))
                refused += 1
            self.wait(0.05)

    def test_client_connects_when_all_nodes_were_full_for_a_moment(self) -> None:
        self.begin()
        self.refuse_dials(0.5)
        self.assertEqual(self.of(effects.AllRefused), [])
        self.wait(1.0)
        dial = self.of(Dial)[-1]
        self.assertEqual(len(self.of(Using, self.welcome(dial.link, int(dial.address[len("tcp:node")])))), 1)

    def test_node_that_had_no_slot_for_a_standby_is_dialled_at_once_in_a_failover(self) -> None:
        self.begin()
        self.welcome(1, 1)
        for link in (2, 3):
            self.do(self.session.opened(self.now_s, link))
            self.receive(link, wire.Refused("full", NODES))
        self.wait(2.0)
        self.assertEqual(len(self.dialled()), 3)
        self.assertEqual([dial.address in SEEDS for dial in self.of(Dial, self.lose(1))], [False])

    def test_client_gives_up_when_all_nodes_stay_full(self) -> None:
        self.begin()
        self.refuse_dials(3.0)
        self.assertEqual(len(self.of(effects.AllRefused)), 1)

    def test_nodes_are_told_whether_their_link_is_a_standby(self) -> None:
        one, two = self.connect()
        for kind in (wire.ClientHello, wire.Ping):  # the Ping follows the ClientHello and overrides it
            self.assertEqual([greeting.standby for _, greeting in self.sent(kind)], [False, True])
        self.assertEqual([(link, ping.standby) for link, ping in self.sent(wire.Ping, self.lose(one))], [(two, False)])

    def test_third_link_is_closed_when_three_nodes_respond_together(self) -> None:
        self.begin("tcp:node1:8411", "tcp:node2:8421", "tcp:node3:8431")
        self.wait(0.3)
        self.assertEqual(len(self.dialled()), 3)
        for link in (1, 2, 3):
            self.do(self.session.opened(self.now_s, link))
        produced = [self.receive(link, welcome(link)) for link in (1, 2, 3)]
        reported = [[(link, ping.standby) for link, ping in self.sent(wire.Ping, each)] for each in produced]
        self.assertEqual(reported, [[(2, True), (3, True)], [], []])
        self.assertEqual([each.link for each in self.of(Close)], [3])

    def test_node_of_another_cluster_is_rejected(self) -> None:
        self.begin("tcp:node1:8411", "tcp:other:1", cluster_id="c")
        produced = self.welcome(1, 1, cluster="d")
        self.assertEqual(self.of(Close, produced), [Close(1, "node 1 belongs to cluster 'd', not 'c'")])

    def test_second_link_to_the_same_node_is_closed(self) -> None:
        self.begin("tcp:alias:1", "tcp:alias:2")
        self.welcome(1, 1)
        self.assertIn("tcp:alias:2", self.dialled())
        produced = self.welcome(2, 1)
        self.assertEqual(self.of(Close, produced), [Close(2, "already connected to node 1")])
        self.assertIn("tcp:node", self.dialled()[-1])

    def test_node_with_another_protocol_version_is_rejected(self) -> None:
        self.begin()
        self.do(self.session.opened(self.now_s, 1))
        produced = self.receive(1, msgspec.structs.replace(welcome(1), version=9))
        self.assertEqual(self.of(Close, produced), [Close(1, "node 1 uses protocol version 9, but this client uses 1")])

    def test_all_refused_is_reported_once_every_address_has_rejected(self) -> None:
        self.begin("tcp:a:1", "tcp:b:1")
        self.do(self.session.opened(self.now_s, 1))
        self.assertEqual(self.of(effects.AllRefused, self.receive(1, wire.Refused("no"))), [])
        self.do(self.session.opened(self.now_s, 2))
        produced = self.receive(2, wire.Refused("never"))
        self.assertEqual(
            self.of(effects.AllRefused, produced), [effects.AllRefused("tcp:a:1: refused: no; tcp:b:1: refused: never")]
        )

    def test_addresses_of_removed_members_are_forgotten(self) -> None:
        self.connect()
        self.assertEqual(len(self.dialled()), 2)
        self.lose(1)
        self.lose(2)
        alone = msgspec.structs.replace(welcome(1), nodes=NODES[:1])
        link = self.of(Dial)[-1].link
        self.wait(0.1)
        link = self.of(Dial)[-1].link
        self.do(self.session.opened(self.now_s, link))
        for number in range(1, link):
            self.lose(number)
        self.receive(link, alone)
        before = len(self.dialled())
        self.wait(10.0)
        self.assertEqual(set(self.dialled()[before:]) & {"tcp:node2:8421", "tcp:node3:8431"}, set())

    def test_no_address_or_zero_timeout_raises_value_error(self) -> None:
        self.assertRaises(ValueError, Session, (), "s")
        self.assertRaises(ValueError, Session, SEEDS, "s", silence_timeout_s=0)

    def test_discovered_ipv6_address_is_escaped(self) -> None:
        self.begin()
        self.do(self.session.opened(self.now_s, 1))
        self.receive(1, msgspec.structs.replace(welcome(1), nodes=(NODES[0], NodeLine(2, "b", "[::1]:8421"))))
        self.assertEqual(self.dialled()[-1], r"tcp:\:\:1:8421")


class SubmissionTests(SessionCase):
    def test_batch_is_sent_in_one_message(self) -> None:
        self.connect()
        produced = self.submit(500, mode=Mode.TWO_PHASE, timeout_s=2.0)
        ((link, submit),) = self.sent(wire.Submit, produced)
        self.assertEqual((link, submit.first, submit.done, len(submit.payloads)), (1, 1, 0, 500))
        self.assertEqual((submit.rm, submit.mode, submit.timeout_ms), ("kv", Mode.TWO_PHASE, 2000))

    def test_batch_can_be_committed_in_parts(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(5))
        produced = self.receive(1, wire.Committed(submit.batch, 2, 7, 10, (b"c", b"d", b"e")))
        self.assertEqual(self.of(DeliverCommitted, produced), [DeliverCommitted(1, 2, 7, 10, (b"c", b"d", b"e"))])
        self.assertEqual(self.session.done, 0)
        self.receive(1, wire.Committed(submit.batch, 0, 8, 0, (b"a", b"b")))
        self.assertEqual(self.reported.committed[1, 1], (8, 1, b"b"))
        self.assertEqual((self.session.done, self.session.unanswered), (5, 0))

    def test_done_advances_past_consecutive_answered_transactions(self) -> None:
        self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(3, ticket=1))
        ((_, second),) = self.sent(wire.Submit, self.submit(3, ticket=2))
        self.assertEqual((second.first, second.done), (4, 0))
        self.receive(1, wire.Committed(second.batch, 0, 1, 0, (b"",) * 3))
        ((_, third),) = self.sent(wire.Submit, self.submit(1, ticket=3))
        self.assertEqual(third.done, 0)
        self.receive(1, wire.Committed(first.batch, 0, 2, 0, (b"",)))
        ((_, fourth),) = self.sent(wire.Submit, self.submit(1, ticket=4))
        self.assertEqual(fourth.done, 1)
        self.receive(1, wire.Committed(first.batch, 1, 2, 1, (b"", b"")))
        ((_, fifth),) = self.sent(wire.Submit, self.submit(1, ticket=5))
        self.assertEqual(fifth.done, 6)

    def test_each_failure_kind_is_reported(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(4))
        kinds = (FailureKind.ABORTED, FailureKind.OVERLOADED, FailureKind.BAD_REQUEST, FailureKind.NO_QUORUM)
        for place, kind in enumerate(kinds):
            self.receive(1, wire.Failed(submit.batch, (place,), kind, "why", (2,)))
        self.assertEqual(self.reported.kinds(), {place: kind.value for place, kind in enumerate(kinds)})
        self.assertEqual(self.session.unanswered, 0)
        self.assertEqual(self.reported.failed[1, 0].who, (2,))

    def test_explicit_request_ids_use_no_numbers(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(2, request_ids=("a", "b")))
        self.assertEqual((submit.request_ids, submit.first, submit.done), (("a", "b"), 0, 0))
        ((_, numbered),) = self.sent(wire.Submit, self.submit(1, ticket=2))
        self.assertEqual((numbered.first, numbered.done), (1, 0))

    def test_invalid_submission_raises_value_error(self) -> None:
        self.connect()
        self.assertRaises(ValueError, self.submit, 0)
        self.assertRaises(ValueError, self.submit, 1, timeout_s=0)
        self.assertRaises(ValueError, self.submit, 2, request_ids=("a",))
        self.assertRaises(ValueError, self.session.submit, self.now_s, 1, "kv", [b"x" * 101])
        self.assertEqual(self.session.unanswered, 0)

    def test_no_more_than_the_nodes_limit_is_outstanding(self) -> None:
        self.begin()
        self.welcome(1, 1, outstanding_max=10)
        ((_, first),) = self.sent(wire.Submit, self.submit(25))
        self.assertEqual(len(first.payloads), 10)
        produced = self.receive(1, wire.Committed(first.batch, 0, 1, 0, (b"",) * 4))
        ((_, second),) = self.sent(wire.Submit, produced)
        self.assertEqual((second.first, len(second.payloads)), (11, 4))

    def test_transactions_over_the_count_limit_are_overloaded(self) -> None:
        self.connect(waiting_max=100)
        self.submit(1090)
        produced = self.submit(15, ticket=2)
        ((failed),) = self.of(DeliverFailed, produced)
        self.assertEqual(failed.places, tuple(range(10, 15)))
        self.assertIs(failed.failure.kind, FailureKind.OVERLOADED)
        self.assertEqual(self.session.unanswered, 1100)

    def test_transactions_over_the_byte_limit_are_overloaded(self) -> None:
        self.connect(waiting_bytes_max=1000)
        payloads = [b"x" * 100] * 12
        (failed,) = self.of(DeliverFailed, self.do(self.session.submit(self.now_s, 1, "kv", payloads)))
        self.assertEqual(failed.places, (10, 11))
        ((_, submit),) = self.sent(wire.Submit)
        self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"",) * 10))
        self.assertEqual(self.of(DeliverFailed, self.submit(10, ticket=2)), [])

    def test_first_limit_reached_applies(self) -> None:
        self.begin(waiting_max=5, waiting_bytes_max=600)
        (failed,) = self.of(DeliverFailed, self.do(self.session.submit(self.now_s, 1, "kv", [b"x" * 100] * 12)))
        self.assertEqual(failed.places, tuple(range(5, 12)))

    def test_large_batch_is_split_into_several_messages(self) -> None:
        self.begin()
        self.do(self.session.opened(self.now_s, 1))
        self.receive(1, msgspec.structs.replace(welcome(1), payload_bytes_max=2**20))
        payloads = [b"x" * 300_000] * 7
        sent = self.sent(wire.Submit, self.do(self.session.submit(self.now_s, 1, "kv", payloads)))
        self.assertEqual([len(submit.payloads) for _, submit in sent], [3, 3, 1])
        self.assertEqual([submit.first for _, submit in sent], [1, 4, 7])

    def test_old_unanswered_transaction_limits_how_far_numbers_run_ahead(self) -> None:
        """Nodes remember a limited number of results, and an unanswered transaction must stay within that window."""
        self.begin()
        self.welcome(1, 1, outstanding_max=10_000)
        self.submit(1, ticket=1, timeout_s=600.0)
        sent = 0
        for ticket in range(2, 12):
            for _, submit in self.sent(wire.Submit, self.submit(5000, ticket=ticket)):
                sent += len(submit.payloads)
                self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"",) * len(submit.payloads)))
        self.assertGreater(sent, 20_000)
        self.assertLessEqual(sent, 32_768)
        ((_, first), *_) = self.sent(wire.Submit)
        produced = self.receive(1, wire.Committed(first.batch, 0, 1, 0, (b"",)))
        (_, next_one), *_ = self.sent(wire.Submit, produced)
        self.assertEqual((next_one.first, next_one.done), (sent + 2, sent + 1))

    def test_submission_is_queued_until_a_node_is_available(self) -> None:
        self.begin()
        self.assertEqual(self.sent(wire.Submit, self.submit(3)), [])
        self.assertEqual(len(self.sent(wire.Submit, self.welcome(1, 1))), 1)

    def test_unsent_transaction_fails_with_no_quorum_at_the_deadline(self) -> None:
        self.begin()
        self.submit(3, timeout_s=1.0)
        self.wait(0.9)
        self.assertEqual(self.reported.kinds(), {})
        self.wait(0.2)
        self.assertEqual(self.reported.kinds(), dict.fromkeys(range(3), "no-quorum"))
        self.assertIn("nothing was sent", self.reported.failed[1, 0].reason)

    def test_unanswered_transaction_is_unknown_after_the_grace_period(self) -> None:
        self.connect()
        self.submit(2, timeout_s=1.0)
        self.wait(1.2)
        self.assertEqual(self.reported.kinds(), {})
        self.wait(0.2)
        self.assertEqual(self.reported.kinds(), dict.fromkeys(range(2), "outcome-unknown"))
        self.assertEqual(self.reported.names, {(1, 0): "s#1", (1, 1): "s#2"})
        error = self.reported.failed[1, 0].error(self.reported.names[1, 0])
        assert isinstance(error, OutcomeUnknown)
        self.assertEqual(error.request_id, "s#1")

    def test_unknown_outcome_at_the_deadline_is_reported_immediately(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(1, timeout_s=1.0))
        self.wait(1.0)
        self.receive(1, wire.Failed(submit.batch, (0,), FailureKind.OUTCOME_UNKNOWN, "late", (3,)))
        self.assertEqual(self.reported.kinds(), {0: "outcome-unknown"})
        self.assertEqual(self.reported.failed[1, 0].who, (3,))

    def test_unknown_outcome_before_the_deadline_is_retried(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(2))
        self.receive(1, wire.Failed(submit.batch, (1,), FailureKind.OUTCOME_UNKNOWN, "stopped"))
        self.assertEqual(self.reported.kinds(), {})
        ((_, again),) = self.sent(wire.Submit, self.wait(0.1))
        self.assertEqual((again.first, again.payloads), (2, (b"1",)))
        self.receive(1, wire.Committed(again.batch, 0, 4, 2, (b"r",)))
        self.assertEqual(self.reported.committed, {(1, 1): (4, 2, b"r")})

    def test_unknown_outcome_holds_done_back_for_a_while(self) -> None:
        """Otherwise the nodes would forget the result before it can be queried."""
        self.connect()
        self.submit(1, timeout_s=0.1)
        self.wait(1.0)
        self.assertEqual(self.reported.kinds(), {0: "outcome-unknown"})
        for ticket in range(2, 5):
            ((_, submit),) = self.sent(wire.Submit, self.submit(400, ticket=ticket))
            self.assertEqual(submit.done, 0 if ticket < 4 else 801)
            self.receive(1, wire.Committed(submit.batch, 0, ticket, 0, (b"",) * 400))

    def test_invalid_response_closes_the_link(self) -> None:
        for wrong in (
            lambda batch: wire.Committed(batch, 1, 1, 0, (b"", b"")),
            lambda batch: wire.Committed(batch, 0, 1, 0, ()),
            lambda batch: wire.Failed(batch, (7,), FailureKind.ABORTED, "no"),
            lambda batch: welcome(1),
            lambda batch: wire.Ping(1),
        ):
            self.setUp()
            self.connect()
            ((_, submit),) = self.sent(wire.Submit, self.submit(2))
            self.assertEqual(len(self.of(Close, self.receive(1, wrong(submit.batch)))), 1)
            self.assertEqual(self.session.node_id, self.standby)

    def test_duplicate_responses_are_ignored(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(3))
        self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"", b"")))
        self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"", b"")))
        self.receive(1, wire.Failed(submit.batch, (2, 2), FailureKind.ABORTED, "no"))
        self.receive(1, wire.Failed(submit.batch, (2,), FailureKind.ABORTED, "no"))
        self.assertEqual(self.reported.kinds(), {0: "committed", 1: "committed", 2: "aborted"})

    def test_unknown_outcome_carries_the_explicit_request_id(self) -> None:
        self.connect()
        self.submit(2, timeout_s=0.5, request_ids=("a", "b"))
        self.wait(1.1)
        self.assertEqual(self.reported.names, {(1, 0): "a", (1, 1): "b"})
        ((_, numbered),) = self.sent(wire.Submit, self.submit(1, ticket=2))
        self.assertEqual(numbered.done, 0)

    def test_close_fails_sent_transactions_as_unknown_and_unsent_as_no_quorum(self) -> None:
        self.begin()
        self.welcome(1, 1, outstanding_max=1)
        self.submit(2)
        produced = self.do(self.session.close(self.now_s))
        self.assertEqual(self.reported.kinds(), {0: "outcome-unknown", 1: "no-quorum"})
        self.assertIn(Close(1, "the client was closed"), produced)
        self.assertEqual(self.do(self.session.closed(self.now_s, 1, "gone")), [])


class CostTests(SessionCase):
    def calls(self, count: int) -> int:
        """Return the number of function calls needed to submit ``count`` transactions and process the response."""
        self.setUp()
        self.connect()
        payloads, results, calls = [b""] * count, (b"",) * count, 0

        def note(frame: object, what: str, argument: object) -> None:
            nonlocal calls
            calls += what in ("call", "c_call")

        sys.setprofile(note)
        try:
            produced = self.session.submit(self.now_s, 1, "kv", payloads)
            ((_, submit),) = self.sent(wire.Submit, produced)
            produced += self.session.received(self.now_s, 1, wire.Committed(submit.batch, 0, 1, 0, results))
        finally:
            sys.setprofile(None)
        self.assertEqual(self.session.unanswered, 0)
        return calls

    def test_call_count_does_not_depend_on_the_batch_size(self) -> None:
        self.assertGreater(self.calls(1), 10)
        self.assertLess(self.calls(1000), self.calls(1) + 10)


class FailoverTests(SessionCase):
    def test_unanswered_transactions_are_resent_when_the_node_leaves(self) -> None:
        one, two = self.connect()
        ((_, before),) = self.sent(wire.Submit, self.submit(4))
        self.receive(one, wire.Committed(before.batch, 1, 1, 0, (b"",)))
        produced = self.receive(one, wire.Leaving("migration", 5000))
        self.assertEqual(self.of(Using, produced), [Using(self.standby)])
        sent = self.sent(wire.Submit, produced)
        self.assertEqual([(link, each.first, len(each.payloads)) for link, each in sent], [(two, 1, 1), (two, 3, 2)])
        self.assertEqual(self.of(Close, produced), [])

    def test_first_commit_response_counts(self) -> None:
        one, two = self.connect()
        ((_, before),) = self.sent(wire.Submit, self.submit(2))
        ((_, after),) = self.sent(wire.Submit, self.receive(one, wire.Leaving("away")))
        self.receive(one, wire.Committed(before.batch, 0, 5, 0, (b"x",)))
        self.receive(two, wire.Committed(after.batch, 0, 5, 0, (b"x", b"y")))
        self.assertEqual(self.reported.committed, {(1, 0): (5, 0, b"x"), (1, 1): (5, 1, b"y")})

    def test_leaving_node_is_disconnected_once_it_has_answered(self) -> None:
        one, two = self.connect()
        ((_, before),) = self.sent(wire.Submit, self.submit(2))
        self.receive(one, wire.Leaving("away"))
        self.assertEqual(self.of(Close), [])
        produced = self.receive(one, wire.Committed(before.batch, 0, 5, 0, (b"x", b"y")))
        self.assertEqual(self.of(Close, produced), [Close(one, "the node is leaving")])

    def test_leaving_standby_is_replaced(self) -> None:
        _, two = self.connect()
        produced = self.receive(two, wire.Leaving("away"))
        self.assertEqual(self.of(Close, produced), [Close(two, "the node is leaving")])
        self.assertEqual(self.of(Using, produced), [])
        third = ({"tcp:node2:8421", "tcp:node3:8431"} - {self.dialled()[1]}).pop()
        self.assertEqual(self.dialled()[2:], [third])

    def test_lost_link_fails_over_to_the_standby(self) -> None:
        one, two = self.connect()
        self.submit(2)
        produced = self.lose(one)
        self.assertEqual(self.of(Using, produced), [Using(self.standby)])
        ((link, submit),) = self.sent(wire.Submit, produced)
        self.assertEqual((link, submit.first, submit.timeout_ms), (two, 1, 5000))

    def test_silent_node_is_pinged_and_then_dropped(self) -> None:
        one, two = self.connect(silence_timeout_s=0.8)
        self.submit(1)
        happened = self.wait(0.7, mute=(one,))
        self.assertEqual([link for link, _ in self.sent(wire.Ping, happened)], [one])
        self.assertEqual(self.of(Using, happened), [])
        happened = self.wait(0.2, mute=(one,))
        self.assertIn(Close(one, "node 1 is silent"), happened)
        ((link, submit),) = self.sent(wire.Submit, happened)
        self.assertEqual((link, submit.first), (two, 1))
        self.assertLess(submit.timeout_ms, 4300)

    def test_silence_timeout_comes_from_the_application_then_the_node_then_the_default(self) -> None:
        for timeout_ms, wanted_s, options in (
            (200, 0.2, {}), (2000, 2.0, {}), (0, SILENCE_TIMEOUT_S, {}), (200, 1.0, {"silence_timeout_s": 1.0}),
        ):  # fmt: skip
            self.setUp()
            self.begin(**options)
            self.welcome(1, 1, heartbeat_timeout_ms=timeout_ms)
            self.submit(1)
            self.assertEqual(self.of(Close, self.wait(wanted_s - 0.05, mute=(1,))), [], timeout_ms)
            self.assertIn(Close(1, "node 1 is silent"), self.wait(0.1, mute=(1,)), timeout_ms)

    def test_slow_node_that_answers_pings_is_kept(self) -> None:
        self.connect()
        self.submit(1, timeout_s=60.0)
        self.wait(30.0)
        self.assertEqual(self.of(Close), [])

    def test_idle_links_are_pinged_and_a_silent_one_is_replaced(self) -> None:
        one, two = self.connect()
        happened = self.wait(6.0, mute=(two,))
        self.assertIn(Close(two, f"node {self.standby} is silent"), happened)
        self.assertEqual(len(set(self.dialled()[:3])), 3)
        self.assertEqual([link for link, _ in self.sent(wire.Ping, happened)], [one, two])

    def test_pause_of_this_process_does_not_count_as_silence(self) -> None:
        self.connect()
        self.submit(1, timeout_s=60.0)
        happened = self.wait(0.5, mute=(1,))
        self.assertEqual(len(self.sent(wire.Ping, happened)), 1)
        self.now_s += 20.0
        self.timer_s = None
        self.do(self.session.due(self.now_s))
        self.assertEqual(self.of(Close), [])
        self.wait(0.6, mute=(1,))
        self.assertEqual(self.of(Using)[-1], Using(self.standby))

    def test_abort_after_a_lost_link_is_retried(self) -> None:
        """The lost node may still commit the transaction, so Aborted must not be reported."""
        one, two = self.connect()
        self.submit(1, timeout_s=2.0)
        ((_, second),) = self.sent(wire.Submit, self.lose(one))
        self.receive(two, wire.Failed(second.batch, (0,), FailureKind.ABORTED, "reserved", (2,)))
        self.assertEqual(self.reported.kinds(), {})
        ((_, third),) = self.sent(wire.Submit, self.wait(0.1))
        self.assertEqual(third.first, 1)
        self.receive(two, wire.Committed(third.batch, 0, 9, 0, (b"r",)))
        self.assertEqual(self.reported.committed, {(1, 0): (9, 0, b"r")})

    def test_transaction_in_doubt_until_the_deadline_is_unknown(self) -> None:
        one, two = self.connect()
        self.submit(1, timeout_s=2.0)
        produced = self.lose(one)
        for _ in range(100):
            if not self.sent(wire.Submit, produced):
                break
            ((_, submit),) = self.sent(wire.Submit, produced)
            self.receive(two, wire.Failed(submit.batch, (0,), FailureKind.NO_QUORUM, "no master"))
            produced = self.wait(0.85)
        self.assertEqual(self.reported.kinds(), {0: "outcome-unknown"})
        self.assertEqual(self.reported.failed[1, 0].reason, "no response in time; last error: no master")
        self.assertLess(len(self.sent(wire.Submit)), 9)  # the backoff grows

    def test_transaction_is_not_resent_after_its_deadline(self) -> None:
        one, two = self.connect()
        self.submit(1, timeout_s=0.2)
        self.lose(two)
        self.lose(one)
        self.wait(0.3)
        link, node_id = next((each.link, int(each.address[8])) for each in reversed(self.of(Dial)))
        self.assertEqual(self.sent(wire.Submit, self.welcome(link, node_id)), [])
        self.wait(0.5)
        self.assertEqual(self.reported.kinds(), {0: "outcome-unknown"})

    def test_abort_is_reported_once_both_nodes_have_aborted(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(1))
        ((_, second),) = self.sent(wire.Submit, self.receive(one, wire.Leaving("away")))
        self.receive(two, wire.Failed(second.batch, (0,), FailureKind.ABORTED, "no"))
        self.assertEqual(self.reported.kinds(), {})
        self.receive(one, wire.Failed(first.batch, (0,), FailureKind.ABORTED, "no"))
        self.assertEqual(self.reported.kinds(), {0: "aborted"})

    def test_attempts_that_may_have_vetoed_each_other_are_followed_by_a_third(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(1))
        ((_, second),) = self.sent(wire.Submit, self.receive(one, wire.Leaving("away")))
        self.receive(one, wire.Failed(first.batch, (0,), FailureKind.ABORTED, "reserved", who=(2,)))
        self.receive(two, wire.Failed(second.batch, (0,), FailureKind.ABORTED, "reserved", who=(1,)))
        ((_, third),) = self.sent(wire.Submit, self.wait(0.1))
        self.assertEqual(self.reported.kinds(), {})
        self.receive(two, wire.Failed(third.batch, (0,), FailureKind.ABORTED, "sold", who=(1,)))
        self.assertEqual(self.reported.kinds(), {0: "aborted"})

    def test_failure_from_the_leaving_node_waits_for_the_new_attempt(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(1))
        ((_, second),) = self.sent(wire.Submit, self.receive(one, wire.Leaving("away")))
        self.receive(one, wire.Failed(first.batch, (0,), FailureKind.NO_QUORUM, "stopped"))
        self.assertEqual(self.reported.kinds(), {})
        self.receive(two, wire.Committed(second.batch, 0, 1, 0, (b"",)))
        self.assertEqual(self.reported.kinds(), {0: "committed"})

    def test_late_commit_overrides_a_held_abort(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(1))
        ((_, second),) = self.sent(wire.Submit, self.receive(one, wire.Leaving("away")))
        self.receive(two, wire.Failed(second.batch, (0,), FailureKind.ABORTED, "no"))
        self.receive(one, wire.Committed(first.batch, 0, 3, 0, (b"",)))
        self.assertEqual(self.reported.kinds(), {0: "committed"})
        self.assertEqual(self.sent(wire.Submit, self.wait(2.0)), [])

    def test_transactions_are_sent_in_order_after_all_links_were_lost(self) -> None:
        one, two = self.connect()
        self.submit(2)
        self.lose(two)
        produced = self.lose(one)
        self.assertEqual(self.of(Using, produced), [Using(0)])
        self.submit(1, ticket=2)
        link = next(each.link for each in reversed(self.of(Dial)) if "node1" not in each.address)
        sent = self.sent(wire.Submit, self.welcome(link, int(self.of(Dial)[link - 1].address[len("tcp:node")])))
        self.assertEqual([submit.first for _, submit in sent], [1, 3])

    def test_no_quorum_fails_over_once_without_flapping(self) -> None:
        """The node may be on the minority side of a partition."""
        one, two = self.connect()
        ((_, first),) = self.sent(wire.Submit, self.submit(1))
        ((_, other),) = self.sent(wire.Submit, self.submit(1, ticket=2))
        produced = self.receive(one, wire.Failed(first.batch, (0,), FailureKind.NO_QUORUM, "cut off"))
        self.assertEqual(self.reported.kinds(), {0: "no-quorum"})
        self.assertEqual(self.of(Using, produced), [Using(self.standby)])
        ((link, again),) = self.sent(wire.Submit, produced)
        self.assertEqual((link, again.first), (two, 2))
        produced = self.receive(two, wire.Failed(again.batch, (0,), FailureKind.NO_QUORUM, "cut off"))
        self.assertEqual(self.of(Using, produced), [])
        self.receive(one, wire.Failed(other.batch, (0,), FailureKind.NO_QUORUM, "cut off"))
        self.assertEqual(self.reported.kinds(2), {0: "no-quorum"})

    def test_malformed_data_closes_the_link_and_fails_over(self) -> None:
        self.connect()
        produced = self.do(self.session.broken(self.now_s, 1, "no frame"))
        self.assertEqual(self.of(Close, produced), [Close(1, "no frame")])
        self.assertEqual(self.of(Using, produced), [Using(self.standby)])
        self.assertEqual(self.do(self.session.broken(self.now_s, 1, "no frame")), [])
        self.assertEqual(self.receive(1, wire.Pong(1)), [])

    def test_rejection_on_an_established_link_fails_over(self) -> None:
        self.connect()
        self.submit(1)
        produced = self.receive(1, wire.Refused("batch 1 came after batch 1"))
        self.assertEqual(self.of(Close, produced), [Close(1, "batch 1 came after batch 1")])
        self.assertEqual(len(self.sent(wire.Submit, produced)), 1)


class QueryTests(SessionCase):
    def ask(self, ticket: int = 7, timeout_s: float = 5.0) -> list[Effect]:
        """Send a query for one key."""
        question = wire.GetKeys(1, "kv", ("k",), True, 1)
        return self.do(self.session.ask(self.now_s, ticket, question, timeout_s))

    def values(self, number: int) -> wire.Values:
        """Build the response to such a query."""
        return wire.Values(number, 3, (wire.Value(b"v", 2),))

    def test_response_is_delivered_once(self) -> None:
        self.connect()
        ((_, question),) = self.sent(wire.GetKeys, self.ask())
        self.assertEqual((question.keys, question.timeout_ms), (("k",), 5000))
        produced = self.receive(1, self.values(question.query))
        self.assertEqual(
            self.of(effects.DeliverResponse, produced), [effects.DeliverResponse(7, self.values(question.query))]
        )
        self.assertEqual(self.of(effects.DeliverResponse, self.receive(1, self.values(question.query))), [])
        late = wire.QueryFailed(question.query, FailureKind.NO_QUORUM, "no")
        self.assertEqual(self.of(effects.DeliverQueryFailed, self.receive(1, late)), [])

    def test_query_is_resent_after_a_failover_with_the_remaining_time(self) -> None:
        one, two = self.connect()
        self.ask()
        self.now_s += 1.0
        ((link, again),) = self.sent(wire.GetKeys, self.lose(one))
        self.assertEqual((link, again.timeout_ms), (two, 4000))
        self.assertEqual(len(self.of(effects.DeliverResponse, self.receive(two, self.values(again.query)))), 1)

    def test_query_fails_only_when_no_other_node_is_being_asked(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.GetKeys, self.ask())
        ((_, second),) = self.sent(wire.GetKeys, self.receive(one, wire.Leaving("away")))
        no = FailureKind.NO_QUORUM
        produced = self.receive(one, wire.QueryFailed(first.query, no, "stopped"))
        self.assertEqual(self.of(effects.DeliverQueryFailed, produced), [])
        produced = self.receive(two, wire.QueryFailed(second.query, no, "no quorum"))
        self.assertEqual(
            self.of(effects.DeliverQueryFailed, produced), [effects.DeliverQueryFailed(7, CallFailure(no, "no quorum"))]
        )

    def test_unanswered_query_fails_with_no_quorum(self) -> None:
        self.begin()
        self.ask(timeout_s=1.0)
        (failed,) = self.of(effects.DeliverQueryFailed, self.wait(1.1))
        self.assertIs(failed.failure.kind, FailureKind.NO_QUORUM)

    def test_query_to_a_silent_node_fails_over(self) -> None:
        one, two = self.connect()
        self.ask()
        ((link, _),) = self.sent(wire.GetKeys, self.wait(1.0, mute=(one,)))
        self.assertEqual(link, two)

    def watch(self, timeout_s: float | None = None) -> list[Effect]:
        """Send a long poll for key changes."""
        return self.do(self.session.ask(self.now_s, 7, wire.AskChanges(1, "kv", "k", 4), timeout_s))

    def test_long_poll_does_not_count_as_silence_and_follows_a_failover(self) -> None:
        self.begin()
        one, two = 1, 2
        self.welcome(one, 1, newest=168)
        self.welcome(two, self.standby, newest=168)
        ((_, first),) = self.sent(wire.AskChanges, self.watch())
        self.assertEqual(self.sent(wire.AskChanges, self.wait(60.0)), [])
        produced = self.receive(one, wire.Leaving("away"))
        self.assertEqual(self.sent(wire.Unfollow, produced), [(one, wire.Unfollow(first.query))])
        ((link, second),) = self.sent(wire.AskChanges, produced)
        self.assertEqual((link, second.first), (two, 4))
        failed = self.receive(two, wire.QueryFailed(second.query, FailureKind.ABORTED, "no"))
        self.assertEqual(len(self.of(effects.DeliverQueryFailed, failed)), 1)

    def no_quorum(self, link: int, query: Any) -> list[Effect]:
        """Reject a query for lack of a quorum."""
        return self.receive(link, wire.QueryFailed(query.query, FailureKind.NO_QUORUM, "cut off"))

    def test_read_moves_to_the_standby_when_the_node_has_no_quorum(self) -> None:
        one, two = self.connect()
        ((_, first),) = self.sent(wire.GetKeys, self.ask())
        ((link, second),) = self.sent(wire.GetKeys, self.no_quorum(one, first))
        self.assertEqual((link, self.of(effects.DeliverQueryFailed)), (two, []))
        self.assertEqual(len(self.of(effects.DeliverQueryFailed, self.no_quorum(two, second))), 1)

    def test_watch_reaches_a_third_node_when_the_standby_has_no_quorum_either(self) -> None:
        self.begin()
        self.welcome(1, 1, newest=168)
        self.welcome(2, self.standby, newest=168)
        ((_, first),) = self.sent(wire.AskChanges, self.watch())
        ((link, second),) = self.sent(wire.AskChanges, self.no_quorum(1, first))
        self.no_quorum(link, second)
        third = 5 - self.standby
        self.assertEqual(self.dialled()[2:], [f"tcp:node{third}:84{third}1"])
        ((link, last),) = self.sent(wire.AskChanges, self.welcome(3, third, newest=168))
        self.assertEqual((link, last.first, self.of(effects.DeliverQueryFailed)), (3, 4, []))

    def test_watch_on_the_only_node_waits_for_a_quorum_without_spinning(self) -> None:
        self.begin()
        self.welcome(1, 1, newest=168, nodes=NODES[:1])
        produced = self.watch()
        for _ in range(5):
            ((_, question),) = self.sent(wire.AskChanges, produced)
            self.assertEqual(self.sent(wire.AskChanges, self.no_quorum(1, question) + self.wait(0.4)), [])
            produced = self.wait(0.2)
        self.assertEqual((question.first, self.of(effects.DeliverQueryFailed), self.of(Close)), (4, [], []))

    def test_subscriber_moves_when_its_node_loses_the_quorum_but_not_for_a_replayed_loss(self) -> None:
        one, two = self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 7, 0)))
        for number, time_s, links in ((1, WALL_S - 60, []), (2, WALL_S + 1, [two])):
            document = json.dumps({"id": number, "kind": "quorum_lost", "time_s": time_s}).encode()
            produced = self.receive(one, wire.Event(follow.query, document, 0))
            self.assertEqual(len(self.of(effects.DeliverEvent, produced)), 1)
            self.assertEqual([link for link, _ in self.sent(wire.Follow, produced)], links)

    def test_unanswered_renewal_moves_the_client_to_the_standby(self) -> None:
        self.begin()
        self.welcome(1, 1, newest=168)
        self.welcome(2, self.standby, newest=168)
        self.do(self.session.ask(self.now_s, 7, wire.AskLease(1, "kv", 5, True, 1), 2.0))
        self.assertEqual(self.of(Using, self.wait(2.1)), [Using(self.standby)])

    def test_expired_long_poll_is_cancelled_on_the_node(self) -> None:
        self.begin()
        self.welcome(1, 1, newest=168)
        ((_, question),) = self.sent(wire.AskChanges, self.watch(1.0))
        produced = self.wait(1.1)
        self.assertEqual(len(self.of(effects.DeliverQueryFailed, produced)), 1)
        self.assertEqual(self.sent(wire.Unfollow, produced), [(1, wire.Unfollow(question.query))])

    def test_query_that_the_node_does_not_support_fails_locally(self) -> None:
        """The node would close the connection."""
        self.connect()
        produced = self.watch()
        self.assertEqual(self.sent(wire.AskChanges, produced), [])
        (failed,) = self.of(effects.DeliverQueryFailed, produced)
        self.assertIs(failed.failure.kind, FailureKind.BAD_REQUEST)
        self.assertIn("node 1 runs an older version", failed.failure.reason)

    def test_queries_over_the_limit_are_overloaded(self) -> None:
        self.connect()
        for ticket in range(QUERIES_MAX):
            self.ask(ticket)
        (failed,) = self.of(effects.DeliverQueryFailed, self.ask(QUERIES_MAX))
        self.assertIs(failed.failure.kind, FailureKind.OVERLOADED)

    def test_close_fails_queries_and_subscriptions(self) -> None:
        self.connect()
        self.ask()
        self.do(self.session.subscribe(self.now_s, WALL_S, 8))
        self.assertEqual(len(self.of(effects.DeliverQueryFailed, self.do(self.session.close(self.now_s)))), 2)

    # --- events ---

    def event(self, number: int, query: int, time_s: float, missed: int = 0) -> wire.Event:
        """Build an event message."""
        document = {"id": number, "kind": "k", "time_s": time_s}
        return wire.Event(query, json.dumps(document).encode(), missed)

    def events(self, produced: Iterable[Effect]) -> list[tuple[int, int]]:
        """Return the reporting node and the ID of each delivered event."""
        return [(each.event.reported_by, each.event.id) for each in self.of(effects.DeliverEvent, produced)]

    def test_events_are_delivered_until_the_subscription_is_cancelled(self) -> None:
        self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8, after=3)))
        self.assertEqual(follow.after, 3)
        produced = self.receive(1, self.event(5, follow.query, 10.0, missed=1))
        document = {"id": 5, "kind": "k", "time_s": 10.0}
        self.assertEqual(
            self.of(effects.DeliverEvent, produced), [effects.DeliverEvent(8, Event(1, 5, 10.0, "k", document, 1))]
        )
        # The node's clock was stepped.
        self.assertEqual(self.events(self.receive(1, self.event(6, follow.query, 9.0))), [(1, 6)])
        self.assertEqual(
            self.sent(wire.Unfollow, self.do(self.session.forget(self.now_s, 8))), [(1, wire.Unfollow(follow.query))]
        )
        self.assertEqual(self.events(self.receive(1, self.event(7, follow.query, 11.0))), [])

    def follow(self, link: int, query: int, place: wire.Place) -> None:
        """Confirm a subscription, with the position from which the node resumes."""
        self.receive(link, wire.Following(query, place))

    def emit(self, link: int, query: int, number: int, kind: str, **facts: Any) -> list[tuple[int, int]]:
        """Send an event with a skewed timestamp, and return the events that the subscriber receives."""
        document = {"id": number, "kind": kind, "time_s": 1000.0 * link, **facts}
        return self.events(self.receive(link, wire.Event(query, json.dumps(document).encode())))

    def test_subscription_resumes_at_its_log_position_despite_clock_skew(self) -> None:
        one, two = self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
        self.assertEqual((follow.after, follow.place), (None, wire.Place()))
        self.follow(one, follow.query, wire.Place("A", 49, 20, 7, (4, 5)))
        for number, kind, facts in (
            (50, "node_normal", {"node_id": 5, "standing": "normal", "seq": 21}),
            (51, "master_changed", {"node_id": 2, "epoch": 7}),
            (52, "node_inactive", {"node_id": 3, "standing": "inactive"}),
        ):
            self.assertEqual(self.emit(one, follow.query, number, kind, **facts), [(1, number)])
        produced = self.receive(one, wire.Leaving("away"))
        self.assertEqual(self.sent(wire.Unfollow, produced), [(one, wire.Unfollow(follow.query))])
        ((link, again),) = self.sent(wire.Follow, produced)
        self.assertEqual((link, again.after, again.place), (two, 0, wire.Place("A", 52, 22, 8, (3, 4))))
        self.assertEqual(self.emit(one, follow.query, 53, "own_standing"), [])
        self.follow(two, again.query, msgspec.structs.replace(again.place, life="B", event=1))
        self.assertEqual(self.emit(two, again.query, 2, "own_standing"), [(self.standby, 2)])

    def test_events_that_a_lagging_node_repeats_are_dropped(self) -> None:
        one, two = self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
        self.follow(one, follow.query, wire.Place("A", 49, 20, 7))
        self.emit(one, follow.query, 50, "node_normal", node_id=3, standing="normal", seq=25)
        ((_, again),) = self.sent(wire.Follow, self.lose(one))
        self.follow(two, again.query, wire.Place("B", 9, 26, 7))
        for number, seq, news in ((10, 24, 0), (11, 25, 0), (12, 26, 1), (13, 26, 1)):
            reported = self.emit(two, again.query, number, "node_normal", node_id=number, standing="normal", seq=seq)
            self.assertEqual(len(reported), news)
        for number, epoch, news in ((14, 6, 0), (15, 7, 1)):
            self.assertEqual(len(self.emit(two, again.query, number, "master_changed", epoch=epoch)), news)

    def test_subscription_resumes_by_event_number_on_the_same_incarnation(self) -> None:
        self.begin()
        self.welcome(1, 1)
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
        self.follow(1, follow.query, wire.Place("A", 49, 20, 7))
        self.emit(1, follow.query, 50, "own_standing")
        self.lose(1)
        self.wait(0.5)
        link = next(each.link for each in reversed(self.of(Dial)) if "node1" in each.address)
        ((_, again),) = self.sent(wire.Follow, self.welcome(link, 1))
        self.assertEqual(again.place, wire.Place("A", 50, 20, 7))

    def test_events_are_deduplicated_by_time_while_no_position_is_known(self) -> None:
        one, two = self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
        self.receive(one, self.event(50, follow.query, 100.0))
        ((link, again),) = self.sent(wire.Follow, self.lose(one))
        self.assertEqual((link, again.after, again.place), (two, 0, wire.Place()))
        reported = [self.receive(two, self.event(k, again.query, 98.0 + k)) for k in (0, 1, 2, 3)]
        self.assertEqual([self.events(each) for each in reported], [[], [], [(self.standby, 2)], [(self.standby, 3)]])

    def test_time_is_still_compared_after_a_failover_without_a_position(self) -> None:
        one, two = self.connect()
        ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
        ((_, again),) = self.sent(wire.Follow, self.lose(one))
        self.follow(two, again.query, wire.Place("B", 0, 1, 0))
        reported = [self.receive(two, self.event(k, again.query, 95.5 + k)) for k in (0, 1)]
        self.assertEqual([self.events(each) for each in reported], [[], [(self.standby, 1)]])

    def test_subscription_without_a_node_starts_once_one_is_available(self) -> None:
        self.begin()
        self.do(self.session.subscribe(self.now_s, WALL_S, 8))
        ((_, follow),) = self.sent(wire.Follow, self.welcome(1, 1))
        self.assertEqual((follow.after, follow.place), (None, wire.Place()))

    def test_after_is_kept_until_a_node_is_available(self) -> None:
        self.begin()
        self.do(self.session.subscribe(self.now_s, WALL_S, 8, after=7))
        ((_, follow),) = self.sent(wire.Follow, self.welcome(1, 1))
        self.assertEqual(follow.after, 7)
        self.assertEqual(self.events(self.receive(1, self.event(8, follow.query, 1.0))), [(1, 8)])

    def test_malformed_event_closes_the_link(self) -> None:
        for document in (b"{", b"[]", b'{"id": 1}', b'{"id": 1, "kind": "k", "time_s": 1.0, "seq": "x"}'):
            self.setUp()
            self.connect()
            ((_, follow),) = self.sent(wire.Follow, self.do(self.session.subscribe(self.now_s, WALL_S, 8)))
            self.assertEqual(len(self.of(Close, self.receive(1, wire.Event(follow.query, document)))), 1)


# --- random schedules ------------------------------------------------------------------------


@attrs.define(eq=False)
class Part:
    """A transaction that a simulated node has received and not decided yet."""

    link: int
    batch: int
    place: int
    number: int


@extended
@cpu_bound
class RandomScheduleTests(SessionCase):
    """Simulated nodes that share a log, and that respond, drop links and leave at random.

    At the end, once the nodes have decided all remaining transactions, the reported outcomes are checked against the
    log.

    :ivar placed: the seq of each committed transaction number.
    :ivar floor: the number up to which transactions are finished and are never applied again.
    :ivar parts: the undecided transactions on the nodes, including those whose link is gone.
    """

    def play(self, seed: int) -> None:
        """Run and check the schedule for one seed."""
        SessionCase.setUp(self)
        self.random = Random(seed)
        self.placed: dict[int, int] = {}
        self.floor = 0
        self.parts: list[Part] = []
        self.open: dict[int, int] = {}
        self.dialling: dict[int, int] = {}
        self.numbers: dict[tuple[int, int], int] = {}
        self.submitted = 0
        self.tickets = 0
        self.begin(waiting_max=60)
        for _ in range(300):
            self.random.choice(self.moves())()
            self.check_limits()
        self.settle_down()
        self.check_outcomes()

    def do(self, produced: list[Effect]) -> list[Effect]:
        """Execute the session's effects on the simulated nodes."""
        SessionCase.do(self, produced)
        for effect in produced:
            if isinstance(effect, Dial):
                self.dialling[effect.link] = int(effect.address[len("tcp:node")])
            elif isinstance(effect, Close):
                self.dialling.pop(effect.link, None)
                self.open.pop(effect.link, None)
            elif isinstance(effect, Send) and isinstance(effect.message, wire.Submit):
                self.take(effect.link, effect.message)
        return produced

    def take(self, link: int, submit: wire.Submit) -> None:
        """Receive transactions on a node."""
        assert submit.done < submit.first, "done passes what is being sent"
        self.floor = max(self.floor, submit.done)
        for place in range(len(submit.payloads)):
            self.parts.append(Part(link, submit.batch, place, submit.first + place))

    def moves(self) -> list[Any]:
        """Return the actions that are possible now."""
        moves: list[Any] = [self.pass_time, self.submit_random, self.submit_random]
        if self.dialling:
            moves += [self.accept, self.accept, self.fail_to_connect]
        if self.parts:
            moves += [self.settle_one, self.settle_run] * 4
        if self.open:
            moves += [self.drop, self.leave]
        return moves

    def submit_random(self) -> None:
        count = self.random.choice([1, 1, 3, 20])
        self.tickets += 1
        overloaded = self.submit(count, ticket=self.tickets, timeout_s=self.random.choice([0.3, 2.0, 5.0]))
        refused = sum(len(each.places) for each in self.of(DeliverFailed, overloaded) if each.ticket == self.tickets)
        for place in range(count - refused):
            self.submitted += 1
            self.numbers[self.tickets, place] = self.submitted

    def accept(self) -> None:
        link, node_id = self.dialling.popitem()
        self.open[link] = node_id
        self.welcome(link, node_id, outstanding_max=30, serving=self.random.random() < 0.9)

    def fail_to_connect(self) -> None:
        link, _ = self.dialling.popitem()
        self.lose(link)

    def drop(self) -> None:
        link = self.random.choice(list(self.open))
        del self.open[link]
        self.lose(link)

    def leave(self) -> None:
        link = self.random.choice(list(self.open))
        self.receive(link, wire.Leaving("away"))

    def pass_time(self) -> None:
        mute = tuple(link for link in self.open if self.random.random() < 0.2)
        self.wait(self.random.choice([0.01, 0.1, 0.5]), mute)

    def settle_one(self) -> None:
        self.settle([self.parts.pop(self.random.randrange(len(self.parts)))])

    def settle_run(self) -> None:
        """Decide all remaining transactions of one batch."""
        first = self.random.choice(self.parts)
        run = [part for part in self.parts if (part.link, part.batch) == (first.link, first.batch)]
        for part in run:
            self.parts.remove(part)
        for part in run:
            self.settle([part])

    def settle(self, parts: list[Part]) -> None:
        """Decide transactions on a node, and usually respond if its link is still open."""
        for part in parts:
            answer = self.decide(part)
            if part.link in self.open and self.random.random() < 0.95:
                self.receive(part.link, answer)

    def decide(self, part: Part) -> wire.Committed | wire.Failed:
        seq = self.placed.get(part.number)
        if seq is None and self.random.random() < 0.6 and part.number > self.floor:
            seq = self.placed[part.number] = len(self.placed) + 1
        if seq is not None and part.number > self.floor:
            return wire.Committed(part.batch, part.place, seq, 0, (b"%d" % part.number,))
        kinds = list(FailureKind)[:4] if part.number > self.floor else [FailureKind.OUTCOME_UNKNOWN]
        kind = self.random.choice(kinds)
        if kind is FailureKind.OUTCOME_UNKNOWN:  # it may still be committed
            self.parts.append(attrs.evolve(part, link=0))
        return wire.Failed(part.batch, (part.place,), kind, "chance")

    def settle_down(self) -> None:
        """Stop submitting, and advance the clock until every transaction has an outcome."""
        for _ in range(200):
            if self.session.unanswered == 0:
                break
            if self.dialling:
                self.accept()
            self.pass_time()
        self.assertEqual(self.session.unanswered, 0)
        for part in [*self.parts]:
            self.decide(part)

    def check_limits(self) -> None:
        unreported = [number for who, number in self.numbers.items() if not self.is_reported(who)]
        self.assertLessEqual(self.session.unanswered, 60 + 30)
        self.assertEqual(self.session.unanswered, len(unreported))
        self.assertLess(self.session.done, min(unreported, default=self.submitted + 1))

    def is_reported(self, who: tuple[int, int]) -> bool:
        return who in self.reported.committed or who in self.reported.failed

    def check_outcomes(self) -> None:
        """Check that the reported outcomes agree with the log."""
        for who, number in self.numbers.items():
            self.assertTrue(self.is_reported(who), f"{who} has no outcome")
            if who in self.reported.committed:
                expected = (self.placed[number], 0, b"%d" % number)
                self.assertEqual(self.reported.committed[who], expected)
            elif self.reported.failed[who].kind is FailureKind.OUTCOME_UNKNOWN:
                self.assertEqual(self.reported.names[who], f"s#{number}")
            else:
                self.assertNotIn(number, self.placed, f"{who} failed with {self.reported.failed[who]}")

    def test_reported_outcomes_agree_with_the_log(self) -> None:
        reported = {"committed": 0, "aborted": 0, "outcome-unknown": 0, "no-quorum": 0, "overloaded": 0}
        for seed in range(400 if THOROUGH else 150):
            try:
                self.play(seed)
            except Exception as error:
                raise AssertionError(f"seed {seed}: {error!r}") from error
            for ticket in range(1, self.tickets + 1):
                for kind in self.reported.kinds(ticket).values():
                    reported[kind] += 1
        self.assertGreater(min(reported.values()), 100, reported)
