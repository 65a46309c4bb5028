"""Spread work that grows with the number of clients over several reactor turns.

Work is counted instead of timed, so that a simulation depends only on its seed. A unit is roughly a microsecond.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from twisted.logger import Logger

from txvbcast.runtime.clock import Clock

log = Logger()


#: The work after which a pacer yields to the reactor.
WORK_PER_TURN: Final = 10_000
#: The work of sending one small response, and of examining or removing an object without sending anything.
SEND_WORK: Final = 25
VISIT_WORK: Final = 3

#: A computation that yields the work of each of its steps.
Job = Iterator[int]


class Pacer:
    """Runs jobs in order: at once while its allowance lasts, and otherwise in later reactor turns.

    A timer renews the allowance, so a reactor turn can use it twice. That timer is set only when half of the allowance
    is spent, which spares most small jobs its cost. The caller limits the number of jobs.

    :ivar is_busy: whether a job is running or waiting.
    """

    def __init__(self, clock: Clock) -> None:
        self.is_busy = False
        self._clock = clock
        self._jobs: deque[Job] = deque()
        self._spent = 0
        self._is_running = self._is_armed = False

    @property
    def spare_work(self) -> int:
        """The work that jobs can still do before the pacer yields to the reactor."""
        return WORK_PER_TURN - self._spent

    def run(self, job: Job) -> None:
        """Run ``job`` after the earlier ones. An exception is logged, and ends only that job."""
        self._jobs.append(job)
        self._work()

    def for_each[T](self, items: Iterable[T], call: Callable[[T], object], work: int = SEND_WORK) -> None:
        """Call ``call`` with each of the current ``items``, even if some calls raise."""

        def job(remaining: list[T]) -> Job:
            remaining.reverse()
            while remaining:  # freeing all items together would take long too
                try:
                    call(remaining.pop())
                except Exception:  # noqa: BLE001 - the other calls must still run
                    log.failure("unexpected error while serving a client")
                yield work

        self.run(job(list(items)))

    def hurry(self, work: int) -> None:
        """Do ``work`` beyond the allowance now. A producer calls this so that it cannot outrun the waiting jobs."""
        if self.is_busy:
            self._spent -= work
            self._work()

    def _work(self) -> None:
        if self._is_running:
            return
        jobs = self._jobs
        self._is_running = self.is_busy = True
        while jobs and self._spent < WORK_PER_TURN:
            try:
                for work in jobs[0]:
                    self._spent += work
                    if self._spent >= WORK_PER_TURN:
                        break
                else:
                    jobs.popleft()
            except Exception:  # noqa: BLE001 - the other jobs must still run
                jobs.popleft()
                log.failure("unexpected error while serving clients")
        self._is_running, self.is_busy = False, bool(jobs)
        if 2 * self._spent >= WORK_PER_TURN and not self._is_armed:
            self._clock.callLater(0.0, self._renew)
            self._is_armed = True

    def _renew(self) -> None:
        self._spent, self._is_armed = 0, False
        self._work()
