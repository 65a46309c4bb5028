"""Tests of each client's ``instance_barrier``, against an in-process node. ``tests.sim`` has the cases with faults."""

import multiprocessing
import threading
import warnings
from typing import Any

import attrs
from twisted.internet.defer import ensureDeferred
from twisted.internet.threads import deferToThread

from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from txvbcast.api.native import session
from txvbcast.client import BadRequest, ClientClosed
from txvbcast.config import PluginConfig
from txvbcast.errors import NoQuorum
from txvbcast.interfaces import Tx
from txvbcast.wire.client_messages import CLIENT_OPCODES, Settled

#: A timeout that a test does not outlast.
FOREVER_S = 600.0


class Roles:
    """A resource manager that grants a role with ``+NAME``, and revokes it with ``-NAME``."""

    name, applied_seq = "roles", 0

    def __init__(self) -> None:
        self.holders: set[bytes] = set()
        self.before_commit = lambda: None

    def prepare(self, tx: Tx) -> bool:
        return True

    def abort(self, tx: Tx) -> None: ...

    def commit(self, tx: Tx) -> bytes:
        self.before_commit()
        {b"+": self.holders.add, b"-": self.holders.remove}[tx.payload[:1]](tx.payload[1:])
        return b""

    def snapshot(self) -> bytes:
        return b" ".join([b"roles", *self.holders])

    def restore(self, state: bytes, seq: int) -> None:
        self.holders = set(state.split()[1:])


class BarrierChecks:
    """The tests for every client."""

    async def begin(self, *payloads: bytes) -> None:
        """Start the node, commit ``payloads``, and connect the client."""
        managers = (
            PluginConfig("kv", "kv", {}),
            PluginConfig(Roles.name, "program", {"default_mode": "broadcast"}),
        )
        self.configs = [attrs.evolve(config, resource_managers=managers) for config in self.configs]
        await self.start()
        self.caller, self.roles = await self.client(), Roles()
        for payload in payloads:
            await self.caller.submit(Roles.name, payload, timeout=WAIT_S)
        self.instance, self.call = await self.connect()

    def serve(self) -> Any:
        serving = ensureDeferred(self.call(self.instance.serve, self.roles))

        async def close() -> None:
            await self.call(self.instance.close)
            await serving

        self.addCleanup(lambda: ensureDeferred(close()))
        return serving

    def barrier(self, timeout: float = FOREVER_S) -> Any:
        return ensureDeferred(self.call(self.instance.instance_barrier, self.roles, timeout))

    async def fails(self, call: Any, kind: type[Exception], text: str) -> None:
        self.assertIn(text, str(await self.assertFailure(call, kind)))

    async def test_new_instance_lacks_a_revoked_role_after_the_barrier(self) -> None:
        await self.begin(b"+eve", b"-eve", b"+ann")
        barrier = self.barrier()
        await self.assertFailure(self.barrier(0.2), NoQuorum)
        self.assertNoResult(barrier)
        self.serve()
        await barrier
        self.assertEqual(self.roles.holders, {b"ann"})

    async def test_barrier_sees_each_write_and_returns_for_an_idle_manager(self) -> None:
        await self.begin()
        self.serve()
        for number in range(10):
            committed = await self.caller.submit(Roles.name, b"+%d" % number, timeout=WAIT_S)
            self.assertGreaterEqual(await self.barrier(), committed.seq)
            self.assertIn(b"%d" % number, self.roles.holders)
            await self.caller.put("other", "entry", timeout=WAIT_S)
            await self.barrier()

    async def test_failure_of_the_instance_fails_the_barrier(self) -> None:
        await self.begin(b"-nobody")
        barrier = self.barrier()
        await self.assertFailure(self.serve(), KeyError)
        await self.fails(barrier, NoQuorum, "serve() has ended with KeyError")

    async def test_closing_the_client_fails_the_barrier(self) -> None:
        await self.begin()
        barrier = self.barrier()
        await self.assertFailure(self.barrier(0.2), NoQuorum)
        await self.call(self.instance.close)
        await self.assertFailure(barrier, ClientClosed)


class TwistedBarrierTests(BarrierChecks, SingleNodeCase):
    async def connect(self) -> Any:
        return await self.client(), lambda method, *args: method(*args)

    async def test_barrier_with_an_older_node_names_the_remedy(self) -> None:
        self.patch(session, "CLIENT_OPCODES", {number: cls for number, cls in CLIENT_OPCODES.items() if cls is Settled})
        await self.begin()
        await self.fails(self.barrier(), BadRequest, "upgrade every node")

    async def test_barrier_follows_an_earlier_write_that_nobody_awaits_yet(self) -> None:
        await self.begin()
        self.serve()
        written, barrier = self.instance.submit(Roles.name, b"+ann", timeout=WAIT_S), self.barrier()
        await written
        await barrier
        self.assertEqual(self.roles.holders, {b"ann"})


class AsyncioBarrierTests(BarrierChecks, SingleNodeCase):
    async def connect(self) -> Any:
        return await self.asyncio_client()


class BlockingBarrierTests(BarrierChecks, SingleNodeCase):
    async def connect(self) -> Any:
        return await self.blocking_client(), deferToThread

    async def test_barrier_waits_for_a_commit_in_progress(self) -> None:
        await self.begin(b"+ann")
        entered, released = threading.Event(), threading.Event()
        self.roles.before_commit = lambda: (entered.set(), released.wait(WAIT_S))
        self.serve()
        self.addCleanup(released.set)
        await self.until(entered.is_set)
        barrier = self.barrier()
        await self.assertFailure(self.barrier(0.2), NoQuorum)
        self.assertNoResult(barrier)
        released.set()
        await barrier
        self.assertEqual(self.roles.holders, {b"ann"})

    async def test_call_from_the_managers_method_fails_at_once(self) -> None:
        await self.begin(b"+ann")
        self.roles.before_commit = lambda: self.instance.instance_barrier(self.roles, FOREVER_S)
        await self.fails(self.serve(), RuntimeError, "called in the thread that serves resource manager roles")

    async def test_forked_child_has_only_the_instance_that_it_serves_itself(self) -> None:
        await self.begin(b"+ann")
        self.serve()
        await self.barrier()

        def in_child() -> None:
            self.assertRaisesRegex(NoQuorum, "does not serve", self.instance.instance_barrier, self.roles, 2)
            self.roles.holders.clear()
            threading.Thread(target=self.instance.serve, args=[self.roles], daemon=True).start()
            self.instance.instance_barrier(self.roles, WAIT_S)
            self.assertEqual(self.roles.holders, {b"ann"})

        child = multiprocessing.get_context("fork").Process(target=in_child)
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of a fork with threads
            await deferToThread(child.start)
        self.addCleanup(child.kill)
        await deferToThread(child.join, WAIT_S)
        self.assertEqual(child.exitcode, 0)
        await self.barrier()
