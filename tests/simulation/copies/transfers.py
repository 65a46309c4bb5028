"""Invariant 59: no node sends its snapshot while it knows that its data is in doubt."""

from collections.abc import Sequence

from tests.simulation.copies.ledgers import strays_in
from tests.simulation.copies.limits import CopyLimit
from tests.simulation.copies.reports import Reports
from tests.simulation.machines.databases import Row
from txvbcast.core.base.effects import Effect, ReadSnapshot
from txvbcast.core.base.inputs import Input, SnapshotRead, SnapshotUnreadable
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver


class Transfers(SimObserver):
    """Judges each chunk of a snapshot by the reports that its sender had received before the request."""

    def __init__(self, reports: Reports) -> None:
        self._reports = reports
        self._doubts: dict[tuple[int, int], str] = {}  # by the node and the token of a read

    def on_life(self, node: SimNode) -> None:
        self._doubts = {key: doubt for key, doubt in self._doubts.items() if key[0] != node.node_id}

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if isinstance(event, SnapshotRead | SnapshotUnreadable):
            doubt = self._doubts.pop((node.node_id, event.token), "")
            if doubt and type(event) is SnapshotRead:
                problem = f"node {node.node_id} sends its snapshot, although {doubt}"
                self.world.violated(Violation(f"invariant 59: {problem}"))
        for effect in effects:
            if type(effect) is ReadSnapshot and (doubt := self._reports.doubt(node)):
                self._doubts[node.node_id, effect.token] = doubt

    def on_load(self, before: list[Row], rows: list[Row]) -> None:
        """Count a dump that replaces the rows ``before``. Its sender knew of no difference, or it has failed above."""
        has_spread = bool(strays_in(rows) - strays_in(before))
        self.world.count_check("copied rows", is_skipped=has_spread)
        if has_spread:
            self.world.exemptions[CopyLimit.NOT_REPORTED.value] += 1
