"""The methods with which a client wraps an asyncio event loop."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from txvbcast.client.tasks import OnEnded


class AsyncioLoop:
    """A mixin that implements :class:`txvbcast.client.tasks.EventLoop` on ``_loop``, except for logging."""

    _cancellation: type[BaseException] = asyncio.CancelledError
    _loop: asyncio.AbstractEventLoop

    def _promise(self, on_cancel: Callable[[], None] | None = None) -> asyncio.Future[Any]:
        promise: asyncio.Future[Any] = self._loop.create_future()
        if on_cancel is not None:
            promise.add_done_callback(lambda done: on_cancel() if done.cancelled() else None)
        return promise

    def _answer(self, promise: asyncio.Future[Any], answer: object) -> None:
        if promise.done():
            return
        if isinstance(answer, Exception):
            promise.set_exception(answer)
        else:
            promise.set_result(answer)

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]:
        return self._loop.call_later(delay_s, call).cancel

    def _sleep(self, delay_s: float) -> Coroutine[Any, Any, None]:
        return asyncio.sleep(delay_s)

    def _begin_task(self, task: Coroutine[Any, Any, None]) -> Callable[[], object]:
        return self._loop.create_task(task).cancel

    def _spawn(self, coroutine: Coroutine[Any, Any, Any], on_ended: OnEnded) -> Callable[[], object]:
        def report(task: asyncio.Task[Any]) -> None:
            error = asyncio.CancelledError() if task.cancelled() else task.exception()
            on_ended(task.result() if error is None else None, error)

        task = self._loop.create_task(coroutine)
        task.add_done_callback(report)
        return task.cancel
