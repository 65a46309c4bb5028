"""Tests of the states and the versions that the clients' listings and writes report while others write."""

from typing import Any

import attrs
from twisted.internet.defer import gatherResults
from twisted.trial.unittest import SynchronousTestCase

from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from txvbcast.client import recipes, results, steps
from txvbcast.config import KvConfig
from txvbcast.errors import NoSpace
from txvbcast.kv import history, reader
from txvbcast.testing import KeyValueCluster
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import PutOp, encode_command


class ListingTests(SingleNodeCase):
    def setUp(self) -> None:
        super().setUp()
        self.configs = [attrs.evolve(self.configs[0], kv=KvConfig(history_changes=1000))]
        self.patch(reader, "KEYS_MAX", 2)
        self.patch(results, "LISTING_KEYS", 2)

    async def listed(self, client: Any, consistency: str, between_pages: Any) -> list[str]:
        """List all keys, and await ``between_pages()`` after each response."""
        flow, response = recipes.items("kv", "", consistency, WAIT_S), None
        while True:
            try:
                step = flow.send(response)
            except StopIteration as done:
                return [item.key for item in done.value]
            response = await client._execute(step)
            await between_pages()

    async def test_key_that_moves_between_pages_is_listed_once(self) -> None:
        await self.start()
        client, names = await self.client(), ["a", "z"]
        await client.txn(then=[steps.put(key, "") for key in "amnop"], timeout=WAIT_S)

        async def move() -> None:
            await client.txn(then=[steps.delete(names[0]), steps.put(names[1], "")], timeout=WAIT_S)
            names.reverse()

        for consistency in ("linearizable", "local") * 2:
            self.assertIn("".join(await self.listed(client, consistency, move)), ("amnop", "mnopz"))

    async def test_listing_finishes_if_the_history_is_trimmed_meanwhile(self) -> None:
        await self.start()
        client = await self.client()
        await client.txn(then=[steps.put(key, "") for key in "abcdez"], timeout=WAIT_S)

        async def flood() -> None:
            for _ in range(3):
                await client.submit_many("kv", [put_payload("z", "")] * 1000, timeout=WAIT_S)

        for consistency in "linearizable", "local":
            self.assertEqual("".join(await self.listed(client, consistency, flood)), "abcdez")

    async def test_every_client_lists_all_pages_and_binary_keys(self) -> None:
        for client, call in await self.each_client():
            for key in (b"k/a", b"k/\xc3", b"k/\xc3\xa4", b"k/\xff", b"k/\xff\xff", b"l"):
                last = await call(client.submit, "kv", encode_command(PutOp(key, b"")), timeout=WAIT_S)
            found = await call(client.items, "k/", timeout=WAIT_S)
            self.assertEqual([item.key for item in found], ["k/a", "k/\udcc3", "k/ä", "k/\udcff", "k/\udcff\udcff"])
            self.assertGreaterEqual(found.applied, last.seq)
            current = [steps.when(item.key, version=item.version) for item in found]
            done = await call(client.txn, current, [steps.delete(item.key) for item in found], timeout=WAIT_S)
            self.assertEqual(done.results, (1,) * 5)


class FailoverTests(SynchronousTestCase):
    def test_listing_moves_to_another_node_and_outlasts_the_history_there(self) -> None:
        self.patch(reader, "KEYS_MAX", 2)
        self.patch(history, "PART_CHANGES", 4)
        for leave in KeyValueCluster.crash, KeyValueCluster.announce:
            cluster = KeyValueCluster()
            client = cluster.client(1)
            cluster.wait(client.txn(then=[steps.put(key, "old") for key in "abcdefg"]))
            flow = recipes.items("kv", "", "linearizable", WAIT_S)
            step = flow.send(cluster.wait(client._execute(next(flow))))
            cluster.wait(client.txn(then=[steps.delete("c"), steps.put("g", "new")]))
            leave(cluster, 1)
            step = flow.send(cluster.wait(client._execute(step)))
            for node in 2, 3:
                cluster.manager(node).store.history.changes = 4
            for _ in range(20):
                cluster.wait(client.put("z", ""))
            self.assertGreater(cluster.manager(2).store.history.begin, step.message.spans[0].place)
            with self.assertRaises(StopIteration) as done:
                while True:
                    step = flow.send(cluster.wait(client._execute(step)))
            self.assertEqual({item.key: item.value for item in done.exception.value}, dict.fromkeys("abcdefg", b"old"))


class WriteTests(SingleNodeCase):
    async def test_overwritten_leased_put_and_its_event_have_a_version_that_cannot_match(self) -> None:
        await self.start()
        client = await self.client()
        lease = await client.lease(60, WAIT_S)
        first, last = await gatherResults([client.put("k", each, lease=lease, timeout=WAIT_S) for each in "12"])
        self.assertEqual((first.version, last.found_version), (last.version - 1, last.version - 1))
        entry = await anext(aiter(client.watch("k", since=0)))
        self.assertEqual([key.version for key in entry.keys], [first.version, last.version])
        self.assertFalse(await client.put("k", "3", first.version, timeout=WAIT_S))
        self.assertTrue(await client.put("k", "3", last.version, timeout=WAIT_S))

    async def test_embedded_write_above_the_quota_raises(self) -> None:
        self.configs = [attrs.evolve(self.configs[0], kv=KvConfig(quota_bytes=1 << 20))]
        await self.start()
        (service,) = self.services
        await self.until(lambda: service._components.kv_managers[0].store.limits.current.quota_bytes)
        for key in "ab":
            await service.submit("kv", put_payload(key, bytes(600_000)), timeout=WAIT_S)
        for _ in range(2):
            with self.assertRaises(NoSpace):
                await service.submit("kv", put_payload("c", "x"), timeout=WAIT_S, request_id="r")
