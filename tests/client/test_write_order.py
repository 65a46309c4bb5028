"""The order in which the Twisted client sends writes while one of them waits for a read."""

from random import Random

from twisted.internet.defer import Deferred, gatherResults

from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from txvbcast.client import steps
from txvbcast.wire.kv import put_payload

KEYS = "abcde"


class WriteOrderTests(SingleNodeCase):
    async def connect(self):
        """Return a client. ``self.sent`` lists the payloads that it passes to its session."""
        self.patch(self.registers[0], "prepare", lambda tx: self.vote)
        await self.start()
        client, self.sent = await self.client(), []
        submit = client._send_submission

        def record(call, checked):
            self.sent += checked.payloads if checked.rm == "kv" else ()
            submit(call, checked)

        self.patch(client, "_send_submission", record)
        return client

    def hold_reads(self, client):
        """Submit a write that ends when ``self.vote`` fires."""
        self.vote = Deferred()
        return client.submit("register", b"slow", "2pc", timeout=WAIT_S)

    async def test_random_calls_that_are_awaited_in_order_commit_in_order(self):
        client = await self.connect()
        history = self.services[0]._components.kv_managers[0].store.history
        for seed in range(15):
            random = Random(seed)
            plan = [(random.choice(KEYS), random.random() < 0.6) for _ in range(10)]
            position = history.end
            for call in [
                client.put(key, str(at), timeout=WAIT_S) if is_put else client.get(key)
                for at, (key, is_put) in enumerate(plan)
            ]:
                await call
            written = [int(event.after.value) for event in history.since(position)]
            self.assertEqual(written, [at for at, (_, is_put) in enumerate(plan) if is_put], seed)

    async def test_random_writes_overtake_a_stalled_read_exactly_if_awaited_and_without_conflict(self):
        client = await self.connect()
        for seed in range(30):
            random, calls = Random(seed), [self.hold_reads(client)]
            read_keys, held_keys, early, late = set(), set(), [], []
            self.sent.clear()
            for number in range(10):
                key, kind = random.choice(KEYS), random.choice(["get", "put", "awaited put"])
                if kind == "get":
                    calls.append(client.get(key))
                    read_keys.add(key)
                    continue
                calls.append(client.put(key, str(number), timeout=WAIT_S))
                if kind == "awaited put":
                    calls[-1].addCallback(lambda result: result)
                is_held = key in read_keys | held_keys or (late and kind == "put")
                (late if is_held else early).append(put_payload(key, str(number)))
                held_keys |= {key} if is_held else set()
            await client.status()
            self.assertEqual(self.sent, early, seed)
            await gatherResults(calls[1:])  # this starts the reads, so nothing overtakes any more
            self.assertEqual(self.sent, early + late, seed)
            self.vote.callback(True)
            await calls[0]

    async def test_awaited_write_does_not_overtake_one_whose_read_has_started(self):
        client = await self.connect()
        read, _ = client.get("config"), client.put("config", "", timeout=WAIT_S)
        await client.put("ready", "", timeout=WAIT_S)
        self.assertEqual(self.sent, [put_payload("config", ""), put_payload("ready", "")])
        self.assertIsNone(await read)

    async def test_submit_sends_a_held_write_to_its_key_in_order_with_earlier_ones(self):
        client, payloads = await self.connect(), [put_payload(*each) for each in ("a1", "b1", "b2")]
        calls = [client.get("a"), *(client.put(key, "1", timeout=WAIT_S) for key in "ab")]
        await gatherResults([*calls, client.submit("kv", payloads[2], timeout=WAIT_S)])
        self.assertEqual(self.sent, payloads)

    async def test_submit_many_sends_only_the_writes_that_it_depends_on_past_a_stalled_read(self):
        client = await self.connect()
        slow, read = self.hold_reads(client), client.items("")
        other, *writes = [client.put(key, "1", timeout=WAIT_S) for key in "ab"]
        writes.append(client.txn(then=[steps.put("b", "2"), steps.put("c", "2")], timeout=WAIT_S))
        await client.submit_many("kv", [b"malformed"], timeout=WAIT_S)
        await client.submit_many("kv", [put_payload("c", "3")], timeout=WAIT_S)
        self.assertEqual({each.key: each.value for each in await client.items("")}, {"b": b"2", "c": b"3"})
        self.vote.callback(True)
        await gatherResults([slow, read, other, *writes])
