"""Tests of each client's snapshot uploads, against in-process nodes that obstruct them."""

import asyncio
import json
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.threads import deferToThread

from tests.client.client_case import ClientCase
from tests.client.test_single_node import SingleNodeCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.builtin.external import upload_monitor
from txvbcast.client import external_manager
from txvbcast.config import PluginConfig
from txvbcast.errors import Aborted, Forbidden, NoQuorum, OutcomeUnknown, Overloaded, SubmissionError
from txvbcast.interfaces import Tx
from txvbcast.node.submissions import Submissions
from txvbcast.wire.external_messages import CHUNK_BYTES, Chunk, decode_state_message, state_manager
from txvbcast.wire.problems import FailureCode

#: The steps of an upload, as ``UploadCase.reached`` names them. A chunk is named by its number.
OFFER, CHUNKS = "offer", 4
#: Three transactions with this payload exceed the option ``keep``.
LARGE = bytes(400_000)
TALLY = PluginConfig("tally", "program", {"keep": "1MiB", "away": "wait"})


class Tally:
    """A resource manager that records the seq of each transaction, and fails to apply the payload ``fail``."""

    name = "tally"

    def __init__(self) -> None:
        self.applied_seq = 0
        self.seqs: list[int] = []
        self.snapshots = self.restores = 0
        self.threads: set[int] = set()

    def prepare(self, tx: Tx) -> bool:
        self.threads.add(threading.get_ident())
        return True

    def abort(self, tx: Tx) -> None: ...

    def commit(self, tx: Tx) -> bytes:
        self.threads.add(threading.get_ident())
        if tx.payload == b"fail":
            raise ZeroDivisionError
        self.seqs.append(tx.seq)
        return b""

    def snapshot(self) -> bytes:
        self.threads.add(threading.get_ident())
        self.snapshots += 1
        return json.dumps(self.seqs).encode().ljust(CHUNKS * CHUNK_BYTES)

    def restore(self, state: bytes, seq: int) -> None:
        self.seqs = json.loads(state)
        self.restores += 1


class UploadCase(ClientCase):
    """Base class for tests with one instance, whose offers and chunks the nodes can reject or hold.

    :ivar obstacles: for a step of the upload, the error that it gets, or None to leave it unanswered.
    :ivar reached: the steps that the nodes have received, with repeats.
    :ivar seqs: the seq of each committed transaction.
    """

    flavour = ""
    mode = "2pc"

    async def begin(self, first_attempts: int = 0) -> None:
        """Start the nodes and the instance. By default, it uploads only when the outbox exceeds ``keep``."""
        self.patch(external_manager, "FIRST_ATTEMPTS", first_attempts)
        self.obstacles: dict[object, SubmissionError | None] = {}
        self.reached: list[object] = []
        self.held: list[Callable[[], object]] = []
        self.seqs: list[int] = []
        self.patch(external_manager, "RETRY_DELAY_S", 0.01)
        submit = Submissions.submit_validated
        self.patch(Submissions, "submit_validated", lambda *args, **options: self.obstruct(submit, *args, **options))
        self.configs = [attrs.evolve(config, resource_managers=(TALLY,)) for config in self.configs]
        await self.start()
        self.caller, self.tally = await self.client(len(self.configs)), Tally()
        self.instance, self.call, self.serving = await self.serve(self.tally)

    def obstruct(self, submit: Any, node: Any, payloads: Any, labels: Any, *args: Any, **options: Any) -> int:
        proceed = partial(submit, node, payloads, labels, *args, **options)
        if labels[0].rm != state_manager(Tally.name):
            return proceed()
        message = decode_state_message(payloads[0])
        step = message.place if isinstance(message, Chunk) else OFFER
        self.reached.append(step)
        if step not in self.obstacles:
            return proceed()
        if self.obstacles[step] is None:
            self.held.append(proceed)
        else:
            args[2].failed(range(1), self.obstacles[step])
        return 0

    def make_room(self) -> None:
        self.obstacles.clear()
        while self.held:
            self.held.pop(0)()

    async def serve(self, tally: Tally) -> tuple[Any, Callable[..., Any], Deferred[None]]:
        """Serve ``tally``. Return the client, a function that calls its methods, and the result of ``serve``."""
        if self.flavour == "asyncio":
            client, call = await self.asyncio_client()
        elif self.flavour == "blocking":
            client, call = await self.blocking_client(), deferToThread
        else:
            client, call = await self.client(), lambda method, *args: method(*args)
        serving, ended = ensureDeferred(call(client.serve, tally)), Deferred()
        serving.addBoth(lambda result: ended.callback(None) or result)

        async def close() -> None:
            await call(client.close)
            await ended

        self.addCleanup(lambda: ensureDeferred(close()))
        return client, call, serving

    @property
    def manager(self) -> Any:
        """The last node's side of the resource manager."""
        return self.services[-1]._components.external_managers[0]

    async def commit(self, payload: bytes = b"x", count: int = 1) -> None:
        """Commit transactions, and wait until the instance has applied them."""
        for _ in range(count):
            self.seqs.append((await self.caller.submit(Tally.name, payload, self.mode, WAIT_S)).seq)
        await self.until(lambda: self.tally.seqs == self.seqs)

    async def stop_at(self, step: object, error: SubmissionError | None = None) -> None:
        """Make the node ask for a snapshot, and wait until the upload meets an obstacle at ``step``."""
        self.obstacles[step] = error
        await self.commit(LARGE, 3)
        await self.until(lambda: step in self.reached)

    async def check_snapshot(self, after: int = 0) -> None:
        """Wait for a snapshot beyond seq ``after``, and check that it holds exactly the transactions up to its seq."""
        await self.until(lambda: self.manager.state.seq > after)
        state = self.manager.state
        self.assertEqual(json.loads(b"".join(state.chunks)), [seq for seq in self.seqs if seq <= state.seq])

    async def check_upload_ended(self) -> None:
        """Check that the instance sends nothing more, although its client is open and the node has room."""
        await self.call(self.instance.status)  # the node has now received what was sent before
        before = list(self.reached)
        self.make_room()
        for _ in range(3):
            await self.call(self.instance.submit, "register", b"")
        self.assertEqual(self.reached, before)


