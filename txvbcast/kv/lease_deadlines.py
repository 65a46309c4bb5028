"""A master's lease clock, and the deadline of each lease on that clock.

A lease is **due** when its TTL has passed since its last renewal. It is then **held** for as long as members have been
absent since that renewal, up to ``hold_max``, and expires afterwards. An absence only advances one counter, so its cost
does not depend on the number of leases.
"""

from collections.abc import Collection, Iterator
from itertools import compress
from math import inf
from typing import Final

from txvbcast.kv.deadline_queue import DeadlineQueue
from txvbcast.wire.kv_operations import LeaseCheckpoint
from txvbcast.wire.messages import LeaseDeadlines

#: The time that is added to a stall, an absence or an election, so that lease holders can reconnect and renew.
GRACE_S: Final = 0.5
#: The most leases in one ``LeaseDeadlines`` message.
MESSAGE_LEASES_MAX: Final = 10_000


class LeaseClock:
    """The time by which leases age. It stops while the master is stalled, and never runs faster than real time.

    A stall counts as one heartbeat interval if the clock has run for less than ``GRACE_S`` since the previous one.
    Otherwise no lease would expire under a master that runs only briefly between its stalls.

    :ivar now_ms: the time as of the last call of :meth:`advance`, counted from 0.
    :ivar absent_ms: the part of that time during which a member was absent.
    :ivar unsure_ms: the latest stretch of that time that :meth:`backdate` may yet count as an absence.
    """

    def __init__(self, real_s: float) -> None:
        self.now_ms = self.absent_ms = self.unsure_ms = 0
        self._real_s, self._resumes_s = real_s, -inf
        self._now_s = self._absent_s = self._absent_until_s = 0.0

    def advance(self, real_s: float, stall_s: float, is_absent: bool, interval_s: float = 0.0) -> None:
        """Advance the clock to the monotonic time ``real_s``.

        :param stall_s: a longer time since the last call means that the master was stalled and has missed renewals.
        :param is_absent: whether a member has been absent since the last call.
        :param interval_s: the heartbeat interval, which is shorter than ``stall_s``.
        """
        before_s = self._now_s
        if real_s - self._real_s > stall_s:
            if self._real_s - self._resumes_s < GRACE_S:
                self._now_s += interval_s
            self._resumes_s = real_s + GRACE_S
        self._now_s += max(0.0, real_s - max(self._real_s, self._resumes_s))
        self._real_s = real_s
        if is_absent:
            self._absent_until_s = self._now_s + GRACE_S
        self._absent_s += max(0.0, min(self._now_s, self._absent_until_s) - before_s)
        self.now_ms, self.absent_ms = int(self._now_s * 1000), int(self._absent_s * 1000)

    def backdate(self, seconds: float) -> None:
        """Count the last ``seconds`` as an absence, because a pause was noticed only now."""
        self._absent_s += max(0.0, min(seconds, self._now_s - self._absent_until_s))
        self._absent_until_s = self._now_s + GRACE_S
        self.absent_ms = int(self._absent_s * 1000)


class Deadlines:
    """The deadlines of all leases that a master tracks.

    :ivar due_ms: the time at which each lease is due.
    :ivar held: the leases that are due but have not expired, ordered by the time without absences at which they will.
    """

    def __init__(self, clock: LeaseClock, hold_max_s: float) -> None:
        self.due_ms: dict[int, int] = {}
        self.held = DeadlineQueue()
        self._clock = clock
        self._hold_max_ms = round(hold_max_s * 1000)
        self._absent_before_ms: dict[int, int] = {}  # the clock's absent_ms at each lease's renewal; ordered as due_ms
        self._running = DeadlineQueue()  # the leases that are not due yet
        self._limits = DeadlineQueue()  # the leases that are due, by the latest time at which they expire

    def set(self, lease: int, due_ms: int, absent_before_ms: int) -> None:
        """Set the time at which a lease is due, and the clock's ``absent_ms`` from which absences count for it."""
        self.due_ms[lease], self._absent_before_ms[lease] = due_ms, absent_before_ms
        self.requeue(lease)

    def requeue(self, lease: int) -> None:
        """Watch a lease's deadline again, after :meth:`pop_expired` has returned it."""
        self._running.set(lease, self.due_ms[lease])
        self.held.discard(lease)
        self._limits.discard(lease)

    def forget(self, lease: int) -> None:
        """Stop tracking a lease."""
        self.due_ms.pop(lease, None)
        self._absent_before_ms.pop(lease, None)
        for queue in (self._running, self.held, self._limits):
            queue.discard(lease)

    def checkpoint(self, lease: int) -> LeaseCheckpoint:
        """Return a lease's deadline relative to the current time."""
        held_ms = min(self._clock.absent_ms - self._absent_before_ms[lease], self._hold_max_ms)
        return LeaseCheckpoint(self.due_ms[lease] - self._clock.now_ms, held_ms)

    def left_ms(self, lease: int) -> int:
        """Return the time until a lease expires if no member is absent from now on; negative if it has expired."""
        checkpoint = self.checkpoint(lease)
        return checkpoint.left_ms + checkpoint.held_ms

    def hold_due(self, count_max: int) -> list[int]:
        """Process and return up to ``count_max`` leases that have become due. Each is then held, or has expired."""
        leases = self._running.pop_before(self._clock.now_ms, count_max)
        for lease in leases:
            due_ms = self.due_ms[lease]
            if self.left_ms(lease) + self._clock.unsure_ms < 0:
                self._limits.set(lease, due_ms)
            else:
                self._limits.set(lease, due_ms + self._hold_max_ms)
                self.held.set(lease, due_ms - self._absent_before_ms[lease])
        return leases

    def pop_expired(self, count_max: int) -> list[int]:
        """Return up to ``count_max`` expired leases among those that :meth:`hold_due` has processed, each only once."""
        at_limit = self._limits.pop_before(self._clock.now_ms, count_max)
        for lease in at_limit:
            self.held.discard(lease)
        aged_ms = self._clock.now_ms - self._clock.absent_ms - self._clock.unsure_ms
        others = self.held.pop_before(aged_ms, count_max - len(at_limit))
        for lease in others:
            self._limits.discard(lease)
        return at_limit + others

    def messages(self, epoch: int, grants: int, omitted: Collection[int]) -> Iterator[LeaseDeadlines]:
        """Yield the deadlines for the next master. This only copies arrays, so that it does not delay a handover."""
        columns = [tuple(self.due_ms), tuple(self.due_ms.values()), tuple(self._absent_before_ms.values())]
        if omitted:
            is_sent = [lease not in omitted for lease in self.due_ms]
            columns = [tuple(compress(column, is_sent)) for column in columns]
        for start in range(0, len(columns[0]), MESSAGE_LEASES_MAX):
            parts = (column[start : start + MESSAGE_LEASES_MAX] for column in columns)
            yield LeaseDeadlines(epoch, grants, self._clock.now_ms, self._clock.absent_ms, *parts)
