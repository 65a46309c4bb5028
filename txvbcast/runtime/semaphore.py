"""A semaphore whose stack depth does not grow with the number of waiters."""

from __future__ import annotations

from twisted.internet.defer import DeferredSemaphore


class Semaphore(DeferredSemaphore):
    """A DeferredSemaphore that wakes its waiters in a loop.

    Twisted's runs the next waiter inside ``release``. Waiters that finish synchronously therefore nest, and about a
    hundred of them raise RecursionError in whatever code happens to be running.
    """

    _released = 0
    _is_waking = False

    def release(self) -> None:
        """Release a token. If the caller is a waiter that is being woken, the token is passed on after it returns."""
        self._released += 1
        if self._is_waking:
            return
        self._is_waking = True
        try:
            while self._released:
                self._released -= 1
                super().release()
        finally:
            self._is_waking = False
