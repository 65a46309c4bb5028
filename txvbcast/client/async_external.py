"""Run an external resource manager on an event loop. Slow votes and snapshot uploads run in the background."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

from txvbcast.client.external_manager import ExternalManagerRunner, next_work, offer_snapshot, send_snapshot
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
    :param begin_task: runs a coroutine in the background.
    """

    def __init__(
        self,
        manager: ResourceManager,
        run: Callable[[Flow[Any]], Awaitable[Any]],
        ask: Callable[[QueryMessage, float | None], Awaitable[Any]],
        begin_task: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._runner = ExternalManagerRunner(manager)
        self._run = run
        self._ask = ask
        self._begin_task = begin_task

    async def serve(self, payload_bytes_max: Callable[[], int]) -> None:
        """Fetch transactions and pass them to the resource manager to vote on or apply, until the client is closed."""
        runner = self._runner
        try:
            while True:
                work: wire.Work = await self._run(next_work(runner))
                self._vote(runner.take(work))
                if work.state_above:
                    chunks = await self._run(offer_snapshot(runner, work.state_above, payload_bytes_max()))
                    self._begin_task(_ignoring_failure(self._run(send_snapshot(chunks))))
        except ClientClosed:
            return
        finally:
            runner.release()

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
