"""Invariant 64: no transaction enters a log below the minimum feature level, and an operator's recovery reaches it.

The level never falls, and only such a recovery raises it above a member's ``hold_level``.
"""

from collections.abc import Mapping
from typing import Final

from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base.effects import Apply, Send
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.messages import LEVEL_MIN, Entry, Forward, MembersEntry, Propose

#: The lowest hold that 0.14.0 obeys. It is stated again here, so that a change of the product's value is a violation.
HOLD_MIN: Final = 16


class LevelCheck(Check):
    """A check of the transactions that nodes send, and of the entries that commit after the stored log."""

    _has_risen = False

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Propose: self._on_sent, Forward: self._on_sent, Apply: self._on_apply}

    def _on_sent(self, node: SimNode, effect: Send) -> None:
        """Require that some log has risen. The sender's own may lag, because its peers report the level to it."""
        self._has_risen = self._has_risen or any(view.members.level >= LEVEL_MIN for view in self.facts.views.values())
        if not self._has_risen:
            sends = f"node {node.node_id} sends a {type(effect.message).__name__}"
            raise Violation(f"invariant 64: {sends}, although every log is below feature level {LEVEL_MIN}")

    def _on_apply(self, node: SimNode, apply: Apply) -> None:
        entry, members = apply.entry, self.facts.members
        if entry.seq <= max(last_seq(self.facts.log), len(self.world.stored_log)):
            return
        if entry.members:
            self._check_change(entry, entry.members)
        lowest = LEVEL_MIN
        if entry.members and entry.members.founding:
            members, lowest = members.after(entry), LEVEL_MIN if self.world.given_up else HOLD_MIN
        elif entry.flight is None:
            return
        if members.level < lowest:
            raise Violation(f"invariant 64: the log is at feature level {members.level} after {entry}")

    def _check_change(self, entry: Entry, change: MembersEntry) -> None:
        before, after = self.facts.members.level, self.facts.members.after(entry)
        if after.level < before:
            raise Violation(f"invariant 64: the feature level falls from {before} to {after.level} at {entry}")
        if change.founding and self.world.given_up:
            return
        for node_id in after.standings:
            if max(before, HOLD_MIN) <= (hold := self.world.hold_levels.get(node_id) or 0) < after.level:
                raise Violation(f"invariant 64: node {node_id} holds feature level {hold}, which rises at {entry}")
