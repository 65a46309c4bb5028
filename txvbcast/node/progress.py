"""Detect that a node's own work could run but stays unserved, which only a bug can cause.

Such a master may still send heartbeats, so its peers would never replace it. Only work that waits for nothing but the
reactor is checked, never whether transactions commit. A missing quorum, a slow resource manager, a sliced entry and a
stalled disk therefore do not count. Checks are counted instead of seconds, so overload and pauses do not count either.
"""

from collections.abc import Callable
from typing import Final

from twisted.logger import Logger

from txvbcast.errors import NODE_STOPPED, NodeStalled
from txvbcast.node.driver import Driver
from txvbcast.runtime.clock import Clock, EndOfTurnQueue, Timer

log = Logger()

CHECK_INTERVAL_S: Final = 0.25
#: The number of failed checks after which the node reports a stall, and after which it halts.
REPORT_AFTER: Final = 2
HALT_AFTER: Final = 12
#: The part of a failed check that a successful one makes up for. A node that keeps stalling halts too.
FORGIVEN: Final = 0.1


class ProgressMonitor:
    """A timer, independent of the driver and the end-of-turn queue, that checks both.

    :param halt: stops the node as in a crash.
    """

    def __init__(
        self, driver: Driver, turn: EndOfTurnQueue, clock: Clock, halt: Callable[[BaseException], None]
    ) -> None:
        self._driver = driver
        self._turn = turn
        self._clock = clock
        self._halt = halt
        self._timer: Timer | None = None
        self._is_probing = False
        self._awaited_turn: int | None = None
        self._failed_checks = 0.0
        self._stall = ""

    @property
    def problem(self) -> str:
        """The reason why the node makes no progress, or an empty string."""
        return self._stall or (NODE_STOPPED if self._driver.halted else "")

    def start(self) -> None:
        """Start checking."""
        self._timer = self._clock.callLater(CHECK_INTERVAL_S, self._check)

    def stop(self) -> None:
        """Stop checking."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()

    def _check(self) -> None:
        self.start()
        if unserved := self._unserved():
            self._on_unserved(unserved)
        else:
            self._failed_checks = max(self._failed_checks - FORGIVEN, 0.0)
            if self._stall:
                log.warn("this node is making progress again")
                self._stall = ""
        self._is_probing = True
        self._turn.at_end(self._on_probe)

    def _on_probe(self) -> None:
        self._is_probing = False

    def _unserved(self) -> str:
        before, self._awaited_turn = self._awaited_turn, self._driver.timers.awaited_turn
        if self._is_probing:
            return "the end-of-turn queue is not served"
        if before is not None and before == self._awaited_turn:
            return "batched transactions and messages are not sent"
        return self._driver.unserved_work()

    def _on_unserved(self, unserved: str) -> None:
        self._failed_checks += 1
        if self._failed_checks < REPORT_AFTER:
            return
        if not self._stall:
            self._stall = f"this node is making no progress: {unserved}"
            log.error("{stall}; trying to recover", stall=self._stall)
        if self._failed_checks < HALT_AFTER:
            self._turn.restart()
        else:
            self.stop()
            self._halt(NodeStalled(f"{self._stall}; restart the node, and report this bug with its log"))
