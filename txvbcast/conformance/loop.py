"""The event loop of one case.

There are no threads. Whenever a case waits for something, the loop serves all sockets and timers, so the simulated
members act only during waits, and a case can change their state between two waits without a race.
"""

import selectors
import socket
import time
from collections.abc import Callable
from typing import IO, Final

from txvbcast.conformance.transcript import Transcript

#: The interval at which periodic callbacks run while the sockets are idle.
TICK_S: Final = 0.01


class Violation(AssertionError):
    """The node under test did not behave as the case expected."""


class Loop:
    """A selector with periodic callbacks, and the transcript of everything that passes through it.

    :ivar timeout_s: the default time limit of a wait.
    :ivar tickers: functions that are called after each poll.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.transcript = Transcript()
        self.tickers: list[Callable[[], None]] = []
        self._selector = selectors.DefaultSelector()
        self._files: dict[socket.socket | IO[bytes], Callable[[], None]] = {}

    def watch(self, file: socket.socket | IO[bytes], on_readable: Callable[[], None]) -> None:
        """Call ``on_readable`` whenever ``file`` is readable, until it is discarded."""
        self._selector.register(file, selectors.EVENT_READ, file)
        self._files[file] = on_readable

    def discard(self, file: socket.socket | IO[bytes]) -> None:
        """Stop watching ``file``, and close it."""
        if self._files.pop(file, None) is not None:
            self._selector.unregister(file)
        file.close()

    def poll(self, wait_s: float = TICK_S) -> None:
        """Serve the files that are readable within ``wait_s``, and run the periodic callbacks."""
        for key, _ in self._selector.select(wait_s):
            if key.data in self._files:  # an earlier callback may have discarded it
                self._files[key.data]()
        for ticker in tuple(self.tickers):
            ticker()

    def wait_until[T](self, what: str, condition: Callable[[], T | None], timeout_s: float | None = None) -> T:
        """Run until ``condition`` returns a true value, and return that value.

        :param what: the expectation, phrased to follow the word "expected".
        :raises Violation: if the time limit passes first.
        """
        limit_s = self.timeout_s if timeout_s is None else timeout_s
        deadline_s = time.monotonic() + limit_s
        is_late = False
        while not (result := condition()):
            if is_late:
                raise Violation(f"timed out after {limit_s:g} s: expected {what}")
            is_late = time.monotonic() > deadline_s  # poll once more, in case it was this process that stalled
            self.poll()
        return result

    def run_for(self, duration_s: float) -> None:
        """Run for at least ``duration_s``."""
        deadline_s = time.monotonic() + duration_s
        while time.monotonic() < deadline_s:
            self.poll()
        self.poll(0)

    def close(self) -> None:
        """Close all watched files."""
        for file in tuple(self._files):
            self.discard(file)
        self._selector.close()
