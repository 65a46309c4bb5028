"""Tests of how applications use and misuse clients: invalid arguments, threads, forks, signals and deadlines."""

import socket
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import blockingCallFromThread, deferToThread

from tests import ROOT
from tests.client.client_case import ClientCase, FakeNodeCase
from tests.client.forking_program import KEYS
from tests.client.test_session import SessionCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.client import BadRequest, ClientClosed, Unreachable, blocking, connect
from txvbcast.client.effects import DeliverFailed, Dial
from txvbcast.client.session import Session
from txvbcast.config import LimitsConfig
from txvbcast.errors import Aborted, NoQuorum
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv import decode_result, put_payload

#: Invalid calls that apply to the clients and the service, each with the name of the invalid argument.
WRONG = [
    ("submit", ("kv", "a text"), {}, "payload"),
    ("submit", ("kv", None), {}, "payload"),
    ("submit", ("kv", 5), {}, "payload"),
    ("submit", (b"kv", b""), {}, "rm"),
    ("submit", ("kv", b""), {"request_id": 5}, "request_id"),
    ("submit", ("kv", b""), {"timeout": "5"}, "the timeout"),
    ("submit", ("kv", b""), {"mode": 2}, "mode"),
]
#: Invalid calls of the methods that only clients have.
WRONG_OF_CLIENTS = [
    ("submit_many", ("kv", [b"", "a text"]), {}, "payloads[1]"),
    ("submit_many", ("kv", b"bytes alone"), {}, "payloads"),
    ("submit_many", ("kv", [b"", b""]), {"request_ids": "ab"}, "request_ids"),
    ("put", ("k", 5), {}, "value"),
    ("put", (b"k", b""), {}, "key"),
    ("put", ("k", b""), {"if_version": "7"}, "if_version"),
    ("delete", (None,), {}, "key"),
    ("get", (b"k",), {}, "key"),
    ("get", ("k",), {"timeout": "5"}, "the timeout"),
    ("items", (b"k",), {}, "prefix"),
    ("outcome", (5,), {}, "request_id"),
    ("events", ("0",), {}, "after"),
]


class ArgumentTests(ClientCase):
    """An invalid argument fails its own call with a message that names it, and affects no other call."""

    async def check(self, target: Any, call: Any, wrong: list[Any]) -> None:
        """Check that each call in ``wrong`` raises a TypeError that names the argument."""
        for name, positional, named, which in wrong:
            with self.assertRaises(TypeError, msg=f"{name} {positional} {named}") as caught:
                await call(getattr(target, name), *positional, **named)
            self.assertTrue(str(caught.exception).startswith(f"{which} must be "), caught.exception)

    async def test_wrong_type_raises_type_error_and_sends_nothing(self) -> None:
        await self.start()
        client, blocking_client, service = await self.client(1), await self.blocking_client(1), self.services[0]

        async def call(method: Any, *args: Any, **kwargs: Any) -> Any:
            return await method(*args, **kwargs)

        await client.put("before", "Köln")
        before = service.driver.applied
        others = [client.submit("kv", put_payload(f"{k}", b"")) for k in range(5)]
        await self.check(client, call, WRONG + WRONG_OF_CLIENTS)
        await self.check(blocking_client, deferToThread, WRONG + WRONG_OF_CLIENTS)
        await self.check(service, call, WRONG)
        self.assertEqual({decode_result(each.result).ok for each in await gatherResults(others)}, {True})
        self.assertEqual(service.driver.applied, before + 1)
        got = await client.get("before")
        assert got is not None
        self.assertEqual(got.value, "Köln".encode())

    async def test_invalid_value_fails_without_affecting_coalesced_submits(self) -> None:
        await self.start()
        client = await self.client(1)
        other = client.submit("register", b"1")
        named = client.submit("register", b"2", request_id="n")
        for arguments in (
            ("register", b"x" * (LimitsConfig().payload + 1)),
            ("register", b"", "broadcast", 5.0, "i" * 129),
        ):
            self.assertRaises(BadRequest, client.submit, *arguments)
        for timeout in (float("nan"), float("inf"), 0):
            self.assertRaises(ValueError, client.submit, "register", b"", timeout=timeout)
            self.assertRaises(ValueError, self.services[0].submit, "register", b"", timeout=timeout)
        self.assertRaises(ValueError, self.services[0].submit, "register", b"", request_id="i" * 10**6)
        await gatherResults([other, named])

    async def test_connect_and_event_wait_validate_their_arguments(self) -> None:
        await self.start()
        endpoint = self.endpoint(1)
        for way in (connect, blocking.connect):
            for wrong in ((5,), (endpoint, None), ([endpoint],)):
                self.assertRaises(TypeError, way, *wrong)
            times = ({"timeout": None}, {"timeout": "5"}, {"silence_timeout": "1"}, {"patience": "5"})
            for named in (*times, {"program": b""}, {"cluster_id": 5}):
                self.assertRaises(TypeError, way, endpoint, **named)
            for time_s in (float("nan"), -1):
                self.assertRaises(ValueError, way, endpoint, timeout=time_s)
        blocking_client = await self.blocking_client(1)
        events = await deferToThread(blocking_client.events)
        with self.assertRaises(TypeError):
            await deferToThread(events.wait, "5")
        self.assertIsNone(await deferToThread(events.wait, -1))

    async def test_call_outside_the_reactor_thread_raises_runtime_error(self) -> None:
        await self.start()
        client = await self.client(1)
        calls: tuple[Callable[[], Any], ...] = (
            partial(client.submit, "register", b"1"),
            partial(client.submit_many, "register", [b"1"]),
            client.events,
            client.close,
            partial(self.services[0].submit, "register", b"1"),
            partial(self.services[0].begin_change, "snapshot", 1.0),
        )
        for call in calls:
            with self.assertRaises(RuntimeError) as caught:
                await deferToThread(call)
            self.assertIn("must be used in the reactor thread", str(caught.exception))
        await deferToThread(blockingCallFromThread, reactor, client.submit, "register", b"1")

    async def test_request_id_reused_for_another_payload_is_aborted_on_every_node(self) -> None:
        await self.start()
        first = await (await self.client(1)).submit("register", b"1", request_id="order-4711")
        for node_id in (1, 2, 3):
            client = await self.client(node_id)
            self.assertEqual(await client.submit("register", b"1", request_id="order-4711"), first)
            with self.assertRaises(Aborted) as caught:
                await client.submit("register", b"2", request_id="order-4711", mode="2pc")
            self.assertIn("'order-4711' was used for another transaction", caught.exception.reason)


