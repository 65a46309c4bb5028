"""An exception from outside, such as Ctrl-C, a green timeout or a cancellation, damages no client."""

import asyncio
import sys
import threading

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.client.client_case import FakeNodeCase
from tests.client.interruptions import Stop
from tests.client.test_single_node import SingleNodeCase
from tests.cluster.running import ClusterCase, environment_of_clients
from tests.patience import WAIT_S
from tests.tiers import THOROUGH, extended, thorough
from txvbcast.client import blocking
from txvbcast.client.blocking_links import BlockingLinks
from txvbcast.config.file import load
from txvbcast.errors import OutcomeUnknown
from txvbcast.testing import KeyValueCluster
from txvbcast.wire import client_messages as wire


@extended
class SweepTests(ClusterCase):
    """Each sweep interrupts every point of a call, with TLS. ``--thorough`` adds later passes through each point."""

    timeout = 10 * WAIT_S
    has_other_clients = True

    def sweep(self, program, *sweeps):
        cluster = self.start(1)
        environment = environment_of_clients(cluster) | {"VBCAST_NODE": str(load(cluster[1].config).listen.http)}
        for words in sweeps:
            command = [sys.executable, "-m", f"tests.client.{program}", *words.split(), "4" if THOROUGH else "1"]
            done = child_timeouts.run(command, 3 * WAIT_S, env=environment, text=True)
            self.assertEqual(done.returncode, 0, f"{words}: {done.stdout}{done.stderr}")
            self.assertGreater(int(done.stdout), 20, words)

    def test_next_blocking_call_works(self):
        self.sweep("blocking_sweeps", "get Alarm", "put Stop", "recovery Alarm", "close Stop")

    @thorough
    def test_blocking_watch_and_events_miss_nothing(self):
        self.sweep("blocking_sweeps", "watch Stop", "events Alarm", "shared Stop")

    def test_no_blocking_lock_stays_held(self):
        self.sweep("blocking_sweeps", "lock Stop", "refused_lock Alarm")

    def test_no_blocking_lock_stays_held_without_a_block(self):
        self.sweep("blocking_sweeps", "acquire Stop", "release Alarm")

    @thorough
    def test_blocking_waiter_without_a_block_leaves_the_queue(self):
        self.sweep("blocking_sweeps", "refused_acquire Stop")

    def test_no_asyncio_lock_stays_held_without_a_block(self):
        self.sweep("loop_sweeps", "asyncio acquire Alarm")

    @thorough
    def test_no_twisted_lock_stays_held_without_a_block(self):
        self.sweep("loop_sweeps", "twisted acquire Alarm")

    def test_asyncio_client_stays_right(self):
        self.sweep("loop_sweeps", *(f"asyncio {name} Alarm" for name in ("get", "put", "watch", "lock")))

    @thorough
    def test_twisted_client_stays_right(self):
        self.sweep("loop_sweeps", *(f"twisted {name} Alarm" for name in ("get", "put", "watch", "lock")))


@extended
class QuerySweepTests(SingleNodeCase):
    """The sweeps of ``query``, against an embedded node that has a manager to read."""

    timeout = 10 * WAIT_S

    async def test_next_query_gets_its_own_result(self):
        await self.start()
        environment = {"PYTHONPATH": str(ROOT), "VBCAST_NODE": str(self.configs[0].listen.http)}
        for words in "blocking_sweeps query Stop", "loop_sweeps asyncio query Alarm", "loop_sweeps twisted query Alarm":
            command = [sys.executable, "-m", *f"tests.client.{words} 1".split()]
            done = await deferToThread(child_timeouts.run, command, 3 * WAIT_S, env=environment, text=True)
            self.assertEqual(done.returncode, 0, f"{words}: {done.stdout}{done.stderr}")
            self.assertGreater(int(done.stdout), 20, words)


class BystanderTests(FakeNodeCase):
    """One thread's call is interrupted while another thread's write is open."""

    async def interrupt_at(self, method):
        """Make ``method`` of the links raise once, in a read. Return the client, its first session, and the write."""
        client = await deferToThread(blocking.connect, self.endpoint, timeout=WAIT_S)
        self.addCleanup(client.close)
        session, links, has_write = client.session, client._driver._links, threading.Event()

        def interrupt(*_):
            delattr(links, method)
            raise Stop

        def poll(*_):
            del links.poll
            has_write.wait(WAIT_S)
            setattr(links, method, interrupt)
            return links.poll(links.masks(), 0)

        links.poll = poll
        reading = deferToThread(self.assertRaises, Stop, client.get, "k", timeout=WAIT_S)
        await self.until(lambda: links.poll is BlockingLinks.poll)
        writing = deferToThread(client.submit, "kv", b"", timeout=WAIT_S)
        await self.until(self.submits)
        has_write.set()
        await reading
        return client, session, writing

    async def test_exception_during_the_wait_harms_nobody(self):
        client, session, writing = await self.interrupt_at("poll")
        self.nodes[0].send(wire.Committed(self.submits()[0].batch, 0, 7, 0, (b"done",)))
        self.assertEqual(((await writing).result, client.session, len(self.nodes)), (b"done", session, 1))

    async def test_exception_during_the_work_gives_the_write_its_request_id(self):
        client, session, writing = await self.interrupt_at("dispatch")
        with self.assertRaises(OutcomeUnknown) as caught:
            await writing
        self.assertEqual((caught.exception.request_id, len(self.submits())), (f"{session}#1", 1))
        self.assertNotEqual(client.session, session)

    async def test_signal_handler_during_the_work_gets_a_session_of_its_own(self):
        client = await deferToThread(blocking.connect, self.endpoint, timeout=WAIT_S)
        self.addCleanup(client.close)
        nested = deferToThread(client._driver._locked, lambda: client.submit("kv", b"", timeout=WAIT_S))
        await self.until(self.submits)
        self.nodes[1].send(wire.Committed(self.submits()[0].batch, 0, 7, 0, (b"done",)))
        self.assertEqual((await nested).result, b"done")


class TwistedWatchTests(SynchronousTestCase):
    def test_cancelled_first_read_does_not_move_the_start(self):
        cluster = KeyValueCluster()
        client = cluster.client()
        watch = client.watch("k")
        first = Deferred.fromCoroutine(watch.__anext__())
        first.cancel()
        self.failureResultOf(first, CancelledError)
        cluster.wait(client.put("k", "1"))
        self.assertEqual(cluster.wait(watch.__anext__()).keys[0].value, b"1")


@extended
class AsyncioWatchTests(SingleNodeCase):
    async def test_timeout_of_the_first_read_does_not_move_the_start(self):
        await self.start()
        client, call = await self.asyncio_client()

        async def story():
            watch = client.watch("k")
            with self.assertRaises(TimeoutError):
                async with asyncio.timeout(0):
                    await anext(watch)
            await client.put("k", "1", timeout=WAIT_S)
            return await anext(watch)

        self.assertEqual((await call(story)).keys[0].value, b"1")
