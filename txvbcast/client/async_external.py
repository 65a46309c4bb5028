"""Run an external resource manager on an event loop. Slow votes and snapshot uploads run in the background."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Protocol

from txvbcast.client.external_manager import ExternalManagerRunner, SnapshotUploader, next_work
from txvbcast.client.failures import CLOSED, ClientClosed
from txvbcast.client.instance_barriers import InstanceBarrier, ServedInstances
from txvbcast.client.query import QueryMessage
from txvbcast.client.recipes import Flow
from txvbcast.errors import Overloaded, SubmissionError
from txvbcast.interfaces import ResourceManager, Tx
from txvbcast.wire import client_messages as wire
from txvbcast.wire.limits import QUERIES_MAX

#: The maximum number of open barriers. It leaves the instances some of the client's queries, for their polls and votes.
BARRIERS_MAX: Final = QUERIES_MAX - 24


class InstanceHost(Protocol):
    """The part of a Twisted or asyncio client that its external resource managers use."""

    _closed: bool
    _now_s: Callable[[], float]

    def _begin_call(self) -> None: ...

    def _run[T](self, flow: Flow[T]) -> Awaitable[T]: ...

    def _ask(self, message: QueryMessage, timeout_s: float | None) -> Awaitable[Any]: ...

    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]: ...

    def _promise(self) -> Any: ...

    def _answer(self, promise: Any, answer: object) -> None: ...

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]: ...

    def _payload_bytes_max(self) -> int: ...


class AsyncInstances:
    """The external resource managers that a Twisted or asyncio client serves, and the barriers on them."""

    def __init__(self, client: InstanceHost) -> None:
        self._client = client
        self._served = ServedInstances()
        self._barriers: dict[InstanceBarrier, Any] = {}  # the promise of each, while it waits for its instance

    async def serve(self, manager: ResourceManager) -> None:
        """Serve ``manager`` until the client is closed."""
        runner = ExternalManagerRunner(manager)
        try:
            self._served.add(runner)
            await AsyncExternalManager(runner, self._client, self.on_progress).serve()
        except BaseException as error:
            runner.on_stopped(error)
            if not isinstance(error, GeneratorExit):  # the event loop may be gone
                self.on_progress()
            raise

    async def barrier(self, manager: ResourceManager, timeout_s: float) -> int:
        """Wait until ``manager`` has applied every committed transaction, and return its position."""
        client = self._client
        client._begin_call()
        barrier = InstanceBarrier(self._served, manager, timeout_s, client._now_s)
        if len(self._barriers) >= BARRIERS_MAX:
            raise Overloaded(f"this client already has {len(self._barriers)} outstanding instance barriers")
        try:
            self._barriers[barrier] = None
            await client._run(barrier.find_target())
            if not (barrier.is_over() or client._closed):
                await self._wait(barrier)
        finally:
            self._barriers.pop(barrier, None)
        if client._closed:
            raise ClientClosed(CLOSED)
        return barrier.result()

    async def _wait(self, barrier: InstanceBarrier) -> None:
        client = self._client
        promise = self._barriers[barrier] = client._promise()
        left_s = max(0.0, barrier.deadline_s - client._now_s())
        cancel_timer = client._call_later(left_s, partial(client._answer, promise, None))
        try:
            await promise
        finally:
            cancel_timer()

    def on_progress(self) -> None:
        """Wake the barriers that are over, after an instance has advanced or stopped, or the client was closed.

        They continue in a later turn, because Twisted loses a cancellation of ``serve`` while that is on the stack.
        """
        for barrier, promise in tuple(self._barriers.items()):
            if promise is not None and (self._client._closed or barrier.is_over()):
                self._client._call_later(0, partial(self._client._answer, promise, None))
                self._barriers[barrier] = None


class AsyncExternalManager:
    """The loop that serves one external resource manager in a Twisted or asyncio client.

    :param on_progress: called when the manager may have applied further entries.
    """

    def __init__(self, runner: ExternalManagerRunner, client: InstanceHost, on_progress: Callable[[], None]) -> None:
        self._runner = runner
        self._client = client
        self._on_progress = on_progress
        self._cancels: dict[Flow[Any], Callable[[], object]] = {}  # for the poll and the upload, while they run
        self._work: Awaitable[wire.Work | None] | None = None
        self._error: BaseException | None = None

    async def serve(self) -> None:
        """Fetch transactions and pass them to the resource manager to vote on or apply, until the client is closed."""
        runner = self._runner
        uploader = SnapshotUploader(runner, self._client._payload_bytes_max)
        try:
            while self._error is None:
                self._work = self._client._promise()
                self._start(next_work(runner))
                if work := await self._work:
                    asked = runner.take(work)
                    self._on_progress()
                    self._vote(asked)
                    if upload := uploader.on_work(work):
                        self._start(upload)
            raise self._error
        except ClientClosed:
            return
        except GeneratorExit:  # the garbage collector is also closing the tasks, and their event loop may be gone
            self._cancels.clear()
            raise
        finally:
            while self._cancels:
                self._cancels.popitem()[1]()
            runner.release()

    def _start(self, flow: Flow[wire.Work] | Flow[None]) -> None:
        """Run a poll or an upload in the background. The poll's result, or an error of either, wakes :meth:`serve`."""
        self._cancels[flow] = lambda: None
        cancel = self._client._begin_task(self._run_and_wake(flow))
        if flow in self._cancels:  # Twisted may have run it to its end
            self._cancels[flow] = cancel

    async def _run_and_wake(self, flow: Flow[Any]) -> None:
        work = None
        try:
            work = await self._client._run(flow)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - serve() raises it, unless it has cancelled this task itself
            self._error = self._error or error
        finally:
            flow.close()  # frees the snapshot, to which a traceback may still refer
        if self._cancels.pop(flow, None) and (work or self._error):
            self._client._answer(self._work, work)

    def _vote(self, asked: Iterable[Tx]) -> None:
        """Ask the resource manager to vote on each transaction.

        Votes that it returns synchronously are sent in one message.
        """
        votes: list[wire.ProgramVote | None] = []
        for tx in asked:
            answer = self._runner.ask(tx)
            if isinstance(answer, Awaitable):
                self._client._begin_task(self._vote_later(tx, answer))
            else:
                votes.append(self._runner.vote(tx, answer))
        self._cast(votes)

    async def _vote_later(self, tx: Tx, answer: Awaitable[object]) -> None:
        try:
            given = await answer
        except Exception as error:  # noqa: BLE001 - any error counts as a vote against
            given = self._runner.on_failed(error)
        self._cast([self._runner.vote(tx, given)])
        self._vote(self._runner.take_ready())

    def _cast(self, votes: Iterable[wire.ProgramVote | None]) -> None:
        to_send = [vote for vote in votes if vote is not None]
        if to_send:
            self._client._begin_task(_ignoring_failure(self._client._ask(self._runner.ballot(to_send), None)))


async def _ignoring_failure(call: Awaitable[object]) -> None:
    """Await a background call, and ignore its failure, which is expected when the client is closed."""
    with suppress(SubmissionError):
        await call
