"""Invariant 59: no node gives a copy of a database that a comparison after the request would have found to differ."""

from collections.abc import Callable, Mapping, Sequence

import attrs

from tests.simulation.copies.ledgers import CopiedLedger, strays_in
from tests.simulation.machines.databases import Row
from txvbcast.core.base.effects import Effect, NewDiskFetched
from txvbcast.core.base.inputs import Input, NewDiskReady, NewDiskRefused, ScanChanged
from txvbcast.core.base.journal import BOOTSTRAP_SEQ
from txvbcast.core.replication.check_report import data_members
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver


@attrs.define(eq=False)
class CopyRequest:
    """A backup or a new disk that waits for its source.

    :ivar strays: the stray rows that the source had at the request.
    :ivar others: the members without these rows that have been fit for a comparison ever since.
    """

    source: SimNode
    strays: frozenset[Row]
    others: list[SimNode]


class Comparisons(SimObserver):
    """Follows each request for a copy, without asking the node whether it has compared anything.

    :param ledgers: the latest resource manager of each node.
    """

    def __init__(self, ledgers: Mapping[int, CopiedLedger]) -> None:
        self._ledgers = ledgers
        self._requests: dict[object, CopyRequest] = {}
        self._served: set[object] = set()

    def begin(self, key: object, source: SimNode) -> None:
        """Record a request, unless it repeats one that is waiting or was served."""
        if key not in self._requests and key not in self._served:
            strays = self._strays(source)
            others = [node for node in self.world.alive if strays - self._strays(node)]
            self._requests[key] = CopyRequest(source, strays, others)
            self._drop_unfit(lambda node: False)

    def end(self, key: object, what: str = "") -> None:
        """End a request. If the source serves it, ``what`` names the copy."""
        if (request := self._requests.pop(key, None)) is None or not request.strays:
            return
        if not what:
            self.world.count_check("compared copy", is_skipped=False)
            return
        source = request.source
        empty = {node.node_id for node in self.world.alive if node.driver.view.tail <= BOOTSTRAP_SEQ}
        members = [k for k in data_members(source.driver.replica.journal) if k not in empty]
        equal = [k for k in members if k in self._ledgers and self._strays(self.world.nodes[k]) == self._strays(source)]
        is_due = bool(request.others) and request.strays <= self._strays(source) and 2 * len(equal) <= len(members)
        self.world.count_check("compared copy", is_skipped=not is_due)
        if is_due:
            other = request.others[0].node_id
            problem = f"node {source.node_id} gives {what}, although its database has differed from node {other}'s"
            self.world.violated(Violation(f"invariant 59: {problem} since the request"))

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if self._requests:
            has_failed = type(event) is ScanChanged and event.rest_s is not None and not event.sums
            self._drop_unfit(lambda each: has_failed and each is node)
        if isinstance(event, NewDiskReady | NewDiskRefused) and (link := node.driver.view.links.get(event.peer)):
            key = node, event.peer, link.disk_id
            self.end(key, "a copy to a new disk" if type(event) is NewDiskReady else "")
            self._served.add(key)  # after a refusal, the node may rely on the comparison that it has made
        for effect in effects:
            if type(effect) is NewDiskFetched:
                self.begin((node, effect.peer, effect.disk_id), node)

    def _drop_unfit(self, has_failed_scan: Callable[[SimNode], bool]) -> None:
        for key, request in tuple(self._requests.items()):
            source, view = request.source, request.source.driver.view
            if not source.running:
                del self._requests[key]
            elif request.others:
                is_fit = self._is_working(source) and not (view.no_quorum_reason or has_failed_scan(source))
                normal = view.dispatched_table.normal if is_fit else ()
                working = (node for node in request.others if self._is_working(node) and not has_failed_scan(node))
                request.others = [node for node in working if node.node_id in normal]

    def _is_working(self, node: SimNode) -> bool:
        return node.running and node.node_id in self._ledgers and not self._ledgers[node.node_id].database.fault

    def _strays(self, node: SimNode) -> frozenset[Row]:
        return strays_in(self._ledgers[node.node_id].database.rows if node.node_id in self._ledgers else ())
