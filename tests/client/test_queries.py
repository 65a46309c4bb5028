"""Every client reads a resource manager through its ``query`` method."""

from twisted.internet.threads import deferToThread

from tests.client.client_case import ClientCase, FakeNodeCase
from tests.embedded_case import Register
from txvbcast.client import BadRequest, connect
from txvbcast.errors import Aborted, NoQuorum, Veto, Vetoed
from txvbcast.node import queries
from txvbcast.wire import client_messages as wire


class ReadableRegister(Register):
    def query(self, payload):
        if payload == b"veto":
            raise Veto("no such thing")
        if payload == b"crash":
            raise KeyError("seat")
        return (
            bytes(queries.RESULT_BYTES_MAX + len(payload) - 3) if payload.startswith(b"max") else super().query(payload)
        )


async def awaited(method, *args, **kwargs):
    return await method(*args, **kwargs)


class QueryTests(ClientCase):
    async def clients(self):
        """Start the cluster. Return each kind of client, on a follower, with a function that makes its calls."""
        self.registers = [ReadableRegister() for _ in self.configs]
        await self.start()
        twisted, blocking = await self.client(2), await self.blocking_client(2)
        return [(twisted, awaited), (blocking, deferToThread), await self.asyncio_client(2)]

    async def test_query_sees_each_earlier_commit_and_writes_no_entry(self):
        for number, (client, call) in enumerate(await self.clients()):
            before = await self.services[0].submit("register", b"%d" % number)
            self.assertEqual(await call(client.query, "register", b"\xff"), b"\xff%d" % number)
            self.assertEqual(await call(client.query, "register", b"", consistency="local"), b"%d" % number)
            self.assertEqual((await self.services[0].submit("register", b"")).seq, before.seq + 1)

    async def test_failure_ends_only_its_own_call(self):
        for client, call in await self.clients():
            session, limit = client.session, self.services[0].driver.config.limits.payload
            for rm, payload, kind, text in (
                ("register", b"veto", Vetoed, "no such thing"),
                ("register", b"crash", Aborted, "KeyError"),
                ("register", b"max!", Aborted, "exceeds the limit"),
                ("register", bytes(limit + (8 << 20)), BadRequest, "exceeds limits.payload"),
                ("kv", b"", BadRequest, "answers no queries"),
                ("nothing", b"", BadRequest, "unknown resource manager"),
            ):
                with self.assertRaises(kind) as caught:
                    await call(client.query, rm, payload)
                self.assertIs(type(caught.exception), kind)
                self.assertIn(text, caught.exception.reason)
            for kind, arguments in (TypeError, ("register", "text")), (ValueError, ("register", b"", "stale")):
                with self.assertRaises(kind):
                    await call(client.query, *arguments)
            self.assertEqual(len(await call(client.query, "register", b"max", timeout=60)), queries.RESULT_BYTES_MAX)
            self.assertEqual((client.session, client.node_id), (session, 2))

    async def test_query_fails_over_and_only_a_local_one_works_without_a_quorum(self):
        clients = await self.clients()
        await self.services[0].submit("register", b"kept")
        await self.services[1].stopService()
        for client, call in clients:
            self.assertEqual(await call(client.query, "register", b"", timeout=60), b"kept")
        client = await self.client(1)
        await self.services[2].stopService()
        with self.assertRaises(NoQuorum):
            await client.query("register", b"", timeout=0.1)
        self.assertEqual(await client.query("register", b"", consistency="local"), b"kept")

    async def test_twisted_query_that_nobody_awaits_yet_follows_an_earlier_write(self):
        (client, _), *_ = await self.clients()
        written, read = client.submit("register", b"new"), client.query("register", b"")
        await written
        self.assertEqual(await read, b"new")


class OlderNodeTests(FakeNodeCase):
    async def test_query_fails_with_the_remedy_and_is_not_sent(self):
        client = await connect(self.endpoint)
        self.addCleanup(client.close)
        with self.assertRaises(BadRequest) as caught:
            await client.query("register", b"")
        self.assertIn("older version, which does not support this request; upgrade", caught.exception.reason)
        self.assertFalse([each for node in self.nodes for each in node.got if isinstance(each, wire.AskManager)])