@extended
class WrongPortTests(ClientCase):
    async def test_http_port_is_named_in_the_error(self) -> None:
        """An HTTP server responds only after it has read a whole line."""
        await self.start()
        endpoint = f"tcp:{self.configs[0].listen.http}"
        for connecting in (connect(endpoint, timeout=1.0), deferToThread(blocking.connect, endpoint, timeout=1.0)):
            with self.assertRaises(Unreachable) as caught:
                await connecting
            self.assertIn("this is an HTTP port (a node's listen.http?)", str(caught.exception))
            self.assertIn(f"use {self.configs[0].listen.client}", str(caught.exception))


@extended
class ForkTests(ClientCase):
    """A forked child gets its own session, and the parent's connections keep working."""

    async def lines(self, kind: str) -> dict[str, list[str]]:
        """Run the forking script, and return each process's output fields by process name."""
        await self.start()
        words = [
            sys.executable,
            str(ROOT / "tests" / "client" / "forking_program.py"),
            kind,
            *map(self.endpoint, (1, 2, 3)),
        ]
        ran = await deferToThread(
            subprocess.run, words, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=WAIT_S
        )
        self.assertEqual((ran.returncode, ran.stderr), (0, ""))
        return {name: facts for name, *facts in map(str.split, ran.stdout.splitlines())}

    async def check(self, kind: str, *names: str) -> None:
        """Check that each process wrote all its keys under its own session, and that the parent kept its session."""
        found = await self.lines(kind)
        self.assertEqual({name: facts[2] for name, facts in found.items() if name != "afterwards"},
                         dict.fromkeys(names, str(KEYS)))  # fmt: skip
        self.assertEqual(found["afterwards"][:2], found["parent"][:2])
        self.assertEqual(len({session for session, *_ in found.values()}), len(names))
        items = await (await self.client(2)).items()
        there = Counter(item.value.decode() for item in items if item.key.startswith(f"{item.value.decode()}/"))
        self.assertEqual({name: there[name] for name in names}, dict.fromkeys(names, KEYS))

    async def test_blocking_client_works_in_parent_and_children(self) -> None:
        await self.check("blocking", "parent", "child0", "child1", "child2")

    async def test_twisted_client_works_in_parent_and_child(self) -> None:
        await self.check("twisted", "parent", "child")

    async def test_client_works_after_daemonizing_while_connecting(self) -> None:
        self.assertEqual((await self.lines("daemon"))["daemon"][2], "1")