class UploadChecks:
    """The tests with one node, for every client."""

    async def test_first_snapshot_follows_the_first_transaction_and_reaches_a_new_instance(self) -> None:
        await self.begin(first_attempts=1)
        await self.commit()
        await self.until(lambda: self.manager.has_snapshot)
        await self.serve(new := Tally())
        await self.commit()
        await self.until(lambda: new.seqs == self.seqs)
        self.assertEqual((self.tally.snapshots, self.tally.restores, new.restores), (1, 0, 1))

    async def test_instance_that_may_not_upload_the_first_snapshot_keeps_serving(self) -> None:
        await self.begin(first_attempts=1)
        self.obstacles[OFFER] = Forbidden("no")
        await self.commit()
        await self.until(lambda: self.reached)
        await self.commit(count=3)
        self.assertNoResult(self.serving)

    async def test_instance_votes_and_applies_whatever_keeps_its_offer_or_chunk_from_committing(self) -> None:
        await self.begin()
        self.patch(external_manager, "CHUNK_TIMEOUT_S", 0.2)
        self.obstacles[2] = Overloaded("full")
        await self.stop_at(OFFER, Overloaded("full"))
        for step in OFFER, 2:
            for error in Overloaded("full"), NoQuorum("alone"), Aborted("timed out in the queue"), None:
                self.obstacles[step] = error
                self.reached.clear()
                await self.until(lambda step=step: self.reached.count(step) > 1)
                await self.commit()
            del self.obstacles[step]
        await self.check_snapshot()
        self.assertEqual((self.tally.snapshots, len(self.tally.threads)), (1, 1))

    async def test_new_request_waits_for_the_current_upload_and_is_not_lost(self) -> None:
        await self.begin()
        await self.stop_at(1)
        await self.commit(LARGE, 4)
        self.assertEqual((self.reached, self.tally.snapshots), ([OFFER, 0, 1], 1))
        self.obstacles[CHUNKS - 1] = Forbidden("this ends the upload, so the node does not ask again")
        self.held.pop()()
        with self.assertLogs(external_manager.log, "WARNING"):
            await self.until(lambda: CHUNKS - 1 in self.reached)
            self.make_room()
            await self.check_snapshot(after=self.seqs[-2])

    async def test_upload_continues_if_the_result_of_an_applied_chunk_is_lost(self) -> None:
        await self.begin()
        await self.stop_at(1)
        self.obstacles[1] = OutcomeUnknown("no longer kept").with_code(FailureCode.ALREADY_APPLIED)
        applied = self.held.pop()
        applied.args[5].failed(range(1), OutcomeUnknown("late"))
        applied()
        await self.check_snapshot()

    async def test_upload_survives_a_new_registration(self) -> None:
        await self.begin()
        await self.stop_at(1, Overloaded("full"))
        (registration,) = self.manager.votes.connected
        life, registration.needs_renewal = registration.life, True
        await self.commit()
        self.assertNotEqual(registration.life, life)
        self.make_room()
        await self.check_snapshot()
        self.assertEqual(self.tally.snapshots, 1)

    async def test_error_of_the_snapshot_method_ends_serving(self) -> None:
        await self.begin()
        await self.stop_at(OFFER)
        self.tally.snapshot = bytes
        self.make_room()
        with self.assertRaisesRegex(ValueError, "returned 0 bytes"):
            await self.serving
        await self.until(lambda: not self.manager.votes.connected)

    async def test_forbidden_offer_ends_serving(self) -> None:
        await self.begin()
        await self.stop_at(OFFER, Forbidden("no permission"))
        with self.assertRaises(Forbidden):
            await self.serving

    async def test_error_of_the_commit_method_ends_the_upload_before_the_snapshot_is_taken(self) -> None:
        await self.begin()
        await self.stop_at(OFFER)
        await self.caller.submit(Tally.name, b"fail")
        with self.assertRaises(ZeroDivisionError):
            await self.serving
        await self.check_upload_ended()
        self.assertEqual(self.tally.snapshots, 0)

    async def test_closing_the_client_ends_the_pause_before_a_retry(self) -> None:
        await self.begin()
        self.patch(external_manager, "RETRY_DELAY_S", WAIT_S)
        await self.stop_at(1, Overloaded("full"))
        await self.commit()
        await self.call(self.instance.close)
        self.assertIsNone(await self.serving)  # the clean-up finds any timer or task that is left

    async def test_closing_the_client_ends_the_wait_for_a_chunk(self) -> None:
        await self.begin()
        await self.stop_at(1)
        await self.call(self.instance.close)
        self.assertIsNone(await self.serving)


