"""What programs do with a client: wrong arguments, many threads, forks, deadlines, a client that is closed."""

from __future__ import annotations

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
from tests.client.forking_program import KEYS
from tests.client.test_client import ClientCase, OddCase
from tests.client.test_session import SessionCase
from txvbcast.api.http import parsing
from txvbcast.client import BadRequest, ClientClosed, Unreachable, blocking, connect
from txvbcast.client.effects import DeliverFailed
from txvbcast.client.session import Session
from txvbcast.config import LimitsConfig
from txvbcast.errors import Aborted, NoQuorum
from txvbcast.wire import client_messages as wire
from txvbcast.wire.arguments import REQUEST_ID_CHARS_MAX
from txvbcast.wire.kv import decode_result, put_payload

#: Calls of both clients and of the service, and the argument that is wrong in each.
WRONG = [
    ("submit", ("kv", "a text"), {}, "payload"),
    ("submit", ("kv", None), {}, "payload"),
    ("submit", ("kv", 5), {}, "payload"),
    ("submit", (b"kv", b""), {}, "rm"),
    ("submit", ("kv", b""), {"request_id": 5}, "request_id"),
    ("submit", ("kv", b""), {"timeout": "5"}, "the timeout"),
    ("submit", ("kv", b""), {"mode": 2}, "mode"),
]
#: The same for what only clients have.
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


class Arguments(ClientCase):
    """A wrong one fails at the call, by name; nothing travels, and nobody else notices."""

    async def check(self, target: Any, call: Any, wrong: list[Any]) -> None:
        """Each of these calls."""
        for name, positional, named, which in wrong:
            with self.assertRaises(TypeError, msg=f"{name} {positional} {named}") as caught:
                await call(getattr(target, name), *positional, **named)
            self.assertTrue(str(caught.exception).startswith(f"{which} must be "), caught.exception)

    async def test_wrong_types(self) -> None:
        await self.start()
        client, plain, service = await self.client(1), await self.plain(1), self.services[0]

        async def call(method: Any, *args: Any, **kwargs: Any) -> Any:
            return await method(*args, **kwargs)

        await client.put("before", "Köln")
        before = service.driver.applied
        others = [client.submit("kv", put_payload(f"{k}", b"")) for k in range(5)]
        await self.check(client, call, WRONG + WRONG_OF_CLIENTS)
        await self.check(plain, deferToThread, WRONG + WRONG_OF_CLIENTS)
        await self.check(service, call, WRONG)
        self.assertEqual({decode_result(each.result).ok for each in await gatherResults(others)}, {True})
        self.assertEqual(service.driver.applied, before + 1)
        got = await client.get("before")
        assert got is not None
        self.assertEqual(got.value, "Köln".encode())

    async def test_wrong_values(self) -> None:
        """What the nodes would refuse with all that travels in the same message is refused alone."""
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
        self.assertEqual(REQUEST_ID_CHARS_MAX, parsing.REQUEST_ID_CHARS_MAX)

    async def test_connecting(self) -> None:
        """Wrong at ``connect``, and in the wait for an event."""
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
        plain = await self.plain(1)
        events = await deferToThread(plain.events)
        with self.assertRaises(TypeError):
            await deferToThread(events.wait, "5")
        self.assertIsNone(await deferToThread(events.wait, -1))

    async def test_another_thread(self) -> None:
        """Both the client with Twisted and the node are the reactor's; a call from elsewhere says so."""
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
            self.assertIn("belongs to the reactor's thread", str(caught.exception))
        await deferToThread(blockingCallFromThread, reactor, client.submit, "register", b"1")

    async def test_another_transaction_under_a_name(self) -> None:
        """Is refused by whichever node it is handed to."""
        await self.start()
        first = await (await self.client(1)).submit("register", b"1", request_id="order-4711")
        for node_id in (1, 2, 3):
            client = await self.client(node_id)
            self.assertEqual(await client.submit("register", b"1", request_id="order-4711"), first)
            with self.assertRaises(Aborted) as caught:
                await client.submit("register", b"2", request_id="order-4711", mode="2pc")
            self.assertIn("'order-4711' is that of another transaction", caught.exception.reason)


