"""Serves a resource manager in a program with an event loop: votes and states do not hold up what follows."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

from txvbcast.client.external_manager import ExternalManagerRunner, give_state, next_work, offer_state
from txvbcast.client.failures import ClientClosed
from txvbcast.client.query import Question
from txvbcast.client.recipes import Flow
from txvbcast.errors import SubmissionError
from txvbcast.interfaces import IResourceManager, Tx
from txvbcast.wire import client_messages as wire


class AsyncExternalManager:
    """A program's service of ``manager``.

    :param run: carries out a flow.
    :param ask: asks a node.
    :param begin_task: has a coroutine go on by itself.
    """

    def __init__(
        self,
        manager: IResourceManager,
        run: Callable[[Flow[Any]], Awaitable[Any]],
        ask: Callable[[Question, float | None], Awaitable[Any]],
        begin_task: Callable[[Coroutine[Any, Any, None]], object],
    ) -> None:
        self._serving = ExternalManagerRunner(manager)
        self._run = run
        self._ask = ask
        self._begin_task = begin_task

    async def serve(self, payload_bytes_max: Callable[[], int]) -> None:
        """Do what there is to do until the client is closed."""
        serving = self._serving
        try:
            while True:
                work: wire.Work = await self._run(next_work(serving))
                self._vote(serving.take(work))
                if work.state_above:
                    pieces = await self._run(offer_state(serving, work.state_above, payload_bytes_max()))
                    self._begin_task(_beside(self._run(give_state(pieces))))
        except ClientClosed:
            return
        finally:
            serving.release()

    def _vote(self, asked: Iterable[Tx]) -> None:
        """Have the manager vote: what it answers at once goes to the node together."""
        votes: list[wire.ProgramVote | None] = []
        for tx in asked:
            answer = self._serving.ask(tx)
            if isinstance(answer, Awaitable):
                self._begin_task(self._vote_later(tx, answer))
            else:
                votes.append(self._serving.vote(tx, answer))
        self._cast(votes)

    async def _vote_later(self, tx: Tx, answer: Awaitable[object]) -> None:
        try:
            given = await answer
        except Exception as error:  # noqa: BLE001 - whatever it is, it is not a Yes
            given = self._serving.on_failed(error)
        self._cast([self._serving.vote(tx, given)])

    def _cast(self, votes: Iterable[wire.ProgramVote | None]) -> None:
        wanted = [vote for vote in votes if vote is not None]
        if wanted:
            self._begin_task(_beside(self._ask(self._serving.ballot(wanted), None)))


async def _beside(call: Awaitable[object]) -> None:
    """Something that is given up when the client is closed."""
    with suppress(SubmissionError):
        await call
