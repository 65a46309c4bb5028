"""Invariants 41 and 43: the key-value store is linearizable, and only a key's current lease deletes it.

The log is the linearization. Each response must match the model at some entry between its request and itself.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property

import attrs
from msgspec import UNSET

from tests.simulation.checks.kv_model import KvModel, ModelLease, ModelResult, Rows
from txvbcast.config import KvConfig
from txvbcast.core.base.effects import Effect, LevelReached
from txvbcast.core.base.inputs import Input
from txvbcast.kv.store import KvStore
from txvbcast.node.managers.dedup import DedupTable, ForwardDedupTable, voted_since
from txvbcast.node.managers.resource_managers import runs_of
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.labels import labels_of
from txvbcast.wire.levels import NUMBERED_FINGERPRINTS_LEVEL, REWRITES_LEVEL, SAFE_EVICTION_LEVEL
from txvbcast.wire.messages import Entry


@attrs.define
class CommandRecord:
    """The requests with one payload.

    :ivar allowed: how many of them were sent, and have not failed for certain.
    :ivar results: the model's result for each time that the log has applied one.
    """

    allowed: int = 0
    results: list[ModelResult] = attrs.field(factory=list)


class KvCheck(SimObserver):
    """Applies the committed log to a model, and compares the nodes' first stores and their responses with it.

    :param history_changes: the number of changes that the stores' key histories keep.
    :ivar first_revision: the revision at which the model began, or 0 until the store has all its features.
    :ivar first_seq: the last entry before that.
    :ivar seq: the last entry that the model has applied.
    :ivar has_jumped: whether that entry makes the revision jump. The model learns the new one with the next entry.
    :ivar commands: the record of each payload that the checked clients have sent.
    """

    def __init__(self, history_changes: int = KvConfig().history_changes) -> None:
        self._history_changes = history_changes
        self.model = KvModel()
        self.first_revision = self.first_seq = self.seq = 0
        self.has_jumped = False
        self.commands: dict[bytes, CommandRecord] = defaultdict(CommandRecord)
        self._changed_seq = 0
        self._levels: dict[int, int] = {}  # the seq that has reached each feature level
        self._compared: dict[SimNode, int] = {}

    @cached_property
    def _dedup_tables(self) -> tuple[DedupTable, ...]:
        limits = self.world.dedup_limits  # a later observer may set them in on_world
        return DedupTable(limits=limits), ForwardDedupTable(limits=limits)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in () if NUMBERED_FINGERPRINTS_LEVEL in self._levels else effects:
            if type(effect) is LevelReached and effect.level >= SAFE_EVICTION_LEVEL:
                self._levels.setdefault(effect.level, effect.seq)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if not node.kv_managers:
            return
        kv = node.kv_managers[0]
        if entry.seq > self.seq:
            self._adopt(kv.store)
        if entry.seq > self._changed_seq > self._compared.get(node, 0):
            self._compare(node)
        if entry.seq > self.seq:
            self.seq = entry.seq
            if kv.store.has_exact_versions:
                self.model.exact_from = self.model.exact_from or entry.seq
            for payload in () if dead else self._payloads(entry, kv.name):
                self._apply(payload, entry)
            if self.first_revision and entry.members and entry.members.min_revision is not UNSET:
                self.has_jumped, self._changed_seq = True, entry.seq
                for lease in self.model.leases.values():
                    lease.checkpoint = None  # a lost write may have cleared it

    def on_end(self) -> None:
        for node in self.world.serving.values() if self.first_revision else ():
            self._adopt(node.kv_managers[0].store)
            self._compare(node)

    def _adopt(self, store: KvStore) -> None:
        """Take over from a store what no command decides: its initial contents, and the size of a revision jump."""
        model = self.model
        if self.has_jumped:
            model.revision, model.compacted, self.has_jumped = store.revision, store.compacted_at, False
        elif not self.first_revision and store.discards and not store.awaits_beginning:
            self.first_revision, self.first_seq = store.revision, self.seq
            model.values, model.revision, model.compacted = dict(store.values), store.revision, store.compacted_at
            model.leases = {
                int(lease): ModelLease(ttl_s, checkpoint=store.checkpoints.now.get(lease))
                for lease, ttl_s in store.leases.now.items()
            }
            model.grants, model.lease_updates = store.grants, store.lease_updates

    def _payloads(self, entry: Entry, rm: str) -> Iterator[bytes]:
        """Yield an entry's transactions for one resource manager, without the duplicates of earlier requests."""
        if (flight := entry.flight) is not None:
            labels, duplicates = labels_of(flight), frozenset[int]()
            for table in self._dedup_tables:
                for level, seq in self._levels.items():
                    if seq < entry.seq:
                        table.on_level(level, seq)
                duplicates |= table.take(labels, voted_since(flight))
                table.keep(entry.seq, flight.items, flight.items)
            for _, run in runs_of(flight, entry.seq, labels, duplicates):
                yield from run.payloads if run.rm == rm else ()

    def _apply(self, payload: bytes, entry: Entry) -> None:
        if self.first_revision and (command := decode_operation(payload)) is not None:
            result, self._changed_seq = self.model.apply(command, entry.seq, entry.epoch), entry.seq
            if payload in self.commands:
                self.commands[payload].results.append(result)
                self.check_count(payload)

    def _compare(self, node: SimNode) -> None:
        store, model = node.kv_managers[0].store, self.model
        where = f"after seq {self._changed_seq}, node {node.node_id} has"
        self._compared[node] = self._changed_seq
        if store.values != model.values:
            name = min(k for k in {*store.values, *model.values} if store.values.get(k) != model.values.get(k))
            raise Violation(f"invariant 41: {where} {name!r} = {store.values.get(name)}, not {model.values.get(name)}")
        found, expected = (store.revision, store.compacted_at), (model.revision, model.compacted)
        if found != expected:
            raise Violation(f"invariant 41: {where} the current and compacted revisions {found}, not {expected}")
        for lease in sorted({*store.held, *model.leases}):
            keys = sorted(store.held[lease]) if lease in store.held else None
            attached = sorted(k for k, value in model.values.items() if value.lease == lease)
            if keys != attached or lease not in model.leases:
                truth = f"not {attached}" if lease in model.leases else "which has ended"
                raise Violation(f"invariant 43: {where} the keys {keys} for lease {lease}, {truth}")
            checkpoint, logged = store.checkpoints.now.get(str(lease)), model.leases[lease].checkpoint
            if checkpoint != logged:
                raise Violation(f"invariant 31: {where} the checkpoint {checkpoint} for lease {lease}, not {logged}")

    def check_count(self, payload: bytes) -> None:
        """Check that no request with this payload has taken effect twice, or in spite of a definite failure."""
        record = self.commands[payload]
        if len(record.results) > record.allowed:
            raise Violation(
                f"invariant 41: {decode_operation(payload)!s:.300} was applied {len(record.results)} times, but only "
                f"{record.allowed} such requests have not been reported as failed"
            )

    def check_result(self, node: SimNode, payload: bytes, earlier: int, result: ModelResult) -> None:
        """Check the response to a command, whose payload the log had applied ``earlier`` times when it was sent."""
        expected = self.commands[payload].results[earlier:]
        if result not in expected:
            raise Violation(
                f"invariant 41: node {node.node_id} answered {decode_operation(payload)!s:.300} with {result!s:.500}, "
                f"but the log implies {expected!s:.500}"
            )

    def check_version(self, node: SimNode, payload: bytes, version: int) -> None:
        """Check the version that a successful single-key put has returned."""
        positions = [each.position for each in self.commands[payload].results if each.position is not None]
        if version not in (expected := [*map(self.model.returned_version, positions)]):
            raise Violation(
                f"invariant 41: node {node.node_id} answered {decode_operation(payload)!s:.300} with version "
                f"{version}, but the log implies {expected}"
            )

    def check_read(self, node: SimNode, keys: KeyRange, revision: int, rows: Rows, committed: int = 0) -> None:
        """Check the rows that a node has returned for a revision.

        :param committed: for a linearizable read, the model's revision when it was sent.
        """
        if revision < committed:
            raise Violation(
                f"invariant 41: stale read on node {node.node_id}: it returned revision {revision}, but revision "
                f"{committed} was committed before it began"
            )
        expected = self.model.rows(keys, self.model.position_after(revision))
        if revision >= self.first_revision and rows != expected:
            raise Violation(
                f"invariant 41: node {node.node_id} returned {rows!s:.500} for {keys} at revision {revision}, but the "
                f"log implies {expected!s:.500}"
            )

    def lacks_rewrites(self, revision: int) -> bool:
        """Return whether a node may have trimmed ``revision`` before the cluster reached ``REWRITES_LEVEL``."""
        reached = min((seq for level, seq in self._levels.items() if level >= REWRITES_LEVEL), default=0)
        later = self.model.events[self.model.position_after(revision - 1) :]
        return sum(event.after.seq <= reached for event in later) >= self._history_changes

    def is_compacted(self, revision: int) -> bool:
        """Return whether a node may have discarded ``revision``."""
        model = self.model
        is_displaced = len(model.events) - model.position_after(revision - 1) >= self._history_changes
        return is_displaced or self.is_explicitly_compacted(revision)

    def is_explicitly_compacted(self, revision: int) -> bool:
        """Return whether ``revision`` precedes a compaction, a revision jump or the start of the model."""
        return self.has_jumped or revision < max(self.model.compacted, self.first_revision + 1)
