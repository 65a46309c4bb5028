"""Invariant 16: linearizable reads and writes of each register form a linearizable history."""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence

from tests.simulation.checks import history_check, linearizability
from tests.simulation.checks.history_check import AFTER_ALL, ClientCall, Get, Logged, Set
from tests.simulation.checks.linearizability import NEVER, Linearizability, RegisterCall, RegisterWrite
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.observer import SimObserver

#: Step limit for the linearizability search. It can be low, because the search only double-checks an operation history
#: that has already been verified against the order of the log.
STEPS_MAX = 50_000


class ReadCheck(SimObserver):
    """A check that no read is stale and, at the end, that the whole operation history is linearizable."""

    def __init__(self) -> None:
        self._seen_s: list[float] = []
        self._seen: list[int] = []

    def on_answer(self, outcome: Outcome) -> None:
        """Record the seq of a commit that was reported to a client.

        Reads that begin later must see at least that seq.
        """
        if isinstance(outcome.answer, Committed):
            self._record_seen(outcome.ended_s, outcome.answer.seq)

    def on_read(self, read: ClientRead) -> None:
        """Check a completed read.

        :raises Violation: if the read saw less of the log than some client had seen before it began.
        """
        if read.seq is None:
            return
        before = bisect_left(self._seen_s, read.began_s)
        if before and read.seq < self._seen[before - 1]:
            raise Violation(
                f"invariant 16: stale read on node {read.node_id}: it began at {read.began_s:.3f} s and saw the log up "
                f"to seq {read.seq}, but a client had already seen seq {self._seen[before - 1]}"
            )
        self._record_seen(read.ended_s, read.seq)

    def on_history_lost(self) -> None:
        self._seen_s, self._seen = [], []

    def _record_seen(self, at_s: float, seq: int) -> None:
        self._seen_s.append(at_s)
        self._seen.append(max(seq, self._seen[-1]) if self._seen else seq)

    def on_end(self) -> None:
        """Check the clients' operations against the log, and then search for a linearization without using the log.

        :raises Violation: if either check fails.
        """
        applied = min(self.world.serving.items())[1].recorder.applied
        self._check_values(applied)
        for problem in history_check.check(self._calls(applied), _logged(applied)):
            raise Violation(f"invariant 16: {problem}")
        finding = linearizability.check(self._history(applied), STEPS_MAX)
        self.world.count_check("linearization search", finding.verdict is Linearizability.NOT_DECIDED)
        if finding.verdict is Linearizability.NOT_LINEARIZABLE:
            raise Violation(f"invariant 16: {finding}")

    def _check_values(self, applied: Sequence[tuple[int, bytes]]) -> None:
        seqs: dict[bytes, list[int]] = defaultdict(list)
        values: dict[bytes, list[bytes]] = defaultdict(list)
        for seq, payload in applied:
            key, _, value = payload.partition(b"=")
            seqs[key].append(seq)
            values[key].append(value)
        for read in self.world.reads:
            if read.seq is None:
                continue
            before = bisect_left(seqs[read.key], read.seq + 1)
            expected = values[read.key][before - 1] if before else None
            if expected != read.value:
                raise Violation(
                    f"invariant 16: a read of {read.key!r} on node {read.node_id} returned {read.value!r}, but the "
                    f"value at seq {read.seq} was {expected!r}"
                )

    def _calls(self, applied: Sequence[tuple[int, bytes]]) -> list[ClientCall]:
        there = {payload for _, payload in applied}
        asked = []
        for outcome in self.world.outcomes:
            if outcome.payload in there:
                returned = outcome.ended_s if isinstance(outcome.answer, Committed) else NEVER
                asked.append(ClientCall(repr(outcome.payload), _request(outcome.payload), outcome.began_s, returned))
        for number, read in enumerate(self.world.reads):
            if read.seq is not None:
                place = (read.seq, AFTER_ALL)
                asked.append(ClientCall(f"read {number}", Get(repr(read.key)), read.began_s, read.ended_s, place=place))
        return asked

    def _history(self, applied: Sequence[tuple[int, bytes]]) -> list[RegisterCall]:
        """Return the operation history without log positions, for the linearizability search."""
        found = iter([read.value for read in self.world.reads if read.seq is not None])
        history = []
        for asked in self._calls(applied):
            action = (
                RegisterWrite(asked.request.value)
                if isinstance(asked.request, Set)
                else linearizability.RegisterRead(next(found))
            )
            history.append(RegisterCall(asked.name, asked.request.key, action, asked.called, asked.returned))
        return history


def _request(payload: bytes) -> Set:
    key, _, value = payload.partition(b"=")
    return Set(repr(key), value)


def _logged(applied: Sequence[tuple[int, bytes]]) -> list[Logged]:
    return [Logged((seq, index), repr(payload), _request(payload)) for index, (seq, payload) in enumerate(applied)]
