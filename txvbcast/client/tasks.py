"""Background tasks that behave alike on Twisted's reactor and on an asyncio loop."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

#: Receives a coroutine's result and None, or None and its exception.
OnEnded = Callable[[Any, BaseException | None], None]


class EventLoop(Protocol):
    """The methods with which a client wraps its event loop.

    :ivar _cancellation: the exception that a cancelled coroutine receives.
    """

    _cancellation: type[BaseException]

    def _promise(self) -> Any: ...

    def _answer(self, promise: Any, answer: object) -> None: ...

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]: ...

    def _sleep(self, delay_s: float) -> Awaitable[Any]: ...

    def _spawn(self, coroutine: Coroutine[Any, Any, Any], on_ended: OnEnded) -> Callable[[], object]:
        """Run a coroutine in the background. Return a function that cancels it."""

    def _inform(self, message: str) -> None:
        """Log a message at level info."""

    def _warn(self, message: str, error: BaseException | None = None) -> None:
        """Log a warning, with the traceback of ``error``."""


class Wakeup:
    """A notification for one coroutine that waits for a condition. It is dropped if that coroutine is not waiting."""

    def __init__(self, loop: EventLoop) -> None:
        self._loop = loop
        self._promise: Any = None

    async def wait(self) -> None:
        """Wait for the next :meth:`notify`."""
        self._promise = self._loop._promise()
        await self._promise

    def notify(self) -> None:
        """Wake the waiting coroutine."""
        promise, self._promise = self._promise, None
        if promise is not None:
            self._loop._answer(promise, None)


class Task:
    """A call of a coroutine function in the background.

    Twisted loses the cancellation of a coroutine that is on the call stack. A task therefore starts, and receives each
    cancellation, in an event loop turn of its own.

    :param restarts: whether to call the function again after a cancellation that did not come from :meth:`cancel`.
        ``asyncio.run`` cancels every task when it exits.
    :ivar on_done: called when the task has ended.
    :ivar was_cancelled: whether a cancellation reached the task before it ended.
    """

    def __init__(
        self,
        loop: EventLoop,
        function: Callable[[], Awaitable[Any]],
        on_done: Callable[[], None],
        restarts: bool = False,
    ) -> None:
        self.on_done = on_done
        self.is_done = self.was_cancelled = False
        self.result: Any = None
        self.error: BaseException | None = None
        self._loop = loop
        self._function = function
        self._restarts = restarts
        self._cancel_timer: Callable[[], None]
        self._start_soon()

    def cancel(self) -> None:
        """Ask the task to end. It may take its time, or ignore the request."""
        self._restarts = False
        if not self.is_done:
            self._cancel_timer()
            self._cancel_timer = self._loop._call_later(0, self._deliver_cancellation)

    def _start_soon(self) -> None:
        self._interrupt: Callable[[], object] = lambda: self._on_ended(None, self._loop._cancellation())
        self._cancel_timer = self._loop._call_later(0, self._start)

    def _start(self) -> None:
        self._interrupt = self._loop._spawn(self._call(), self._on_ended)

    async def _call(self) -> Any:
        return await self._function()

    def _deliver_cancellation(self) -> None:
        before, self.was_cancelled = self.was_cancelled, True
        if self._interrupt() is False:  # an asyncio task has ended, and reports that in the next turn
            self.was_cancelled = before

    def _on_ended(self, result: Any, error: BaseException | None) -> None:
        self._cancel_timer()
        if self._restarts and isinstance(error, self._loop._cancellation):
            self._start_soon()
            return
        self.is_done, self.result, self.error = True, result, error
        self.on_done()
