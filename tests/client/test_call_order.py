"""The order of the Twisted client's reads and writes, if they are created before any of them is awaited."""

from random import Random

from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from txvbcast import NoQuorum, OutcomeUnknown, Overloaded
from txvbcast.client import ClientClosed, footprints, held_writes, results, steps
from txvbcast.wire.kv import put_payload


class CallOrderTests(SingleNodeCase):
    async def connect(self):
        self.vote = Deferred()
        self.patch(self.registers[0], "prepare", lambda tx: self.vote)
        await self.start()
        return await self.client()

    def hold_reads(self, client):
        """Submit a write that ends when ``self.vote`` fires."""
        self.vote = Deferred()
        return client.submit("register", b"slow", "2pc", timeout=WAIT_S)

    async def test_calls_that_are_awaited_in_order_have_the_results_of_sequential_calls(self):
        client, random, model = await self.connect(), Random(0), {}
        self.patch(results, "LISTING_KEYS", 1)

        def create(value):
            """Create a random call. Return it with a function that reads its result, and the expected result."""
            key, other = random.sample(["a/1", "a/2", "b/1", "b/2"], 2)
            below = {name: model[name] for name in model if name[0] == key[0]}
            match random.randrange(7):
                case 0:
                    return client.get(key), lambda got: got and got.value, model.get(key)
                case 1:
                    return client.items(key[0]), lambda got: {each.key: each.value for each in got}, below
                case 2:
                    return client.txn([steps.when(key, version=0)]), lambda got: got.succeeded, key not in model
                case 3:
                    existed = model.pop(key, None) is not None
                    return client.delete(key, timeout=WAIT_S), lambda got: got.found_version > 0, existed
                case 4:
                    call = client.txn(then=[steps.delete_prefix(key[0])], timeout=WAIT_S)
                    return call, lambda got: got.results[0], len([model.pop(name) for name in below])
                case 5:
                    model.update({} if other in model else {key: value})
                    call = client.txn([steps.when(other, version=0)], [steps.put(key, value)], timeout=WAIT_S)
                    return call, lambda got: got.succeeded, other not in model
            model[key] = value
            return client.put(key, value, timeout=WAIT_S), lambda got: got.ok, True

        for number in range(15):
            for call, read, expected in [create(b"%d.%d" % (number, offset)) for offset in range(12)]:
                self.assertEqual(read(await call), expected)

    async def test_only_writes_to_the_keys_of_a_held_read_wait(self):
        client = await self.connect()
        lease = await client.lease(60, WAIT_S)
        await client.put("job", "old", lease=lease)
        self.hold_reads(client)
        job, status = client.get("job"), client.status()
        waiting = [client.put("job", str(number), timeout=WAIT_S) for number in range(1500)]
        client.delete("job").close()
        client.put("job", "last", timeout=WAIT_S).addErrback(lambda failure: failure.trap(CancelledError)).cancel()
        later, elsewhere = client.get("job"), client.get("raw")
        await gatherResults([client.put("jobs", ""), client.lease(), lease.keep_alive()])
        await client.submit("kv", put_payload("raw", "1"))
        await client.submit_many("kv", [put_payload("raw", "2")])
        waiting.append(lease.revoke())
        await client.submit("kv", put_payload("raw", "3"))
        self.assertEqual([call for call in (job, status, later, elsewhere, *waiting) if call.called], [])
        self.vote.callback(True)
        await gatherResults(waiting)
        self.assertEqual([each.value for each in await gatherResults([job, later, elsewhere])], [b"old", b"last", b"3"])
        await status

    async def test_wait_ends_with_the_timeout_the_limit_a_closed_read_or_a_closed_client(self):
        client = await self.connect()
        slow, read = self.hold_reads(client), client.get("k")
        with self.assertRaisesRegex(NoQuorum, "earlier read of its keys: nothing was sent"):
            await client.put("k", "late", timeout=0.01)
        self.patch(held_writes, "WAITING_BYTES_MAX", 100)
        write = client.put("k", "1", timeout=WAIT_S)
        self.failureResultOf(client.put("k", "2"), Overloaded)
        read.close()
        self.assertEqual((await write).found_version, 0)

        read, write, after = client.get("k"), client.put("k", "3"), client.get("k")
        await client.close()
        for call, error in (read, ClientClosed), (write, OutcomeUnknown), (after, ClientClosed), (slow, OutcomeUnknown):
            self.failureResultOf(call, error)
        self.vote.callback(True)


class HeldWriteTimeoutTests(SynchronousTestCase):
    def test_timeout_of_a_sent_write_includes_its_wait(self):
        clock, response = Clock(), Deferred()

        def call_later(delay_s, function):
            timer = clock.callLater(delay_s, function)
            return lambda: timer.active() and timer.cancel()

        held, footprint = held_writes.HeldWrites(call_later), footprints.of_payload("kv", put_payload("k", ""))
        write = held_writes.HeldWrite(2, footprint, 1, "request", lambda: response)
        held.protect(1, footprint)
        held.hold(write, 5)
        clock.advance(4)
        held.on_read_ended(1)
        self.assertNoResult(write.result)
        clock.advance(1)
        self.assertEqual(self.failureResultOf(write.result, OutcomeUnknown).value.request_id, "request")
        response.errback(NoQuorum("too late"))
        self.assertIsNone(self.successResultOf(response))
