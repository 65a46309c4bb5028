"""Poll a platform at a fixed interval, with exponential backoff while it is unreachable."""

from collections.abc import Awaitable, Callable
from typing import Any

from twisted.application.internet import backoffPolicy
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config.units import format_duration

log = Logger()

#: Maximum delay between retries, whose delays begin with about 1, 1.5 and 2.2 seconds. The maximum is low because a
#: cloud may give only 30 seconds of notice, and the requests before and after the delay also take time.
BACK_OFF_S_MAX = 10.0

#: Limits for a retry delay that the platform requests.
RETRY_AFTER_S_MIN, RETRY_AFTER_S_MAX = 0.1, BACK_OFF_S_MAX

#: Return the delay in seconds before retry number n (counted from 0), including up to a second of jitter.
back_off_s: Callable[[int], float] = backoffPolicy(initialDelay=1.0, maxDelay=BACK_OFF_S_MAX - 1.0, factor=1.5)


class PlatformUnreachable(Exception):
    """The platform is unreachable or sent an invalid response. The message describes the problem.

    :ivar retry_after_s: the retry delay that the platform requested, or None.
    """

    def __init__(self, problem: str, retry_after_s: float | None = None) -> None:
        super().__init__(problem)
        self.retry_after_s = retry_after_s


class Poller:
    """A loop that runs a poll function repeatedly, never concurrently.

    :param reactor: the reactor that provides timers.
    :param poll: queries the platform once and handles the response. Raises :class:`PlatformUnreachable` on failure.
    :param interval_s: the delay between a successful poll and the next. Keep it short for long polls.
    :param timeout_s: the time after which a poll is cancelled and counts as failed.
    :param lost: called with a description of each failure.
    """

    def __init__(
        self,
        reactor: Any,
        poll: Callable[[], Awaitable[None]],
        interval_s: float,
        timeout_s: float,
        lost: Callable[[str], None],
    ) -> None:
        self._reactor = reactor
        self._poll = poll
        self._interval_s = interval_s
        self._timeout_s = timeout_s
        self._lost = lost
        self._failures = 0
        self._running: Deferred[None] | None = None
        self._next: IDelayedCall | None = None
        self._stopped = False

    def start(self) -> None:
        """Start polling. The first poll runs immediately."""
        self._run()

    def stop(self) -> None:
        """Stop polling, and cancel any poll in progress."""
        self._stopped = True
        if self._next is not None and self._next.active():
            self._next.cancel()
        if self._running is not None:
            self._running.cancel()

    def _run(self) -> None:
        running = self._running = Deferred.fromCoroutine(self._poll_once())
        # Report a timeout, however the poll handles its cancellation.
        running.addTimeout(self._timeout_s, self._reactor, onTimeoutCancel=self._on_timeout)
        running.addCallbacks(self._on_success, self._on_failure)

    async def _poll_once(self) -> None:
        await self._poll()

    def _on_timeout(self, _result: object, timeout_s: float) -> Failure:
        return Failure(PlatformUnreachable(f"no response within {format_duration(timeout_s)}"))

    def _on_success(self, _: None) -> None:
        self._failures = 0
        self._schedule_next(self._interval_s)

    def _on_failure(self, failure: Failure) -> None:
        if self._stopped:
            return  # the failure comes from cancelling the poll
        delay_s = back_off_s(self._failures)
        if isinstance(failure.value, PlatformUnreachable):
            problem = str(failure.value)
            if failure.value.retry_after_s is not None:
                delay_s = min(max(failure.value.retry_after_s, RETRY_AFTER_S_MIN), RETRY_AFTER_S_MAX)
        else:
            # A bug in an adapter must not stop the node. Log it and keep polling.
            log.failure("unexpected error while polling the platform", failure)
            problem = f"bug in the adapter (see this node's log): {failure.getErrorMessage()}"
        self._failures += 1
        self._lost(problem)
        self._schedule_next(delay_s)

    def _schedule_next(self, delay_s: float) -> None:
        self._running = None
        if not self._stopped:
            self._next = self._reactor.callLater(delay_s, self._run)
