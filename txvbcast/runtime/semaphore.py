"""A semaphore whose stack depth does not grow with the number of waiters."""

from collections.abc import Callable, Iterator
from typing import override

from twisted.internet.defer import DeferredSemaphore

from txvbcast.runtime.callbacks import WakeLoop


class Semaphore(DeferredSemaphore):
    """A DeferredSemaphore that wakes its waiters in a loop.

    Twisted's runs the next waiter inside ``release``. Waiters that finish synchronously therefore nest, and about a
    hundred of them raise RecursionError in whatever code happens to be running.
    """

    def __init__(self, tokens: int) -> None:
        super().__init__(tokens)
        self._released = 0
        self._waking = WakeLoop()

    @override
    def release(self) -> None:
        """Release a token. If the caller is a waiter that is being woken, the token is passed on after it returns."""
        self._released += 1
        self._waking.run(self._releases())

    def _releases(self) -> Iterator[Callable[[], None]]:
        while self._released:
            self._released -= 1
            yield super().release
