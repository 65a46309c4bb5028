"""Invariant 59: no intact or empty database takes rows that are reported as differing."""

from __future__ import annotations

from collections.abc import Sequence

import attrs

from txvbcast.core.base.effects import Effect, ReadSnapshot, TakeSnapshot
from txvbcast.core.base.inputs import InitialRows, Input, NewDiskReady, Received
from txvbcast.core.base.journal import BOOTSTRAP_SEQ
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.copies.ledgers import Dump, strays_in
from txvbcast.sim.copies.limits import CopyLimit
from txvbcast.sim.copies.reports import Reports
from txvbcast.sim.machines.databases import Row
from txvbcast.sim.node import SimNode
from txvbcast.sim.watch import Watcher
from txvbcast.wire.messages import Fetch, Message, SnapshotChunk


@attrs.frozen
class Transfer:
    """The situation in which a node has begun to send its snapshot.

    :ivar limit: the limit that excuses stray rows in that snapshot, if there is one.
    :ivar healthy: the members that could have sent theirs instead.
    """

    sender: int
    limit: CopyLimit | None
    healthy: tuple[int, ...] = ()


class Transfers(Watcher):
    """Judges each dump that a database loads, by what its sender had been told when it began to send."""

    def __init__(self, reports: Reports) -> None:
        self._reports = reports
        self._begun: dict[tuple[int, int], Transfer] = {}  # by sender and receiver
        self._received: dict[int, Transfer] = {}
        self._was_reported: dict[SimNode, tuple[bool, bool]] = {}  # as its latest extra snapshot began

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is TakeSnapshot and effect.is_extra:
                known = self._reports.of(node.node_id)
                self._was_reported[node] = known.is_reported, known.are_all_reported
            elif type(effect) is ReadSnapshot and type(event) is NewDiskReady:
                self._begun[node.node_id, event.peer] = self._judge(node, event.peer, event.fetch)
            elif type(effect) is ReadSnapshot and type(event) is Received and type(event.message) is Fetch:
                self._begun[node.node_id, event.peer] = self._judge(node, event.peer, event.message)

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        if type(message) is SnapshotChunk and not message.offset:
            # Without a record, the log was compacted while the member was fetching it.
            self._received[to] = self._begun.get((sender, to), Transfer(sender, CopyLimit.CATCH_UP))

    def _judge(self, node: SimNode, peer: int, fetch: Fetch) -> Transfer:
        sender, member = node.node_id, node.driver.view.table.get(peer)
        if limit := self._reports.of(sender).limit:
            return Transfer(sender, limit)
        if fetch.first > BOOTSTRAP_SEQ + 1:
            return Transfer(sender, CopyLimit.CATCH_UP)
        is_voter = member is not None and member.voter and member.disk_id == self.world.disks[peer].disk_id
        if is_voter or fetch.epoch != fetch.log_epoch:
            return Transfer(sender, CopyLimit.VOTER_OR_CANDIDATE)
        healthy = self._reports.healthy_members(node, peer)
        return Transfer(sender, None if healthy else CopyLimit.NO_HEALTHY_MEMBER, healthy)

    def dump_of(self, node: SimNode, rows: list[Row]) -> Dump:
        """Label the rows that a node dumps now."""
        extra, known = node.driver.snapshotter.extra, self._reports.of(node.node_id)
        was_reported, were_all_reported = self._was_reported.get(node, (False, False))
        is_requested = extra.is_dumping and extra.initial_rows is not InitialRows.UNSAVED
        is_reported = was_reported and known.is_reported
        return Dump(rows, is_requested and is_reported, were_all_reported or known.are_all_reported)

    def on_load(self, node: SimNode, before: list[Row], dump: Dump) -> None:
        """Check a dump that replaces the rows ``before`` in a node's database."""
        strays, transfer = strays_in(dump.rows), self._received.get(node.node_id)
        if strays != strays_in(before):
            self._reports.of(node.node_id).is_reported = False
        if transfer is None or strays_in(before):
            return
        limit = transfer.limit
        if dump.is_requested and limit is CopyLimit.NO_HEALTHY_MEMBER:
            limit = CopyLimit.ALL_REPORTED if dump.are_all_reported else None
        self.world.count_check("copied rows", is_skipped=bool(strays and limit))
        if strays and limit:
            self.world.exemptions[limit.value] += 1
        elif strays:
            why = f"nodes {list(transfer.healthy)} were healthy" if transfer.healthy else "it dumped them on request"
            problem = (
                f"the {'intact' if before else 'empty'} database of node {node.node_id} takes the stray rows of node "
                f"{transfer.sender}, although that node was reported as differing, and {why}"
            )
            self.world.violated(Violation(f"invariant 59: {problem}"))

    def forget(self, node_id: int) -> None:
        """Discard the transfers to a node that has lost its data directory."""
        self._received.pop(node_id, None)
        self._begun = {pair: each for pair, each in self._begun.items() if pair[1] != node_id}