class Ports(ClientCase):
    """The wrong port of a node."""

    async def test_http(self) -> None:
        """Its name is said by both clients, though that port speaks only when it has read a line."""
        await self.start()
        endpoint = f"tcp:{self.configs[0].listen.http}"
        for connecting in (connect(endpoint, timeout=1.0), deferToThread(blocking.connect, endpoint, timeout=1.0)):
            with self.assertRaises(Unreachable) as caught:
                await connecting
            self.assertIn("it is a port for HTTP (listen.http of a node?)", str(caught.exception))


class Forks(ClientCase):
    """A child has a session of its own, and its parent's connections go on."""

    async def lines(self, kind: str) -> dict[str, list[str]]:
        """What each process of the program says, by its name."""
        await self.start()
        words = [
            sys.executable,
            str(ROOT / "tests" / "client" / "forking_program.py"),
            kind,
            *map(self.endpoint, (1, 2, 3)),
        ]
        ran = await deferToThread(
            subprocess.run, words, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=50
        )
        self.assertEqual((ran.returncode, ran.stderr), (0, ""))
        return {name: facts for name, *facts in map(str.split, ran.stdout.splitlines())}

    async def check(self, kind: str, *names: str) -> None:
        """Every process has put what it says, under a session of its own; the parent has kept its own."""
        found = await self.lines(kind)
        self.assertEqual({name: facts[2] for name, facts in found.items() if name != "afterwards"},
                         dict.fromkeys(names, str(KEYS)))  # fmt: skip
        self.assertEqual(found["afterwards"][:2], found["parent"][:2])
        self.assertEqual(len({session for session, *_ in found.values()}), len(names))
        items = await (await self.client(2)).items()
        there = Counter(item.value.decode() for item in items if item.key.startswith(f"{item.value.decode()}/"))
        self.assertEqual({name: there[name] for name in names}, dict.fromkeys(names, KEYS))

    async def test_blocking(self) -> None:
        await self.check("blocking", "parent", "child0", "child1", "child2")

    async def test_twisted(self) -> None:
        await self.check("twisted", "parent", "child")

    async def test_daemon(self) -> None:
        """One that connects before it goes into the background."""
        self.assertEqual((await self.lines("daemon"))["daemon"][2], "1")


class Together(OddCase):
    """Threads that share a client without a reactor; the nodes do what the test wants."""

    async def test_under_way_together(self) -> None:
        """Every call is handed in at once, ends at its own time, and is told its own answer."""
        client = await deferToThread(blocking.connect, self.endpoint)
        waiting = [deferToThread(client.submit, "kv", b"%d" % k, timeout=50.0) for k in range(5)]
        await self.until(lambda: len(self.submits()) == 5)
        with self.assertRaises(NoQuorum):
            await deferToThread(client.get, "k", timeout=0.1)
        self.assertEqual([each.called for each in waiting], [False] * 5)
        for submit in reversed(self.submits()):
            self.nodes[-1].say(wire.Committed(submit.batch, 0, 7, int(submit.payloads[0]), (submit.payloads[0],)))
        committed = await gatherResults(waiting)
        self.assertEqual([(each.index, each.result) for each in committed], [(k, b"%d" % k) for k in range(5)])
        await deferToThread(client.close)

    async def test_closed_by_another_thread(self) -> None:
        """Whoever waits hears it at once."""
        client = await deferToThread(blocking.connect, self.endpoint)
        events = await deferToThread(client.events)
        asking: list[Deferred[Any]] = [deferToThread(client.get, "k", timeout=50.0) for _ in range(3)]
        listening = deferToThread(events.wait)
        await self.until(lambda: sum(isinstance(each, wire.GetKeys) for node in self.nodes for each in node.got) == 3)
        await deferToThread(client.close)
        for each in asking:
            with self.assertRaises(ClientClosed):
                await each
        self.assertIsNone(await listening)

    async def test_a_name_server_that_does_not_answer(self) -> None:
        """It keeps nobody longer than the call may take."""
        answer, resolve = threading.Event(), socket.getaddrinfo
        asked: list[str] = []

        def slow(host: str, *args: Any, **kwargs: Any) -> Any:
            if host != "slow.example":
                return resolve(host, *args, **kwargs)
            if kwargs.get("flags"):
                raise OSError("it is a name")
            asked.append(host)
            answer.wait(50.0)
            return resolve("127.0.0.1", *args, **kwargs)

        self.patch(socket, "getaddrinfo", slow)
        with self.assertRaises(Unreachable):
            await deferToThread(blocking.connect, "tcp:slow.example:1", timeout=0.1)
        port = self.endpoint.rpartition(":")[2]
        connecting = deferToThread(blocking.connect, f"tcp:slow.example:{port}", timeout=50.0)
        await self.until(lambda: len(asked) == 2)
        answer.set()
        await deferToThread((await connecting).close)