@extended
class TwistedUploadTests(UploadChecks, UploadCase, SingleNodeCase):
    flavour = "twisted"

    async def test_cancelling_serve_ends_the_upload(self) -> None:
        await self.begin()
        await self.stop_at(1)
        self.serving.cancel()
        self.failureResultOf(self.serving, CancelledError)
        await self.check_upload_ended()


@extended
class AsyncioUploadTests(UploadChecks, UploadCase, SingleNodeCase):
    flavour = "asyncio"

    async def test_cancellation_inside_the_snapshot_method_ends_serving(self) -> None:
        def snapshot() -> bytes:
            raise asyncio.CancelledError

        await self.begin()
        await self.stop_at(OFFER)
        self.tally.snapshot = snapshot
        self.make_room()
        await self.serving.addBoth(lambda failure: self.assertEqual(failure.type.__name__, "CancelledError"))

    async def test_cancelling_serve_ends_the_upload(self) -> None:
        await self.begin()
        tasks = []
        self.tally.prepare = lambda tx: not tasks.append(asyncio.current_task())
        await self.stop_at(1)
        await self.call(tasks[0].cancel)
        await self.serving.addBoth(lambda failure: self.assertEqual(failure.type.__name__, "CancelledError"))
        await self.check_upload_ended()


@extended
class BlockingUploadTests(UploadChecks, UploadCase, SingleNodeCase):
    flavour = "blocking"

    async def test_node_lets_another_instance_take_over_an_upload_that_ended_on_a_full_outbox(self) -> None:
        self.patch(upload_monitor, "UPLOAD_CHECK_S", 0.05)
        await self.begin()
        self.obstacles[1] = None
        await self.stop_at(OFFER)
        while not self.manager.state.is_full:
            await self.commit(LARGE)
        del self.obstacles[OFFER]
        self.held.pop()()
        await self.until(lambda: 1 in self.reached)
        await self.call(self.instance.close)
        self.obstacles.clear()
        self.tally = Tally()
        await self.serve(self.tally)
        await self.until(lambda: not self.manager.state.is_full)
        await self.commit(LARGE, 3)
        await self.check_snapshot()


class FailoverChecks:
    """The test with three nodes, for every client."""

    mode = "broadcast"  # two nodes have no instance

    async def test_upload_continues_through_another_node(self) -> None:
        await self.begin()
        await self.stop_at(1)
        self.obstacles.clear()
        await self.services[0].stopService()
        await self.check_snapshot()
        await self.commit()
        self.assertEqual(self.tally.snapshots, 1)


@extended
class TwistedFailoverTests(FailoverChecks, UploadCase):
    flavour = "twisted"


@extended
class AsyncioFailoverTests(FailoverChecks, UploadCase):
    flavour = "asyncio"


@extended
class BlockingFailoverTests(FailoverChecks, UploadCase):
    flavour = "blocking"
