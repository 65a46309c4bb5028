"""Tests of watches, multi-key transactions, leases and locks with every client, against in-process nodes."""

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import SynchronousTestCase

from tests.client.client_case import ClientCase
from tests.kv.contents import lease_times
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.client import (
    BadRequest,
    ClientClosed,
    HistoryCompacted,
    blocking_kv,
    lock_recipes,
    recipes,
    steps,
)
from txvbcast.client.effects import CommittedWithReads
from txvbcast.client.keepalive import check_ttl
from txvbcast.client.kv_results import FoundKeys, KeyInfo, WatchCursor
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown
from txvbcast.kv.lessor import Lessor
from txvbcast.wire.client_messages import AskChanges, Changes
from txvbcast.wire.kv_operations import CommandResult, Compact, OpResponse, encode_command, encode_outcome


async def awaited(method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Call a method of the Twisted client, and await its result if necessary."""
    result = method(*args, **kwargs)
    return await result if hasattr(result, "__await__") else result


class MethodTests(ClientCase):
    async def all(self, check: Callable[[Any, Callable[..., Any]], Any]) -> None:
        """Run ``check`` with each kind of client and a function that invokes that client's methods."""
        await self.start()
        client = await self.client(1)
        await check(client, awaited)
        for made in ((await self.blocking_client(1), deferToThread), await self.asyncio_client(1)):
            await client.txn(then=[steps.delete_prefix("")])
            await check(*made)

    async def test_txn_runs_the_selected_branch_and_returns_its_reads(self) -> None:
        await self.all(self.check_transactions)

    async def check_transactions(self, client: Any, call: Callable[..., Any]) -> None:
        take = ([steps.when("leader", version=0)], [steps.put("leader", "n1"), steps.get("leader")])
        done = await call(client.txn, *take, [steps.get("leader"), steps.get("x")])
        state = KeyInfo("leader", b"n1", done.seq, done.revision, done.revision, 1, 0)
        self.assertEqual((done.succeeded, done.results), (True, (None, state)))
        again = await call(client.txn, *take, [steps.get("leader"), steps.get("x")])
        self.assertEqual((again.succeeded, again.results), (False, (state, None)))
        many = [
            steps.put("l\xe9", b"\xff"),
            steps.items("l"),
            steps.delete_prefix("l"),
            steps.delete("x"),
            steps.items(""),
        ]
        (_, found, *counts, left) = (await call(client.txn, then=many)).results
        self.assertEqual(([key.key for key in found.keys], found.more, counts), (["leader", "l\xe9"], False, [2, 0]))
        self.assertEqual(left, FoundKeys((), False))
        with self.assertRaises(Aborted) as caught:
            await call(client.txn, then=[steps.put("a", b"", lease=99)])
        self.assertIn("lease not found", caught.exception.reason)
        with self.assertRaises(BadRequest):
            await call(client.txn, then=[steps.get("a")], rm="register")

    async def test_read_only_txn_is_linearizable_and_adds_no_log_entry(self) -> None:
        await self.all(self.check_reading)

    async def check_reading(self, client: Any, call: Callable[..., Any]) -> None:
        writer = await self.client(3)
        for number in range(5):
            written = await writer.put("r", f"{number}")
            reads = [steps.when("r", value=f"{number}")], [steps.get("r"), steps.items("r")], [steps.get("s")]
            done = await call(client.txn, *reads)
            (state, found) = done.results
            self.assertEqual((done.succeeded, done.seq, state.value), (True, written.version, b"%d" % number))
            self.assertEqual(found, FoundKeys((state,), False))
        self.assertEqual((await call(client.txn, [steps.when("r", version=0)])).succeeded, False)
        self.assertEqual((await writer.put("r", "")).version, written.version + 1)

    async def test_watch_from_now_or_after_a_listing_misses_nothing(self) -> None:
        await self.all(self.check_watches)

    async def check_watches(self, client: Any, call: Callable[..., Any]) -> None:
        await call(client.put, "w/1", b"1")
        listed = await call(client.items, "w/")
        self.assertEqual((len(listed), listed.applied > 0), (1, True))
        now = await call(client.watch, "w/")
        await call(client.put, "other", b"")
        for value in ("2", "3"):
            await call(client.put, "w/1", value)
        await call(client.delete, "w/1")
        later = await call(client.watch, "w/", listed.applied + 1)
        for watch in (now, later):
            entries = [await self.next_of(watch, call) for _ in range(3)]
            self.assertEqual([key.value for entry in entries for key in entry.keys], [b"2", b"3", b""])
            versions = [key.version for entry in entries for key in entry.keys]
            self.assertEqual(versions, [entries[0].seq, entries[1].seq, 0])
        await call(client.submit, "kv", encode_command(Compact(entries[-1].keys[0].revision)))
        with self.assertRaises(HistoryCompacted) as caught:
            await self.next_of(await call(client.watch, "w/", 1), call)
        self.assertEqual((caught.exception.asked, caught.exception.oldest), (1, entries[-1].seq))

    async def next_of(self, watch: Any, call: Callable[..., Any]) -> Any:
        """Return the watch's next entry."""
        return await call(getattr(watch, "wait", None) or watch.__anext__)

    async def test_revoking_a_lease_deletes_its_keys(self) -> None:
        await self.all(self.check_leases)

    async def check_leases(self, client: Any, call: Callable[..., Any]) -> None:
        lease = await call(client.lease, 5)
        await call(client.txn, then=[steps.put("k", b"", lease.id)])
        await call(lease.keep_alive)
        await call(lease.revoke)
        self.assertIsNone(await call(client.get, "k"))
        for gone in (lease.keep_alive, lease.revoke):
            with self.assertRaises(Aborted):
                await call(gone)
        with self.assertRaises(BadRequest):
            await call(client.lease, 5, rm="register")


@extended
class LeaseAndLockTests(ClientCase):
    def outlived(self, lease: int) -> bool:
        """Return whether a three-second lease was renewed after its first TTL would have expired."""
        times_s = self.renewed_s.get(lease)
        return bool(times_s and times_s[-1] > times_s[0] + 3.3)

    async def test_lease_is_renewed_inside_its_block_and_revoked_afterwards(self) -> None:
        await self.start()
        self.renewed_s: dict[int, list[float]] = {}
        keep = Lessor.keep

        def recording(lessor: Lessor, lease: int) -> Any:
            self.renewed_s.setdefault(lease, []).append(time.monotonic())
            return keep(lessor, lease)

        self.patch(Lessor, "keep", recording)
        held = partial(lease_times, self.services[0]._components.kv_managers[0])
        client, blocking_client = await self.client(1), await self.blocking_client(2)
        async with await client.lease(3) as lease:
            await self.until(lambda: self.outlived(lease.id))
            self.assertEqual((lease.lost, list(held())), ("", [lease.id]))
        await self.until(lambda: not held())
        over = threading.Event()
        self.addCleanup(over.set)

        def hold() -> str:
            with blocking_client.lease(3) as lease:
                over.wait()
            return lease.lost

        holding = deferToThread(hold)
        await self.until(lambda: held() and self.outlived(*held()))
        over.set()
        self.assertEqual(await holding, "")
        await self.until(lambda: not held())

    async def test_lock_is_exclusive_and_its_tokens_increase(self) -> None:
        await self.start()
        client, blocking_client, other = await self.client(1), await self.blocking_client(2), await self.client(3)
        tokens = []
        async with client.lock("l") as lock:
            tokens.append(lock.token)
            with self.assertRaises(Aborted) as caught:
                async with other.lock("l", wait=0.05):
                    pass
            self.assertIn("the lock 'l' is not free", caught.exception.reason)
            self.assertEqual([item.key for item in await client.items("l/")], [lock.key])

            def take() -> int:
                with blocking_client.lock("l") as lock:
                    return int(lock.token)

            waiting = deferToThread(take)
            await self.until(lambda: len(list(self.services[0]._components.kv_managers[0].items("l/"))) == 2)
            self.assertFalse(waiting.called)
        tokens.append(await waiting)
        async with other.lock("l", wait=5) as lock:
            tokens.append(lock.token)
        self.assertEqual(tokens, sorted(set(tokens)))

    async def test_holder_sees_that_its_lock_was_lost(self) -> None:
        await self.start()
        client = await self.client(1)
        async with client.lock("l", ttl=1) as lock:
            assert lock._lease is not None
            await lock._lease.revoke()
            await self.until(lambda: bool(lock.lost))
            self.assertIn("has expired or was revoked", lock.lost)

    async def test_blocking_holder_waits_for_the_deletion_of_its_key(self) -> None:
        await self.start()
        client = await self.blocking_client(1)

        def hold() -> None:
            with client.lock("l") as lock:
                client.txn(then=[steps.put("leader", "me", lock.lease)])
                self.assertEqual(lock.when_lost(0.01), "")
            self.assertEqual((lock.when_lost(), client.get("leader")), ("", None))
            with client.lock("l", ttl=9) as lock:
                client.delete(lock.key)
                self.assertIn("was deleted", lock.when_lost(WAIT_S))

        await deferToThread(hold)

    async def test_waiter_fails_when_its_key_is_deleted(self) -> None:
        await self.start()
        client, other = await self.client(1), await self.client(2)
        async with client.lock("l") as lock:
            waiting = ensureDeferred(other.lock("l", ttl=1).__aenter__())
            await self.until(lambda: len(list(self.services[0]._components.kv_managers[0].items("l/"))) == 2)
            await client.txn(then=[steps.delete(key.key) for key in await client.items("l/") if key.key != lock.key])
            with self.assertRaises(Aborted) as caught:
                await waiting
            self.assertIn("cannot acquire lock 'l'", caught.exception.reason)

    async def test_waiter_checks_once_per_change_of_the_holders_key(self) -> None:
        await self.start()
        client, other = await self.client(1), await self.client(2)
        asked: list[Any] = []
        ask = other._ask
        self.patch(other, "_ask", lambda *given: asked.append(given) or ask(*given))
        async with client.lock("l") as lock:
            waiting = ensureDeferred(other.lock("l").__aenter__())
            await self.until(lambda: len(list(self.services[0]._components.kv_managers[0].items("l/"))) == 2)
            await client.txn(then=[steps.put(lock.key, "still here", lock._lease.id)])
            await self.until(lambda: [type(question) for question, _ in asked].count(AskChanges) == 2)
            for _ in range(20):
                await client.get("l")
            self.assertLess(len(asked), 12)
        await (await waiting).__aexit__()

    async def test_blocking_wait_with_zero_timeout_returns_available_changes_and_events(self) -> None:
        self.patch(blocking_kv, "WAIT_S_MIN", 2.0)  # a stall of the machine must not time out the query
        await self.start()
        blocking_client, writer = await self.blocking_client(1), await self.client(1)
        watch, events = await deferToThread(blocking_client.watch), await deferToThread(blocking_client.events, 0)
        await writer.put("k", "v")
        entry = await deferToThread(watch.wait, 0)
        self.assertEqual((entry.keys[0].key, await deferToThread(watch.wait, 0)), ("k", None))
        event: Any = None
        while event is None:
            event = await deferToThread(events.wait, 0)


class WatchTests(ClientCase):
    async def test_watch_delivers_each_change_once_across_a_failover(self) -> None:
        await self.start()
        client, writer = await self.client(1, 2, 3), await self.client(3)
        watch = client.watch("k")
        seen: list[Any] = []

        async def follow() -> None:
            async for entry in watch:
                seen.extend(key.value for key in entry.keys)

        following: Deferred[None] = ensureDeferred(follow())
        for number in range(40):
            await writer.put("k", f"{number}")
            if number == 20:
                await self.until(lambda: client.node_id == 1 and len(seen) > 3)
                await self.services[0].stopService()
        await self.until(lambda: len(seen) >= 40)
        self.assertEqual(seen, [b"%d" % number for number in range(40)])
        await client.close()
        await following

    async def test_watch_beyond_the_end_of_the_log_waits_for_its_first_entry(self) -> None:
        await self.start()
        client = await self.client(2)
        since = (await client.put("k", b"v")).version + 5
        first = ensureDeferred(anext(client.watch("k", since=since)))
        versions = [(await client.put("k", b"v")).version for _ in range(5)]
        self.assertEqual((await first).seq, min(version for version in versions if version >= since))


class OfflineTests(SynchronousTestCase):
    def test_committed_txn_whose_reads_cannot_be_fetched_is_outcome_unknown(self) -> None:
        done = OpResponse(0, 2, steps=(OpResponse(0, 2, succeeded=True, steps=(OpResponse(0, 2), OpResponse(0, 2))),))
        for error in (NoQuorum("no node responded in time"), ClientClosed("the client is closed")):
            flow = recipes.transact("kv", (), [steps.get("a"), steps.delete("a")], (), 5.0, "mine")
            next(flow)
            asked = flow.send(CommittedWithReads(7, 0, encode_outcome(CommandResult(2, done=done)), None, "mine", 5))
            self.assertIsInstance(asked, recipes.QueryStep)
            with self.assertRaises(OutcomeUnknown) as caught:
                flow.throw(error)
            self.assertIn("committed as entry 7, but its reads could not be fetched", caught.exception.reason)
            self.assertEqual(caught.exception.request_id, "mine")

    def test_compacted_watch_resumes_at_the_oldest_entry(self) -> None:
        watching = WatchCursor("kv", "", 3)
        with self.assertRaises(HistoryCompacted):
            watching.add(Changes(1, 90, lost=True))
        self.assertEqual(watching.question.first, 90)

    def test_invalid_conditions_operations_ttls_and_names_are_rejected(self) -> None:
        for wrong in (
            lambda: steps.when("a"),
            lambda: steps.when("a", version=1, lease=2),
            lambda: steps.when(version=1),
            lambda: steps.when("a", prefix="b", version=1),
            lambda: steps.when("a", version=1, relation="=="),
            lambda: steps.when("a", version=-1),
            lambda: steps.put("", b""),
        ):
            self.assertRaises(ValueError, wrong)
        for ttl in (0, -1, 1 << 60):
            self.assertRaises(ValueError, check_ttl, ttl)
        for name in ("", "x" * 496):
            self.assertRaises(ValueError, lock_recipes.lock_name, name)
        self.assertRaises(TypeError, steps.put, b"a", b"")
        self.assertRaises(TypeError, steps.put, "a", 5)
        for wrong, expected in (
            ({"then": steps.get("a")}, "then must be a list built with put(), get(), items()"),
            ({"then": [steps.when("a", version=1)]}, "then must be a list built with put()"),
            (
                {"conditions": [steps.get("a")]},
                "conditions must be a list built with when() from txvbcast.client.steps",
            ),
            ({"otherwise": [steps.get("a")] * 129}, "otherwise must have at most 128 items, got 129"),
        ):
            flow = recipes.transact("kv", **{"conditions": (), "then": (), "otherwise": (), **wrong}, timeout_s=5.0)
            with self.assertRaises((TypeError, ValueError)) as caught:
                next(flow)
            self.assertIn(expected, str(caught.exception))
        self.assertEqual(len({steps.when("a", **{fact: 1}) for fact in ("version", "revision", "writes", "lease")}), 4)
