"""Tests of the clients against in-process nodes, over real sockets."""

import subprocess
import sys
from collections.abc import Callable
from typing import Any

from twisted.internet import reactor as default_reactor
from twisted.internet.defer import Deferred, ensureDeferred, gatherResults
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.client.client_case import ClientCase, FakeNodeCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.client import (
    BadRequest,
    ClientClosed,
    Event,
    KeyValue,
    Outcomes,
    Unreachable,
    blocking,
    connect,
)
from txvbcast.client.effects import DeliverCommitted, DeliverFailed
from txvbcast.client.endpoints import host_and_port
from txvbcast.client.failures import CallFailure
from txvbcast.client.subscriptions import EVENTS_WAITING_MAX, EventBuffer
from txvbcast.config import LimitsConfig
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Overloaded, Vetoed
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind, Item
from txvbcast.wire.kv import decode_result, put_payload
from txvbcast.wire.messages import Mode

reactor: Any = default_reactor


class MethodTests(ClientCase):
    async def check(self, client: Any, call: Callable[..., Any]) -> None:
        """Exercise the client's methods. ``call`` invokes one and returns its result."""
        self.assertEqual((client.node_id, client.cluster_id), (1, self.configs[0].cluster_id))
        first = await call(client.submit, "register", b"one")
        second = await call(client.submit, "register", b"two", mode="3pc", timeout=WAIT_S)
        self.assertEqual((first.result, second.result, second.index), (b"", b"one", 0))
        again = await call(client.submit, "register", b"two", request_id=f"{client.session}#2")
        self.assertEqual(again, second)
        self.assertEqual(await call(client.outcome, f"{client.session}#2"), second)
        self.assertIsNone(await call(client.outcome, "nobody's"))
        for wrong, error in ((b"no", Aborted), (b"x" * (LimitsConfig().payload + 1), ValueError)):
            with self.assertRaises(error):
                await call(client.submit, "register", wrong, mode="2pc")
        with self.assertRaises(BadRequest) as caught:
            await call(client.submit, "nothing", b"")
        self.assertIn("unknown resource manager 'nothing'", caught.exception.reason)
        for arguments in ({"mode": "4pc"}, {"timeout": 0}):
            with self.assertRaises(ValueError):
                await call(client.submit, "register", b"", **arguments)
        self.assertEqual((await call(client.status))["node_id"], 1)
        await self.check_many(client, call)
        await self.check_keys(client, call)
        await call(client.close)
        await call(client.close)
        for name, arguments in (("submit", ("register", b"")), ("submit_many", ("register", [b""])), ("status", ())):
            with self.assertRaises(ClientClosed) as closed:
                await call(getattr(client, name), *arguments)
            self.assertEqual(closed.exception.reason, "the client is closed")
            self.assertIsInstance(closed.exception, NoQuorum)

    async def check_many(self, client: Any, call: Callable[..., Any]) -> None:
        """Exercise ``submit_many``."""
        outcomes = await call(client.submit_many, "register", [b"a", b"no", b"b"], mode=Mode.TWO_PHASE)
        self.assertEqual((len(outcomes), outcomes.committed, list(outcomes.failures)), (3, 2, [1]))
        self.assertIsInstance(outcomes[1], Aborted)
        self.assertEqual(outcomes[-1].result, b"a")
        self.assertEqual([type(each) for each in outcomes], [Committed, Vetoed, Committed])
        self.assertEqual(outcomes[1].reason, "it says no")
        for arguments in ((), {"request_ids": ["a", "b"]}):
            with self.assertRaises(ValueError):
                await call(client.submit_many, "register", [], **dict(arguments))
        outcomes = await call(client.submit_many, "register", [b"c", b"c"], request_ids=["r", "r"])
        self.assertEqual(outcomes[0], outcomes[1])

    async def check_keys(self, client: Any, call: Callable[..., Any]) -> None:
        """Exercise the key-value methods."""
        self.assertIsNone(await call(client.get, "k/1"))
        put = await call(client.put, "k/1", b"v", if_version=0)
        self.assertTrue(put.ok)
        self.assertFalse((await call(client.put, "k/1", b"w", if_version=0)).ok)
        got = await call(client.get, "k/1")
        self.assertEqual(got, KeyValue(b"v", put.version, got.applied))
        self.assertGreater(got.applied, put.version)
        await call(client.put, "k/2", b"w", mode="2pc")
        self.assertEqual((await call(client.get, "k/2", consistency="local")).value, b"w")
        with self.assertRaises(ValueError):
            await call(client.get, "k/1", consistency="none")
        self.assertEqual([item.key for item in await call(client.items, "k/")], ["k/1", "k/2"])
        self.assertEqual((await call(client.items, "k/1"))[0], Item("k/1", b"v", put.version))
        self.assertTrue((await call(client.delete, "k/1", if_version=put.version)).ok)
        self.assertEqual(await call(client.items, "k/1"), [])

    async def test_methods_work_on_the_twisted_client(self) -> None:
        await self.start()

        async def call(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            return await method(*args, **kwargs)

        await self.check(await self.client(1), call)

    async def test_methods_work_on_the_blocking_client(self) -> None:
        await self.start()
        await self.check(await self.blocking_client(1), deferToThread)

    async def test_methods_work_on_the_asyncio_client(self) -> None:
        await self.start()
        await self.check(*await self.asyncio_client(1))

    async def test_listing_of_several_pages_is_complete(self) -> None:
        await self.start()
        client, blocking_client = await self.client(), await self.blocking_client()
        keys = [f"key {k:05}" for k in range(2500)]
        outcomes = await client.submit_many("kv", [put_payload(key, b"v") for key in keys])
        self.assertEqual(outcomes.committed, 2500)
        self.assertEqual([item.key for item in await client.items("key")], keys)
        self.assertEqual([item.key for item in await deferToThread(blocking_client.items, "key")], keys)

    async def test_submits_in_one_reactor_turn_share_a_log_entry(self) -> None:
        await self.start()
        client = await self.client()
        waiting = [client.submit("kv", put_payload(f"{k}", b"v")) for k in range(100)]
        waiting.append(client.submit("kv", put_payload("named", b"v"), request_id="n"))
        committed = await gatherResults(waiting)
        self.assertEqual([each.index for each in committed[:100]], list(range(100)))
        self.assertEqual(len({each.seq for each in committed[:100]}), 1)
        self.assertTrue(all(decode_result(each.result).ok for each in committed))

    async def test_cancelled_calls_still_commit_and_do_not_affect_others(self) -> None:
        await self.start()
        client = await self.client()
        one, other = (client.submit("register", text) for text in (b"1", b"2"))
        many = client.submit_many("register", [b"3"])
        status = ensureDeferred(client.status())
        for each in (one, many, status):
            each.addErrback(lambda failure: None)
            each.cancel()
        self.assertEqual((await other).index, 1)
        self.assertEqual((await client.status())["node_id"], 1)
        await self.until(lambda: self.registers[0].held == b"3")

    async def test_callback_can_submit_again(self) -> None:
        await self.start()
        client = await self.client()
        first = client.submit("register", b"1")
        second: Deferred[Any] = first.addCallback(lambda _: client.submit_many("register", [b"2"]))
        self.assertEqual((await second).committed, 1)


@extended
class EventTests(ClientCase):
    async def test_twisted_subscription_delivers_new_or_all_events_until_closed(self) -> None:
        await self.start()
        client = await self.client(1)
        now, all_of_it = client.events(), client.events(after=0)
        first = await all_of_it.__anext__()
        self.assertEqual((first.told_by, first.id, first.document["kind"]), (1, 1, first.kind))
        self.assertEqual(first.reported_by, first.told_by)
        await self.services[0].driver.move_master(2)
        event = await self.next_of("master_changed", now)
        self.assertEqual((event.document["master"], event.told_by), (2, 1))
        all_of_it.close()
        await client.close()
        self.assertEqual([each async for each in now if each.id <= event.id], [])
        self.assertEqual([each async for each in client.events()], [])

    async def next_of(self, kind: str, events: Any) -> Event:
        """Return the next event of a kind."""
        async for event in events:
            if event.kind == kind:
                return event
        raise AssertionError("the events ended")

    async def test_blocking_subscription_delivers_events_until_closed(self) -> None:
        await self.start()
        client = await self.blocking_client(1)
        now = await deferToThread(client.events)
        await self.services[0].driver.move_master(2)
        event = await deferToThread(self.wait_for_master_blocking, 2, now)
        self.assertEqual((event.kind, event.told_by), ("master_changed", 1))
        self.assertIsNone(await deferToThread(now.wait, 0.01))
        await deferToThread(now.close)
        self.assertEqual(list(now), [])
        other = await deferToThread(client.events)
        await deferToThread(client.close)
        self.assertEqual(list(other), [])

    async def test_subscriptions_continue_after_the_node_stops(self) -> None:
        await self.start()
        client = await self.client(1)
        blocking_client = await self.blocking_client(1)
        events, plain_events = client.events(), await deferToThread(blocking_client.events)
        await gatherResults([ensureDeferred(client.status()), deferToThread(blocking_client.status)])  # both subscribed
        await self.services[0].stopService()
        event = await self.next_of("master_changed", events)
        self.assertIn(event.told_by, (1, 2, 3))
        await client.put("k", b"")  # the event may have reported only the loss of the master
        await self.until(lambda: self.services[1].status()["master"] in (2, 3))
        await self.until(lambda: all(service.status()["state"] == "normal" for service in self.services[1:]))
        other = 2 if self.services[1].status()["master"] == 3 else 3  # the healthier node has taken over
        await self.services[1].driver.move_master(other)
        found = await gatherResults(
            [
                ensureDeferred(self.wait_for_master(other, events)),
                deferToThread(self.wait_for_master_blocking, other, plain_events),
            ]
        )
        self.assertLessEqual({event.told_by for event in found}, {2, 3})

    async def wait_for_master(self, master: int, events: Any) -> Event:
        """Wait for the event that reports ``master`` as the new master."""
        while (event := await self.next_of("master_changed", events)).document["master"] != master:
            pass
        return event

    def wait_for_master_blocking(self, master: int, events: blocking.Events) -> Event:
        """Wait for the event that reports ``master`` as the new master, on a blocking client."""
        while (event := events.wait(WAIT_S)) is not None:
            if event.document.get("master") == master:
                return event
        raise TimeoutError(f"no event reported that node {master} is master")


@extended
class FailoverTests(ClientCase):
    async def test_no_transaction_fails_when_the_node_stops_cleanly(self) -> None:
        await self.start()
        client = await self.client(1)
        outcomes: list[Outcomes] = []

        async def load() -> None:
            while len(outcomes) < 60:
                outcomes.append(await client.submit_many("kv", [put_payload("k", b"%d" % k) for k in range(20)]))

        loads = [ensureDeferred(load()) for _ in range(4)]
        await self.until(lambda: len(outcomes) > 10)
        await self.services[0].stopService()
        self.assertIn(client.node_id, (2, 3))
        await gatherResults(loads)
        self.assertEqual([dict(each.failures) for each in outcomes if each.failures], [])

    async def test_blocking_client_fails_over_when_the_node_stopped_between_calls(self) -> None:
        await self.start()
        blocking_client = await self.blocking_client(1)
        await deferToThread(blocking_client.put, "k", b"1")
        await self.services[0].stopService()
        self.assertTrue((await deferToThread(blocking_client.put, "k", b"2")).ok)
        self.assertIn(blocking_client.node_id, (2, 3))

    async def test_close_fails_outstanding_calls(self) -> None:
        await self.start()
        client = await self.client(1)
        for service in self.services[1:]:
            await service.stopService()
        waiting = client.submit("register", b"1", timeout=60.0)
        await deferLater(reactor, 0.05)
        asking = ensureDeferred(client.get("k"))
        await client.close()
        with self.assertRaises((OutcomeUnknown, NoQuorum)) as caught:
            await waiting
        if isinstance(caught.exception, OutcomeUnknown):
            self.assertEqual(caught.exception.request_id, f"{client.session}#1")
        with self.assertRaises(NoQuorum):
            await asking


@extended
class ConnectFailureTests(ClientCase):
    async def unreachable(self, *endpoints: str, **options: Any) -> set[str]:
        """Return the Unreachable messages of the Twisted and the blocking client."""
        messages = set()
        for call in (connect, lambda *args, **kwargs: deferToThread(blocking.connect, *args, **kwargs)):
            with self.assertRaises(Unreachable) as caught:
                await call(*endpoints, **options)
            messages.add(str(caught.exception))
        return messages

    async def test_peer_port_is_named_in_the_error(self) -> None:
        await self.start()
        address = self.configs[0].listen.peer
        for text in await self.unreachable(f"tcp:{address.host}:{address.port}", timeout=2.0):
            self.assertIn("belongs to the peer port (listen.peer)", text)

    async def test_wrong_cluster_id_fails_without_waiting_for_the_timeout(self) -> None:
        await self.start()
        for text in await self.unreachable(self.endpoint(1), self.endpoint(2), cluster_id="other", timeout=60.0):
            self.assertEqual(text.count("refused: this node belongs to cluster"), 2)

    async def test_error_gives_the_reason_for_each_address(self) -> None:
        for text in await self.unreachable(self.endpoint(1), "tcp:no.such.host.invalid:1", timeout=2.0):
            self.assertRegex(text, "[Cc]onnection refused|Connection was refused")
            self.assertIn("no.such.host.invalid", text)
        for text in await self.unreachable("tcp:255.255.255.255:1", timeout=2.0):
            self.assertRegex(text, "Permission denied|unreachable")

    async def test_silent_listener_is_unreachable(self) -> None:
        port = reactor.listenTCP(0, Factory.forProtocol(Protocol), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        for text in await self.unreachable(f"tcp:127.0.0.1:{port.getHost().port}", timeout=0.2):
            self.assertIn("cannot connect to any node", text)

    async def test_cancelled_connect_leaves_the_reactor_clean(self) -> None:
        """Trial checks the reactor after each test."""
        connecting = connect("tcp:127.0.0.1:1")
        connecting.addErrback(lambda failure: None)
        connecting.cancel()
        await connecting

    def test_invalid_endpoints_raise_value_error(self) -> None:
        self.assertRaises(ValueError, connect)
        self.assertRaises(ValueError, connect, "nonsense")
        self.assertRaises(ValueError, blocking.connect)
        for wrong in ("ssl:h:1", "tcp:h", "tcp::1", "tcp:h:x", "tcp:1", "h:0", "http://h:1"):
            self.assertRaises(ValueError, blocking.connect, wrong)
        self.assertEqual(host_and_port(r"tcp:\:\:1:8421"), ("::1", 8421))
        self.assertEqual(host_and_port("tcp:[::1]:8421"), ("::1", 8421))
        for wrong in ("tcp:a..b:1", "tcp:a:99999"):
            self.assertRaises(ValueError, host_and_port, wrong)


class ConnectionFaultTests(FakeNodeCase):
    async def check(self, submit: Callable[..., Deferred[Outcomes]]) -> None:
        """Check that a batch survives back pressure, a reset, a close and malformed data."""
        payloads = [b"%d" % k + bytes(2**20) for k in range(20)]
        self.nodes[-1].tcp.pauseProducing()  # the payloads exceed the kernel's buffers
        waiting = submit("kv", payloads, timeout=WAIT_S)
        await deferLater(reactor, 0.1)
        self.nodes[-1].tcp.resumeProducing()
        await self.until(lambda: sum(len(each.payloads) for each in self.submits()) == 20)
        for times, end in enumerate(("abortConnection", "loseConnection", "nonsense"), 2):
            if end == "nonsense":
                self.nodes[-1].tcp.write(bytes(20))
            else:
                getattr(self.nodes[-1].tcp, end)()
            await self.until(lambda times=times: sum(len(each.payloads) for each in self.submits()) == 20 * times)
        for message in self.nodes[-1].got:
            if isinstance(message, wire.Submit):
                self.nodes[-1].send(wire.Committed(message.batch, 0, 9, message.first, (b"r",) * len(message.payloads)))
        outcomes = await waiting
        self.assertEqual([each.index for each in outcomes], list(range(1, 21)))  # the numbers did not change
        self.assertEqual({message.first for message in self.submits()}, set(range(1, 21)))

    async def test_twisted_client_survives_connection_faults(self) -> None:
        client = await connect(self.endpoint)
        await self.check(client.submit_many)
        await client.close()

    async def test_blocking_client_survives_connection_faults(self) -> None:
        client = await deferToThread(blocking.connect, self.endpoint)
        await self.check(lambda *args, **kwargs: deferToThread(client.submit_many, *args, **kwargs))
        await deferToThread(client.close)

    async def test_unanswered_query_and_rejected_subscription_raise_errors(self) -> None:
        client = await deferToThread(blocking.connect, self.endpoint)
        with self.assertRaises(NoQuorum):
            await deferToThread(client.get, "k", timeout=0.1)
        events = await deferToThread(client.events)
        waiting = deferToThread(next, events)
        await self.reject_subscription()
        with self.assertRaises(Overloaded):
            await waiting
        await deferToThread(client.close)
        self.nodes.clear()
        other = await connect(self.endpoint)
        subscription = ensureDeferred(other.events().__anext__())
        await self.reject_subscription()
        with self.assertRaises(Overloaded):
            await subscription
        await other.close()

    async def reject_subscription(self) -> None:
        """Wait for a subscription, and reject it with Overloaded."""

        def follows() -> list[wire.Follow]:
            return [message for message in self.nodes[-1].got if isinstance(message, wire.Follow)]

        await self.until(lambda: bool(self.nodes and follows()))
        self.nodes[-1].send(wire.QueryFailed(follows()[-1].query, FailureKind.OVERLOADED, "too many"))

    async def test_blocking_client_reconnects_after_a_reset_between_calls(self) -> None:
        client = await deferToThread(blocking.connect, self.endpoint)
        self.nodes[-1].tcp.abortConnection()
        await self.until(lambda: self.nodes[-1].tcp.disconnected)
        waiting = deferToThread(client.submit, "kv", b"x", timeout=WAIT_S)
        await self.until(lambda: len(self.submits()) == 1)
        self.nodes[-1].send(wire.Committed(self.submits()[0].batch, 0, 1, 0, (b"",)))
        await waiting
        await deferToThread(client.close)


class OfflineTests(unittest.SynchronousTestCase):
    def test_outcomes_are_indexed_in_submission_order(self) -> None:
        outcomes = Outcomes(6)
        outcomes.on_committed(DeliverCommitted(1, 3, 9, 0, (b"d", b"e")))
        outcomes.on_committed(DeliverCommitted(1, 0, 8, 5, (b"a", b"b")))
        outcomes.on_failed(DeliverFailed(1, (2,), CallFailure(FailureKind.OUTCOME_UNKNOWN, "late"), ("s#3",)))
        self.assertFalse(outcomes.complete)
        outcomes.on_failed(DeliverFailed(1, (5,), CallFailure(FailureKind.OVERLOADED, "full")))
        self.assertTrue(outcomes.complete)
        self.assertEqual(outcomes[0:2], [Committed(8, 5, b"a"), Committed(8, 6, b"b")])
        self.assertEqual(outcomes[4], Committed(9, 1, b"e"))
        self.assertEqual((outcomes.committed, list(outcomes.failures)), (4, [2, 5]))
        unknown = outcomes[2]
        assert isinstance(unknown, OutcomeUnknown)
        self.assertEqual(unknown.request_id, "s#3")
        self.assertIsInstance(outcomes[-1], Overloaded)
        self.assertRaises(IndexError, outcomes.__getitem__, 6)

    def test_full_event_buffer_drops_and_counts_the_oldest_events(self) -> None:
        waiting = EventBuffer()
        for number in range(EVENTS_WAITING_MAX + 3):
            waiting.add(Event(1, number, 0.0, "k", {}, missed=1 if number == 1 else 0))
        first = waiting.take()
        assert first is not None
        self.assertEqual((first.id, first.missed), (3, 4))

    def test_importing_the_client_installs_no_reactor(self) -> None:
        code = "import sys, txvbcast.client, txvbcast.client.blocking; print('twisted.internet.reactor' in sys.modules)"
        ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(ran.stdout, "False\n", ran.stderr)
