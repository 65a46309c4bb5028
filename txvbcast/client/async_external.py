"""Run an external resource manager on an event loop. Slow votes and snapshot uploads run in the background."""

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

from txvbcast.client.external_manager import ExternalManagerRunner, SnapshotUploader, next_work
from txvbcast.client.failures import ClientClosed
from txvbcast.client.query import QueryMessage
from txvbcast.client.recipes import Flow
from txvbcast.errors import SubmissionError
from txvbcast.interfaces import ResourceManager, Tx
from txvbcast.wire import client_messages as wire


class AsyncExternalManager:
    """The loop that serves one external resource manager in a Twisted or asyncio client.

    :param run: executes a multi-step operation (a generator from :mod:`txvbcast.client.recipes`).
    :param ask: sends a query to a node.
    :param begin_task: runs a coroutine in the background, and returns a function that cancels it.
    :param promise: creates a Deferred or Future.
    :param answer: completes a Deferred or Future with a result or an exception, unless it is complete.
    """

    def __init__(
        self,
        manager: ResourceManager,
        run: Callable[[Flow[Any]], Awaitable[Any]],
        ask: Callable[[QueryMessage, float | None], Awaitable[Any]],
        begin_task: Callable[[Coroutine[Any, Any, None]], Callable[[], object]],
        promise: Callable[[], Awaitable[Any]],
        answer: Callable[[Any, object], None],
    ) -> None:
        self._runner = ExternalManagerRunner(manager)
        self._run = run
        self._ask = ask
        self._begin_task = begin_task
        self._promise = promise
        self._answer = answer
        self._cancels: dict[Flow[Any], Callable[[], object]] = {}  # for the poll and the upload, while they run
        self._work: Awaitable[wire.Work | None] | None = None
        self._error: BaseException | None = None

    async def serve(self, payload_bytes_max: Callable[[], int]) -> None:
        """Fetch transactions and pass them to the resource manager to vote on or apply, until the client is closed."""
        runner = self._runner
        uploader = SnapshotUploader(runner, payload_bytes_max)
        try:
            while self._error is None:
                self._work = self._promise()
                self._start(next_work(runner))
                if work := await self._work:
                    self._vote(runner.take(work))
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
        cancel = self._begin_task(self._run_and_wake(flow))
        if flow in self._cancels:  # Twisted may have run it to its end
            self._cancels[flow] = cancel

    async def _run_and_wake(self, flow: Flow[Any]) -> None:
        work = None
        try:
            work = await self._run(flow)
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 - serve() raises it, unless it has cancelled this task itself
            self._error = self._error or error
        finally:
            flow.close()  # frees the snapshot, to which a traceback may still refer
        if self._cancels.pop(flow, None) and (work or self._error):
            self._answer(self._work, work)

    def _vote(self, asked: Iterable[Tx]) -> None:
        """Ask the resource manager to vote on each transaction.

        Votes that it returns synchronously are sent in one message.
        """
        votes: list[wire.ProgramVote | None] = []
        for tx in asked:
            answer = self._runner.ask(tx)
            if isinstance(answer, Awaitable):
                self._begin_task(self._vote_later(tx, answer))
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
            self._begin_task(_ignoring_failure(self._ask(self._runner.ballot(to_send), None)))


async def _ignoring_failure(call: Awaitable[object]) -> None:
    """Await a background call, and ignore its failure, which is expected when the client is closed."""
    with suppress(SubmissionError):
        await call