class Interrupted(ClientCase):
    """A signal comes while the client without a reactor waits."""

    async def test_handler_that_calls(self) -> None:
        """It gets its answer; the call that it has interrupted goes on, and ends when the handler closes the client."""
        await self.start()
        words = [sys.executable, str(ROOT / "tests" / "client" / "interrupted_program.py"), self.endpoint(1)]
        ran = await deferToThread(
            subprocess.run, words, env={"PYTHONPATH": str(ROOT)}, capture_output=True, text=True, timeout=50
        )
        self.assertEqual((ran.stdout.split(), ran.stderr), (["True", "in-use", "None"], ""))


class Bounds(SessionCase):
    """Deadlines, and how much may be unanswered."""

    def test_deadline(self) -> None:
        """Half a second is over within one, whatever the node does."""
        self.connect()
        self.submit(2, timeout_s=0.5)
        self.do(self.session.ask(self.now_s, 9, wire.GetKeys(1, "kv", ("k",), True, 1), 0.5))
        self.wait(0.9)
        self.assertEqual(self.told.kinds(), dict.fromkeys(range(2), "outcome-unknown"))

    def test_bytes(self) -> None:
        """What is answered counts no more, though others of the same batch are not; the refusal speaks of bytes."""
        self.connect(waiting_bytes_max=100)
        ((_, submit),) = self.sent(wire.Submit, self.submit_validated(1, 40, 40))
        (refused,) = self.of(DeliverFailed, self.submit_validated(2, 10, 20))
        self.assertEqual(refused.places, (1,))
        self.assertIn("90 bytes of payloads, of at most 100, of this client", refused.failure.reason)
        self.hear(1, wire.Committed(submit.batch, 0, 1, 0, (b"",)))
        self.assertEqual(self.of(DeliverFailed, self.submit_validated(3, 50)), [])
        (refused,) = self.of(DeliverFailed, self.submit_validated(4, 1))
        self.assertIn("100 bytes of payloads", refused.failure.reason)

    def submit_validated(self, ticket: int, *sizes: int) -> list[Any]:
        """Payloads of these sizes."""
        return self.do(self.session.submit(self.now_s, ticket, "kv", [bytes(size) for size in sizes]))

    def test_closed(self) -> None:
        """What was never sent has not happened, because the client was closed."""
        self.begin()
        self.submit(1)
        self.do(self.session.close(self.now_s, "the client is closed"))
        self.assertIsInstance(self.told.failed[1, 0].error(), ClientClosed)

    def test_begin_anew(self) -> None:
        """A copy knows the nodes and the cluster, and nothing of what is under way."""
        self.connect()
        self.submit(3)
        self.session.begin_anew("other")
        self.assertEqual((self.session.name, self.session.node_id, self.session.unanswered), ("other", 0, 0))
        self.assertEqual(self.session.cluster_id, "c")
        self.log.clear()
        self.do(self.session.start(self.now_s))
        self.welcome(1, 1)
        ((_, submit),) = self.sent(wire.Submit, self.submit(1, ticket=2))
        self.assertEqual((submit.first, self.sent(wire.ClientHello)[0][1].session), (1, "other"))

    def test_wrong_types(self) -> None:
        for options in ({"silence_timeout_s": "1"}, {"program": 5}, {"cluster_id": b"c"}):
            self.assertRaises(TypeError, Session, ["tcp:a:1"], "s", **options)
