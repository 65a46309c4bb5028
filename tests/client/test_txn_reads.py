"""A transaction's reads arrive with its commit in every client, and an unknown outcome can be settled."""

from twisted.internet.defer import gatherResults
from twisted.internet.threads import deferToThread

from tests.client.client_case import ClientCase
from txvbcast.api.native import commit_reads, kv
from txvbcast.api.native.queries import QueryHandler
from txvbcast.client import steps
from txvbcast.errors import OutcomeUnknown
from txvbcast.wire import client_messages as wire
from txvbcast.wire.kv_operations import TxnCommand, encode_command

TAKE = [steps.get("job"), steps.items("j"), steps.delete("job"), steps.get("job")]


async def awaited(method, *args, **kwargs):
    return await method(*args, **kwargs)


class ReadsTests(ClientCase):
    async def clients(self):
        """Start the cluster. Return each kind of client, on a follower, with a function that makes its calls."""
        await self.start()
        self.reads, ask = [], QueryHandler.ask

        def record(handler, query):
            if isinstance(query, wire.ReadSpans):
                self.reads.append(query)
            ask(handler, query)

        self.patch(QueryHandler, "ask", record)
        twisted, blocking = await self.client(2), await self.blocking_client(2)
        return [(twisted, awaited), (blocking, deferToThread), await self.asyncio_client(2)]

    async def take(self, client, call, **options):
        await call(client.put, "job", "work")
        job, listed, count, gone = (await call(client.txn, then=TAKE, **options)).results
        self.assertEqual((job.value, listed.keys, count, gone), (b"work", (job,), 1, None))

    async def test_transaction_that_writes_sends_no_further_request(self):
        for number, (client, call) in enumerate(await self.clients()):
            await self.take(client, call)
            await self.take(client, call, request_id=f"take {number}")
            failed = await call(client.txn, [steps.when("job", value="x")], TAKE, [steps.get("job")])
            self.assertEqual((failed.succeeded, failed.results), (False, (None,)))
        self.assertEqual(self.reads, [])

    async def test_read_only_transaction_is_one_request(self):
        for client, call in await self.clients():
            await call(client.put, "job", "work")
            self.reads.clear()
            done = await call(client.txn, [steps.when("job", version=0)], [steps.get("x")], [steps.get("job")])
            self.assertEqual((done.results[0].value, len(self.reads)), (b"work", 1))

    async def test_reads_that_exceed_one_response_are_fetched(self):
        self.patch(commit_reads, "READS_BYTES_MAX", 1)
        self.patch(kv, "SPANS_BYTES_MAX", 1)
        for client, call in await self.clients():
            await self.take(client, call)
            await call(client.put, "job", "work")
            done = await call(client.txn, then=[steps.get("job")] * 3)
            self.assertEqual([each.value for each in done.results], [b"work"] * 3)
        self.assertEqual(len(self.reads), 3 * (3 + 3))

    async def test_commit_whose_reads_are_lost_can_be_settled_after_further_writes(self):
        clients = await self.clients()

        def forgotten(*_):
            yield
            return wire.SpanRead(forgotten=True)

        self.patch(kv, "read_span", forgotten)
        self.patch(commit_reads, "read_span", forgotten)
        for client, call in clients:
            with self.assertRaises(OutcomeUnknown) as caught:
                await self.take(client, call)
            for _ in range(3):
                await call(client.put, "other", "")
            self.assertEqual(caught.exception.request_id, f"{client.session}#2")
            settled = await call(client.settle, caught.exception.request_id, caught.exception.since)
            self.assertTrue(settled.applied)
            self.assertLess(caught.exception.since, settled.committed.seq)

    async def test_writes_of_one_turn_keep_their_order_and_their_kinds_of_result(self):
        (client, _), *_ = await self.clients()
        first, take = client.put("job", "first"), client.txn(then=TAKE)
        raw = client.submit("kv", encode_command(TxnCommand((steps.put("job", "second"), steps.get("job")))))
        again = client.txn(then=TAKE)
        _, taken, committed, retaken = await gatherResults([first, take, raw, again])
        self.assertEqual([taken.results[0].value, retaken.results[0].value], [b"first", b"second"])
        self.assertEqual(committed, await client.outcome(f"{client.session}#3"))
        self.assertEqual(self.reads, [])
