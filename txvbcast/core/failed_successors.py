"""Keep an absent master from handing over again and again to a member whose disk is too slow to win the election."""

from __future__ import annotations

import attrs

from txvbcast.core.master_term import MasterTerm
from txvbcast.core.pause_backoff import PauseBackoff


@attrs.define(eq=False)
class FailedSuccessors:
    """The members whose claim has failed during this node's current absence, and that have not been master since.

    Such a member is passed over until it has stored the new term's log. After repeated failures, it also waits as long
    as for a handback. Safety does not depend on this class.
    """

    backoffs: dict[int, PauseBackoff] = attrs.field(factory=dict)

    def add(self, node_id: int) -> None:
        """Record that a member's claim has not led to a term in time."""
        self.backoffs.setdefault(node_id, PauseBackoff()).has_failed = True

    def on_tick(self, term: MasterTerm | None, is_away: bool) -> None:
        """Record which members have stored the term's log, or forget all of them once this node is back."""
        if not is_away:
            self.backoffs.clear()
        elif term is not None:
            for node_id in self.backoffs.keys() & term.stored.keys():
                self.backoffs[node_id].on_returned(term.context.now_s)

    def passed_over(self, now_s: float) -> list[int]:
        """Return the members that must not be chosen as the successor now."""
        if not self.backoffs:
            return []
        return [k for k, backoff in self.backoffs.items() if backoff.has_failed or backoff.delays_handback(now_s)]
