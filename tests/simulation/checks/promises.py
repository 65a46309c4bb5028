"""Invariants 1, 6, 7 and 17: election votes (promises) and log acknowledgements are durable, never regress, and survive
crashes.
"""

from collections.abc import Mapping

import attrs

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Persist, Send, SendDatagram
from txvbcast.core.base.inputs import Persisted
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import between
from txvbcast.wire.messages import Entry, Grant, Handoff, HeartbeatReply, Stored


@attrs.define
class DiskPromises:
    """The highest values that a node has reached on one disk: incarnation, promised epoch and acknowledged log.

    The record is kept across restarts of the node.

    :ivar stored: the (log epoch, seq) of the longest acknowledged log.
    """

    incarnation: int = 0
    promised: int = 0
    stored: tuple[int, int] = (0, 0)


@attrs.define
class Watermarks:
    """A node's promised epoch, log epoch and committed seq, which must never decrease while its process runs."""

    promised: int
    log_epoch: int
    committed: int


class Promises(Check):
    """A check that a node's votes and acknowledgements are on its disk before they are sent, and survive restarts."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._promises: dict[str, DiskPromises] = {}
        self._marks: dict[int, Watermarks] = {}
        self._ordered: dict[tuple[int, int], Entry] = {}
        self._begun: dict[int, int] = {}  # per node, the epoch of the last log chunk that it wrote

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {Persisted: self._on_persisted}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Persist: self._on_persist,
            Stored: self._on_stored,
            HeartbeatReply: self._on_heartbeat_reply,
            Grant: self._on_grant,
            Handoff: self._on_handoff,
        }

    def on_life(self, node: SimNode) -> None:
        """Check that a restarted node's disk still holds every vote and log entry that the node had acknowledged."""
        disk, promises = node.disk, self._promises_of(node)
        who = f"incarnation {node.incarnation} of node {node.node_id}"
        if node.incarnation <= promises.incarnation:
            raise Violation(
                f"invariant 7: the incarnation of node {node.node_id} did not increase on restart: it went from "
                f"{promises.incarnation} to {node.incarnation}"
            )
        if (disk.log_epoch, disk.last_seq) < promises.stored:
            raise Violation(
                f"invariant 17: {who} lost acknowledged entries but kept its disk ID: the disk has {disk.last_seq} "
                f"entries in log epoch {epochs.text(disk.log_epoch)}, but the node had acknowledged (epoch, seq) "
                f"{promises.stored}"
            )
        if disk.promised_epoch < promises.promised:
            raise Violation(
                f"invariant 7: the promised epoch of node {node.node_id} decreased from "
                f"{epochs.text(promises.promised)} to {epochs.text(disk.promised_epoch)} across a restart"
            )
        promises.incarnation = node.incarnation
        self._marks[node.node_id] = Watermarks(disk.promised_epoch, disk.log_epoch, 0)

    def _promises_of(self, node: SimNode) -> DiskPromises:
        """Return the votes and acknowledgements made with the node's current disk.

        A replacement disk starts with none.
        """
        return self._promises.setdefault(node.disk.disk_id, DiskPromises())

    # --- within an incarnation -------------------------------------------------------------------

    def _on_persisted(self, node: SimNode, event: Persisted) -> None:
        journal, marks = node.driver.replica.journal, self._marks[node.node_id]
        now = Watermarks(journal.promised, journal.log_epoch, journal.committed)
        if now.promised < marks.promised or now.log_epoch < marks.log_epoch or now.committed < marks.committed:
            raise Violation(
                f"invariant 7: an epoch or the committed seq of node {node.node_id} decreased from {marks} to {now}"
            )
        self._marks[node.node_id] = now

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        view = self.facts.views[node.node_id]
        who = f"node {node.node_id}, which had voted in epoch {epochs.text(view.promised)},"
        if persist.promised_epoch is not None and persist.promised_epoch < view.promised:
            raise Violation(f"invariant 7: {who} voted in the older epoch {epochs.text(persist.promised_epoch)}")
        if persist.log_epoch is not None:
            if persist.log_epoch < view.promised:
                raise Violation(
                    f"invariant 6: {who} adopted the log of the older epoch {epochs.text(persist.log_epoch)}"
                )
        elif persist.entries and persist.promised_epoch is None and view.promised != view.log_epoch:
            raise Violation(
                f"invariant 6: {who} accepted entries from the master of the older epoch {epochs.text(view.log_epoch)}"
            )
        if (persist.entries or persist.state is not None) and persist.promised_epoch is not None:
            self._begun[node.node_id] = persist.promised_epoch
        self._check_dropped(node, persist)
        for entry in persist.entries:
            known = self._ordered.setdefault((entry.epoch, entry.seq), entry)
            if known is not entry and known != entry:
                raise Violation(
                    f"invariant 1: node {node.node_id} wrote {entry}, but the master's entry with the same seq and "
                    f"epoch is {known}"
                )

    def _check_dropped(self, node: SimNode, persist: Persist) -> None:
        """Check that a write does not truncate an entry that any node has applied."""
        if persist.truncate_from is None:
            return
        self.world.count_check("truncation", bool(self.world.given_up))
        if self.world.given_up:
            return
        applied = between(self.facts.log, persist.truncate_from - 1)
        kept = {entry.seq: entry.epoch for entry in persist.entries}
        for held, entry in zip(between(node.disk.entries, persist.truncate_from - 1), applied, strict=False):
            if held.epoch == entry.epoch != kept.get(entry.seq):
                raise Violation(f"invariant 3: node {node.node_id} removed a committed entry from its log: {entry}")

    # --- outgoing messages ---------------------------------------------------------------------------

    def _on_stored(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Stored)
        self._acknowledge(node, effect.message.epoch, effect.message.seq)

    def _on_heartbeat_reply(self, node: SimNode, effect: Send | SendDatagram) -> None:
        assert isinstance(effect.message, HeartbeatReply)
        if effect.message.log_epoch == effect.message.epoch:  # the master ignores the watermark of any other epoch
            self._acknowledge(node, effect.message.epoch, effect.message.stored)

    def _acknowledge(self, node: SimNode, epoch: int, seq: int) -> None:
        disk = node.disk
        view = self.facts.views[node.node_id]
        if view.promised > epoch:
            raise Violation(
                f"invariant 6: node {node.node_id} acknowledged {seq} entries in epoch {epochs.text(epoch)} after "
                f"voting in the later epoch {epochs.text(view.promised)}"
            )
        if disk.log_epoch != epoch or disk.last_seq < seq:
            raise Violation(
                f"invariant 6: node {node.node_id} acknowledged {seq} entries in epoch {epochs.text(epoch)} before "
                f"they were durable: its disk has {disk.last_seq} entries in log epoch "
                f"{epochs.text(disk.log_epoch)}"
            )
        promises = self._promises_of(node)
        promises.stored = max(promises.stored, (epoch, seq))

    def _on_grant(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Grant)
        self._check_grant(node, effect.to, effect.message)

    def _on_handoff(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Handoff)
        self._check_grant(node, effect.to, effect.message.grant)

    def _check_grant(self, node: SimNode, to: int, grant: Grant) -> None:
        disk, who = node.disk, f"node {node.node_id} voted for node {to} in epoch {epochs.text(grant.epoch)}"
        if epochs.master_of(grant.epoch) != to:
            raise Violation(
                f"invariant 6: {who}, but only node {epochs.master_of(grant.epoch)} may be master of that epoch"
            )
        if disk.promised_epoch < grant.epoch:
            raise Violation(
                f"invariant 6: {who} before the vote was durable: the promised epoch on its disk is "
                f"{epochs.text(disk.promised_epoch)}"
            )
        view = self.facts.views[node.node_id]
        # The candidate may have won without this grant, and its log or a later one may already have replaced this log.
        stale = view.log_epoch > grant.log_epoch or self._begun.get(node.node_id, 0) >= grant.epoch
        if not stale and (disk.log_epoch, disk.last_seq) < (grant.log_epoch, grant.stored):
            raise Violation(f"invariant 6: {who}, but the vote reports log entries that are not on its disk: {grant}")
        if not stale and frozenset(grant.voters) != view.voters:
            raise Violation(
                f"invariant 9: {who}, but the voter list in the vote does not match its log: {grant.voters}"
            )
        promises = self._promises_of(node)
        promises.promised = max(promises.promised, grant.epoch)
