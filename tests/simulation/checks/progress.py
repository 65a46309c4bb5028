"""Invariant 24: writes commit while confirmed absences, or announcements without a pause, are the only fault."""

from math import inf

from txvbcast.errors import OutcomeUnknown
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between

#: A transaction must commit within this many heartbeat timeouts. A leaving master may wait for two.
COMMIT_TIMEOUTS = 3


class WritesCommit(SimObserver):
    """A check that every transaction commits in time, unless the node that received it is paused meanwhile.

    Reads must succeed as well, until a node is paused. The check is valid only in runs without other faults, vetoes or
    overload, and begins with the first absence.
    """

    def __init__(self) -> None:
        self._has_begun = False
        self._frozen_s: dict[int, float] = {}
        self._installed: dict[int, int] = {}  # the seq of each node's latest snapshot from a peer

    def on_fault(self, what: str) -> None:
        self._has_begun = True

    def on_freeze(self, node: SimNode) -> None:
        self._frozen_s[node.node_id] = self.world.clock.seconds()

    def on_restore(self, node: SimNode, seq: int) -> None:
        self._installed[node.node_id] = seq

    def on_submitted(self, outcome: Outcome) -> None:
        if self._has_begun:
            self.world.clock.post(COMMIT_TIMEOUTS * self.world.config.heartbeat.timeout_s, self._check, outcome)

    def on_read(self, read: ClientRead) -> None:
        has_halted = self.world.nodes[read.node_id].driver.halted  # the cause of that is reported instead
        if read.failed and self._has_begun and not self._frozen_s and not has_halted:
            raise Violation(
                f"invariant 24: a read on node {read.node_id} failed ({read.failed}), although all nodes were running; "
                f"{self.world.describe()}"
            )

    def _is_in_snapshot(self, outcome: Outcome) -> bool:
        """Return whether a transaction has committed, but its node has received a snapshot instead of the result."""
        covered = between(self.world.applied, 0, self._installed.get(outcome.node_id, 0))
        is_covered = any(entry.flight and outcome.payload in entry.flight.items for entry in covered)
        return is_covered and isinstance(outcome.answer, OutcomeUnknown)

    def _check(self, outcome: Outcome) -> None:
        ended_s = inf if outcome.answer is None else outcome.ended_s
        was_paused = outcome.began_s <= self._frozen_s.get(outcome.node_id, -inf) <= ended_s
        if outcome.kind != "committed" and not was_paused and not self._is_in_snapshot(outcome):
            raise Violation(
                f"invariant 24: a {outcome.mode.value} transaction that node {outcome.node_id} received at "
                f"{outcome.began_s:.3f} s has not committed ({outcome.answer or 'no result'}), although no node "
                f"was paused without a confirmation; {self.world.describe()}"
            )