class ThreadTests(FakeNodeCase):
    """Threads that share a blocking client, against fake nodes."""

    async def test_concurrent_calls_each_get_their_own_result_and_timeout(self) -> None:
        client = await deferToThread(blocking.connect, self.endpoint)
        waiting = [deferToThread(client.submit, "kv", b"%d" % k, timeout=WAIT_S) for k in range(5)]
        await self.until(lambda: len(self.submits()) == 5)
        with self.assertRaises(NoQuorum):
            await deferToThread(client.get, "k", timeout=0.1)
        self.assertEqual([each.called for each in waiting], [False] * 5)
        for submit in reversed(self.submits()):
            self.nodes[-1].send(wire.Committed(submit.batch, 0, 7, int(submit.payloads[0]), (submit.payloads[0],)))
        committed = await gatherResults(waiting)
        self.assertEqual([(each.index, each.result) for each in committed], [(k, b"%d" % k) for k in range(5)])
        await deferToThread(client.close)

    async def test_close_from_another_thread_wakes_all_waiting_calls(self) -> None:
        client = await deferToThread(blocking.connect, self.endpoint)
        events = await deferToThread(client.events)
        asking: list[Deferred[Any]] = [deferToThread(client.get, "k", timeout=WAIT_S) for _ in range(3)]
        listening = deferToThread(events.wait)
        await self.until(lambda: sum(isinstance(each, wire.GetKeys) for node in self.nodes for each in node.got) == 3)
        await deferToThread(client.close)
        for each in asking:
            with self.assertRaises(ClientClosed):
                await each
        self.assertIsNone(await listening)

    async def test_slow_dns_does_not_delay_connect_beyond_its_timeout(self) -> None:
        answer, resolve = threading.Event(), socket.getaddrinfo
        asked: list[str] = []

        def slow(host: str, *args: Any, **kwargs: Any) -> Any:
            if host != "slow.example":
                return resolve(host, *args, **kwargs)
            if kwargs.get("flags"):
                raise OSError("not a numeric address")
            asked.append(host)
            answer.wait(WAIT_S)
            return resolve("127.0.0.1", *args, **kwargs)

        self.patch(socket, "getaddrinfo", slow)
        with self.assertRaises(Unreachable):
            await deferToThread(blocking.connect, "tcp:slow.example:1", timeout=0.1)
        port = self.endpoint.rpartition(":")[2]
        connecting = deferToThread(blocking.connect, f"tcp:slow.example:{port}", timeout=WAIT_S)
        await self.until(lambda: len(asked) == 2)
        answer.set()
        await deferToThread((await connecting).close)


@extended
class SignalTests(ClientCase):
    async def test_signal_handler_can_use_and_close_the_client_during_a_wait(self) -> None:
        await self.start()
        words = [sys.executable, str(ROOT / "tests" / "client" / "interrupted_program.py"), self.endpoint(1)]
        ran = await deferToThread(
            subprocess.run, words, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=WAIT_S
        )
        self.assertEqual((ran.stdout.split(), ran.stderr), (["True", "in-use", "None"], ""))


class SessionLimitTests(SessionCase):
    def test_half_second_timeout_expires_within_a_second(self) -> None:
        self.connect()
        self.submit(2, timeout_s=0.5)
        self.do(self.session.ask(self.now_s, 9, wire.GetKeys(1, "kv", ("k",), True, 1), 0.5))
        self.wait(0.9)
        self.assertEqual(self.reported.kinds(), dict.fromkeys(range(2), "outcome-unknown"))

    def test_answered_payloads_stop_counting_towards_the_byte_limit(self) -> None:
        self.connect(waiting_bytes_max=100)
        ((_, submit),) = self.sent(wire.Submit, self.submit_sizes(1, 40, 40))
        (refused,) = self.of(DeliverFailed, self.submit_sizes(2, 10, 20))
        self.assertEqual(refused.places, (1,))
        self.assertIn("this client has 90 bytes of outstanding payloads (limit 100)", refused.failure.reason)
        self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"",)))
        self.assertEqual(self.of(DeliverFailed, self.submit_sizes(3, 50)), [])
        (refused,) = self.of(DeliverFailed, self.submit_sizes(4, 1))
        self.assertIn("100 bytes of outstanding payloads", refused.failure.reason)

    def submit_sizes(self, ticket: int, *sizes: int) -> list[Any]:
        """Submit payloads of the given sizes."""
        return self.do(self.session.submit(self.now_s, ticket, "kv", [bytes(size) for size in sizes]))

    def test_unsent_transaction_fails_with_client_closed(self) -> None:
        self.begin()
        self.submit(1)
        self.do(self.session.close(self.now_s, "the client is closed"))
        self.assertIsInstance(self.reported.failed[1, 0].error(), ClientClosed)

    def test_restart_keeps_the_cluster_and_drops_outstanding_requests(self) -> None:
        self.connect()
        self.submit(3)
        self.session.restart("other")
        self.assertEqual((self.session.name, self.session.node_id, self.session.unanswered), ("other", 0, 0))
        self.assertEqual(self.session.cluster_id, "c")
        self.log.clear()
        self.do(self.session.start(self.now_s))
        (dial,) = self.of(Dial)
        self.assertGreater(dial.link, 1)  # late events of the old link must not count for it
        self.welcome(dial.link, 1)
        ((_, submit),) = self.sent(wire.Submit, self.submit(1, ticket=2))
        self.assertEqual((submit.first, self.sent(wire.ClientHello)[0][1].session), (1, "other"))

    def test_session_option_of_the_wrong_type_raises_type_error(self) -> None:
        for options in ({"silence_timeout_s": "1"}, {"program": 5}, {"cluster_id": b"c"}):
            self.assertRaises(TypeError, Session, ["tcp:a:1"], "s", **options)
