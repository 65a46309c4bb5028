"""Run the recipes of :mod:`txvbcast.client.recipes` on an event loop."""

import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from txvbcast.client import forks
from txvbcast.client.recipes import Flow, RecipeStep
from txvbcast.errors import SubmissionError


class RecipeRunner(ABC):
    """The part of a client that a lease needs to renew itself: an event loop, a clock, and a way to execute steps.

    :ivar _cancellation: the exception that a cancelled coroutine receives.
    """

    _cancellation: type[BaseException]

    async def _run[T](self, flow: Flow[T]) -> T:
        """Run a multi-step operation from :mod:`txvbcast.client.recipes`, and return its result.

        The operation is a generator that yields the requests to execute.
        """
        answer: Any = None
        error: SubmissionError | None = None
        while True:
            try:
                step = flow.send(answer) if error is None else flow.throw(error)
            except StopIteration as done:
                result: T = done.value
                return result
            answer = error = None
            try:
                answer = await self._execute(step)
            except SubmissionError as failure:
                error = failure

    @abstractmethod
    def _execute(self, step: RecipeStep) -> Awaitable[Any]:
        """Start one step of a recipe, and return an awaitable for its result."""

    @abstractmethod
    def _promise(self) -> Any:
        """Create a Deferred or Future."""

    @abstractmethod
    def _answer(self, promise: Any, answer: object) -> None:
        """Complete a Deferred or Future with a result or an exception, unless it was cancelled."""

    @abstractmethod
    def _sleep(self, delay_s: float) -> Awaitable[Any]:
        """Return an awaitable that completes after ``delay_s`` seconds."""

    @abstractmethod
    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]:
        """Run ``task`` in the background. Return a function that cancels it."""

    # --- replaced in a simulation -----------------------------------------------------------------

    def _monotonic_s(self) -> float:
        return time.monotonic()

    def _current_process(self) -> int:
        return forks.current_process()

    def _wall_s(self) -> float:
        return time.time()
