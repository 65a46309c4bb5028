"""Tests of the behaviour that is specific to the asyncio client."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import ensureDeferred
from twisted.internet.threads import deferToThread

from tests.client.asyncio_loop import LoopThread
from tests.client.client_case import ClientCase
from txvbcast.client import ClientClosed, Unreachable, aio
from txvbcast.errors import Aborted


class AsyncioClientTests(ClientCase):
    async def run_on_loop(self, program: Callable[[], Any]) -> Any:
        """Run a coroutine function on a new loop, check that it leaves nothing behind, and return its result."""
        thread = LoopThread()
        try:
            return await thread.call(program)
        finally:
            await deferToThread(thread.stop)

    async def test_transactions_events_and_watches_survive_a_failover(self) -> None:
        await self.start()
        endpoints = [self.endpoint(node_id) for node_id in (1, 2)]
        stopping = threading.Event()

        async def program() -> tuple[list[bytes], str, int]:
            async with await aio.connect(*endpoints) as client:
                events, watch = client.events(), client.watch("k")
                seen = []
                for number in range(30):
                    assert (await client.put("k", f"{number}")).ok
                    if number == 10:
                        stopping.set()
                while len(seen) < 30:
                    seen += [key.value for key in (await watch.__anext__()).keys]
                while client.node_id == 1:
                    await client.status()
                return seen, (await events.__anext__()).kind, client.node_id

        result = ensureDeferred(self.run_on_loop(program))
        await self.until(stopping.is_set)
        await self.services[0].stopService()
        seen, kind, node_id = await result
        self.assertEqual(seen, [b"%d" % number for number in range(30)])
        self.assertTrue(kind and node_id != 1)

    async def test_lock_excludes_tasks_and_a_cancelled_waiter_leaves_no_key(self) -> None:
        await self.start()
        order: list[int] = []

        async def program() -> list[str]:
            async with await aio.connect(self.endpoint(1)) as client:

                async def work(number: int) -> None:
                    async with client.lock("l") as lock:
                        order.append(lock.token)
                        await asyncio.sleep(0)

                async with client.lock("l") as lock:
                    given_up = asyncio.create_task(work(0))
                    while len(await client.items("l/")) < 2:
                        pass
                    given_up.cancel()
                    await asyncio.gather(given_up, return_exceptions=True)
                    try:
                        async with client.lock("l", wait=0):
                            pass
                    except Aborted as error:
                        assert "is not free" in error.reason
                    order.append(lock.token)
                await asyncio.gather(*(work(number) for number in range(5)))
                return [item.key for item in await client.items("l/")]

        self.assertEqual(await self.run_on_loop(program), [])
        self.assertEqual((order, len(set(order))), (sorted(order), 6))

    async def test_lead_outlasts_a_loss_and_ends_only_after_its_work(self) -> None:
        await self.start()

        async def program() -> None:
            client, locks, may_end = await aio.connect(self.endpoint(1)), asyncio.Queue(), asyncio.Queue()

            async def work(lock: Any) -> None:
                locks.put_nowait(lock)
                try:
                    await asyncio.Future()
                finally:
                    await may_end.get()

            self.assertEqual(await client.lead("l", lambda lock: asyncio.sleep(0, 7)), 7)
            leading = asyncio.create_task(client.lead("l", work, runs_on="1"))
            first = await locks.get()
            await client.delete(first.key)
            self.assertIn("was deleted", await first.when_lost())
            may_end.put_nowait(None)
            second = await locks.get()
            for _ in range(3):
                leading.cancel()
                self.assertEqual([item.key for item in await client.items("l/")], [second.key])
            may_end.put_nowait(None)
            await asyncio.wait([leading])
            self.assertEqual((leading.cancelled(), await client.items("l/")), (True, []))
            leading = asyncio.create_task(client.lead("l", work, runs_on=1))
            may_end.put_nowait(await locks.get())
            await client.close()
            with self.assertRaises(ClientClosed):
                await leading

        with self.assertLogs(aio.__name__):
            await self.run_on_loop(program)

    async def test_lead_releases_its_lock_when_asyncio_cancels_all_tasks(self) -> None:
        await self.start()

        async def lead(started: asyncio.Event) -> None:
            async with await aio.connect(self.endpoint(1)) as client:
                await client.lead("l", lambda lock: started.set() or asyncio.Future(), runs_on=1)

        async def program() -> object:
            leading = asyncio.create_task(lead(started := asyncio.Event()))
            await started.wait()
            return leading

        self.assertTrue((await deferToThread(asyncio.run, program())).cancelled())
        self.assertEqual(await (await self.client()).items("l/"), [])

    async def test_lead_renews_and_reports_a_loss_after_asyncio_has_cancelled_all_tasks(self) -> None:
        await self.start()
        reasons = []

        async def program() -> object:
            client, started = await aio.connect(self.endpoint(1)), asyncio.Event()

            async def work(lock: Any) -> None:
                started.set()
                for _ in range(2):  # by asyncio, and by lead
                    with contextlib.suppress(asyncio.CancelledError):
                        await asyncio.Future()
                await client.delete(lock.key)  # only a renewal is left to notice this
                with contextlib.suppress(asyncio.CancelledError, TimeoutError):
                    await asyncio.wait_for(lock.when_lost(), 20)
                reasons.append(lock.lost)

            async def lead() -> None:
                async with client:
                    await client.lead("l", work, ttl=3)

            leading = asyncio.create_task(lead())
            await started.wait()
            return leading

        with self.assertLogs(aio.__name__):
            await deferToThread(asyncio.run, program())
        self.assertIn("was deleted", reasons[0])

    async def test_unreachable_error_names_the_address(self) -> None:
        async def program() -> str:
            try:
                await aio.connect("tcp:127.0.0.1:1", timeout=0.2)
            except Unreachable as error:
                return str(error)
            return ""

        self.assertIn("127.0.0.1:1", await self.run_on_loop(program))
        with self.assertRaises(ValueError):
            await self.run_on_loop(lambda: aio.connect("unix:/tmp/x"))

    async def test_client_still_works_after_calls_are_cancelled(self) -> None:
        await self.start()

        async def program() -> bool:
            client = await aio.connect(self.endpoint(1))
            waiting = asyncio.create_task(client.watch("k").__anext__())
            put = client.submit("register", b"1")
            await asyncio.sleep(0)
            for each in (waiting, put):
                each.cancel()
            ended = await asyncio.gather(waiting, put, return_exceptions=True)
            assert all(isinstance(each, asyncio.CancelledError) for each in ended)
            assert (await client.put("k", b"")).ok
            await client.close()
            try:
                await client.get("k")
            except ClientClosed:
                return True
            return False

        self.assertTrue(await self.run_on_loop(program))

    async def test_client_is_unusable_in_another_loop_or_a_forked_child(self) -> None:
        await self.start()

        async def program() -> Any:
            return await aio.connect(self.endpoint(1))

        first, second = LoopThread(), LoopThread()
        client = await first.call(program)
        with self.assertRaises(RuntimeError):
            await second.call(client.get, "k")
        child = os.fork()
        if not child:
            os._exit(0 if client._closed and not client._links else 1)
        self.assertEqual(os.waitpid(child, 0)[1], 0)
        self.assertIsNone(await first.call(client.get, "k"))
        await first.call(client.close)
        for thread in (first, second):
            await deferToThread(thread.stop)
