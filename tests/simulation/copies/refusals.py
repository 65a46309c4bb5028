"""Invariant 59: no node refuses a copy or stops without a planted fault."""

import re
from collections.abc import Sequence
from typing import Final

from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, NewDiskRefused, SnapshotUnreadable
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The words with which a reason may begin, and the faults of which one must then have happened.
_CAUSES: Final = {
    r"the databases? of resource manager ledger differ|a new dump must first|this witness has yet": {"stray_row"},
    r"node \d+ has met data|it does not run|the snapshot lacks resource manager": {"omitted"},
    r"[^;]*(it is down|the connection was lost)": {"flaky", "outage", "hang"},
    r"[^;]*until it has applied further entries": {"started"},
    r"this witness lacks the initial rows": {"witness"},
}


class Refusals(SimObserver):
    """Matches the reason of each refusal with the faults of the run.

    :ivar planted: the kinds of fault so far. A database's reads fail at random, and every node has started once.
    """

    def __init__(self) -> None:
        self.planted = {"flaky", "started"}

    def on_life(self, node: SimNode) -> None:
        if node.node_id in self.world.omitted_managers:
            self.planted.add("omitted")
        if node.node_id in self.world.witnesses:
            self.planted.add("witness")

    def on_fault(self, what: str) -> None:
        self.planted.add(what.partition(" ")[0])

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if type(event) is NewDiskRefused:
            self.check(node, event.reason)
        elif type(event) is SnapshotUnreadable and event.withheld:
            self.check(node, event.withheld)

    def check(self, node: SimNode, reason: str) -> None:
        """Require that a planted fault explains why a node refuses a backup or a copy."""
        self.world.count_check("refused copy", is_skipped=False)
        if not any(re.match(words, reason) and faults & self.planted for words, faults in _CAUSES.items()):
            problem = f"node {node.node_id} refuses a copy without a planted fault: {reason}"
            self.world.violated(Violation(f"invariant 59: {problem}"))
