"""Time the calls in a database's thread, and cancel the votes that take too long."""

from collections import deque
from typing import Final

from txvbcast.sql.rehearsal import Rehearsal

#: A cancelled ``apply`` must end within this many ticks. With fewer, a busy server would have an outage. With more,
#: all nodes would wait longer for one whose disk hangs.
PROMPT_TICKS: Final = 6
#: An optional vote is cancelled after this many ticks. With more, it would outlast short timeouts of clients.
OPTIONAL_TICKS: Final = 2
#: A batch is cancelled after this many ticks, because only single payloads show which one is slow. With fewer, a busy
#: machine would cancel ordinary batches. With more, a slow payload would wait longer for its own run.
BATCH_TICKS: Final = 4


class CallTimer:
    """The pending calls of one worker, of which the first is running.

    :ivar ticks: the time since that call began.
    """

    def __init__(self) -> None:
        self.ticks = 0
        self._apply_ticks = 0  # the part of that time before the rollback of a vote
        self._calls: deque[object] = deque()
        self._delayed = 0  # the number of pending calls that have waited for an overdue vote
        self._delayed_ticks = 0  # since that vote ended

    @property
    def vote(self) -> Rehearsal | None:
        """The running call, if it is a vote."""
        return self._calls[0] if self._calls and isinstance(self._calls[0], Rehearsal) else None

    def on_queued(self, call: object) -> None:
        """Add a call."""
        self._calls.append(call)

    def on_done(self) -> None:
        """Remove the running call."""
        if (vote := self.vote) and vote.is_overdue:
            self._delayed, self._delayed_ticks = len(self._calls), 0
        self._calls.popleft()
        self._delayed = max(0, self._delayed - 1)
        self.ticks = self._apply_ticks = 0

    def on_tick(self) -> None:
        """Count a tick of the running call."""
        self.ticks += 1
        self._delayed_ticks += 1
        if (vote := self.vote) and not vote.has_applied:
            self._apply_ticks = self.ticks

    def cancel_slow_batch(self) -> None:
        """Cancel all batches if the running call is one that takes too long."""
        if (vote := self.vote) and vote.is_batch and self.ticks >= BATCH_TICKS:
            for call in self._calls:
                if isinstance(call, Rehearsal) and call.is_batch:
                    call.cancel()

    def cancel_slow_votes(self, limit_ticks: int) -> None:
        """Cancel the running vote if it is overdue, and all votes unless those that waited for one end promptly.

        Commits wait even for abandoned votes, so a slow server must not spend the whole limit on each of them. For
        the same reason, a slow optional vote is cancelled together with the other optional ones.
        """
        if (vote := self.vote) and vote.has_begun and self.ticks >= limit_ticks:
            vote.is_overdue = True
            vote.cancel()
        if vote and vote.is_optional and self.ticks >= OPTIONAL_TICKS:
            for call in self._calls:
                if isinstance(call, Rehearsal) and call.is_optional:
                    call.cancel()
        if self._delayed and self._delayed_ticks >= PROMPT_TICKS:
            self._delayed = 0
            for call in self._calls:
                if isinstance(call, Rehearsal):
                    call.cancel()

    def is_slow(self, limit_ticks: int) -> bool:
        """Return whether the running call is an outage.

        A cancelled vote's rollback is timed by itself, because MariaDB undoes writes about as slowly as it makes them.
        """
        if (vote := self.vote) and vote.is_overdue:
            return max(self._apply_ticks, self.ticks - self._apply_ticks) >= limit_ticks + PROMPT_TICKS
        return self.ticks >= limit_ticks
