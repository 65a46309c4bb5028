"""The Deferreds that the Twisted client's key-value methods return."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from functools import cached_property, wraps
from typing import Any, ParamSpec, TypeVar, cast

from twisted.internet.defer import CancelledError, Deferred

from txvbcast.runtime.clock import is_reactor_thread

P = ParamSpec("P")
T = TypeVar("T")


class DeferredCall(Deferred[T], Coroutine[Any, Any, T]):
    """A Deferred for a coroutine, which is started immediately.

    It is also a coroutine that awaits this Deferred. Earlier releases returned coroutines, so applications pass the
    result of a call to ``Deferred.fromCoroutine``, which rejects ordinary Deferreds.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        running = Deferred.fromCoroutine(coroutine)
        super().__init__(lambda _: running.cancel())
        running.chainDeferred(self)

    @cached_property
    def _awaiting(self) -> Generator[Any, None, T]:
        return self.__await__()

    def send(self, value: None, /) -> Any:
        """Resume waiting for the result."""
        return self._awaiting.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception in the code that waits for the result."""
        return self._awaiting.throw(*error)

    def close(self) -> None:
        """Stop waiting for the result."""
        self.addErrback(lambda failure: failure.trap(CancelledError))
        self.cancel()


def deferred_call(method: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, DeferredCall[T]]:
    """Wrap a coroutine function so that it returns a :class:`DeferredCall`.

    Only the reactor thread can start the coroutine. A caller in another thread receives the unstarted coroutine
    instead, which it can pass to the reactor.
    """

    @wraps(method)
    def start(*args: P.args, **kwargs: P.kwargs) -> DeferredCall[T]:
        coroutine = method(*args, **kwargs)
        return DeferredCall(coroutine) if is_reactor_thread() else cast("DeferredCall[T]", coroutine)

    return start
