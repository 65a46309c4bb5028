"""Try to run several payloads in one call of the database's thread, and hold back after failures."""

import math
from collections.abc import Callable
from typing import Any, Final

from txvbcast.sql.faults import Fault
from txvbcast.sql.group_database import GroupDatabase, Outcomes
from txvbcast.sql.rehearsal import Cancelled, Rehearsal
from txvbcast.sql.supervisor import Supervisor
from txvbcast.sql.supervisor_machine import SupervisorState

#: After each further failure, batches pause about twice as long, up to this many times the duration of the last one.
#: Constant errors or slow transactions thus cost about 3 % of the time.
PAUSE_FACTOR_MAX: Final = 31
#: A longer attempt has mostly waited for other calls, or for a server that was frozen.
DURATION_MAX_S: Final = 10.0


class BatchAttempts:
    """The batches of one manager. A batch is only a shortcut, so the caller repeats a failed one payload by payload.

    :ivar pending: the number of attempts that have not ended.
    """

    def __init__(self, clock: Any, database: GroupDatabase, supervisor: Supervisor) -> None:
        self.pending = 0
        self._clock, self._database, self._supervisor = clock, database, supervisor
        self._pause_factor = 0
        self._paused_until_s = -math.inf

    @property
    def is_promising(self) -> bool:
        """Whether a batch should be attempted now."""
        return (
            self._database.may_group and not self._supervisor.outage and self._clock.seconds() >= self._paused_until_s
        )

    async def attempt(self, run: Callable[[Rehearsal[Outcomes]], Outcomes]) -> Outcomes:
        """Return the outcomes of a batch's first payloads, or none if it has failed or was too slow.

        A fault is no outage yet, because the single payloads meet it again if it lasts.
        """
        supervisor, began_s, outcomes = self._supervisor, self._clock.seconds(), Outcomes()
        self.pending += 1
        try:
            outcomes = await supervisor.unless_frozen(supervisor.run(Rehearsal(run, is_batch=True)))
        except Cancelled, Fault:
            if supervisor.state is SupervisorState.STOPPED:
                raise
        finally:
            self.pending -= 1
        now_s = self._clock.seconds()
        self._pause_factor = 0 if outcomes else min(2 * self._pause_factor + 1, PAUSE_FACTOR_MAX)
        self._paused_until_s = now_s + self._pause_factor * min(now_s - began_s, DURATION_MAX_S)
        return outcomes
