"""Invariant 44: a renewal does not wait for the master's backlog, unless an entry there changes its lease."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from txvbcast.core.base.effects import Apply, Effect
from txvbcast.core.base.inputs import Input
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv import decode_operations
from txvbcast.wire.kv_operations import GrantLease, RevokeLease, UpdateLeases

#: A renewal may seem to wait for the backlog in this many consecutive polls. They span several of its repeats.
POLLS_MAX: Final = 3


class RenewalWaits(SimObserver):
    """Judges the renewals of the master's own clients, which cannot be lost on the way."""

    def __init__(self) -> None:
        self._seen = self._members_seq = 0
        self._changed_seqs: dict[int, int] = {}
        self._polls: Counter[tuple[SimNode, int]] = Counter()

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is Apply and (entry := effect.entry).seq > self._seen:
                self._seen = entry.seq
                if entry.members:  # which may be a recovery
                    self._members_seq = entry.seq
                for command in decode_operations(entry.flight.items) if entry.flight else ():
                    if isinstance(command, GrantLease | RevokeLease):
                        self._changed_seqs[command.lease] = entry.seq
                    elif isinstance(command, UpdateLeases):
                        leases = (*command.expired, *command.cleared, *dict(command.checkpoints))
                        self._changed_seqs |= dict.fromkeys(leases, entry.seq)

    def on_thaw(self, node: SimNode) -> None:
        self._polls.clear()

    def on_answered(self, node: SimNode, lease: int) -> None:
        """Note that a request to renew a lease has ended."""
        self._polls.pop((node, lease), None)

    def poll(self, renewals: Iterable[tuple[SimNode, int]]) -> None:
        """Check the outstanding renewals of the leases for which the master needs to write no entry."""
        self._polls = Counter({each: self._polls[each] + 1 for each in renewals if self._is_held_up(*each)})
        for (node, lease), polls in self._polls.items():
            if polls > POLLS_MAX:
                raise Violation(
                    f"invariant 44: the renewal of lease {lease} waits for the backlog of node {node.node_id}, "
                    "which does not change that lease"
                )

    def _is_held_up(self, node: SimNode, lease: int) -> bool:
        driver = node.driver
        term = driver.view.term
        if not (node.able and driver.backlog.is_active and term and term.opened) or driver.replica.reads.pending:
            return False
        return driver.applied >= max(self._changed_seqs.get(lease, 0), self._members_seq, driver.view.log_begin)
