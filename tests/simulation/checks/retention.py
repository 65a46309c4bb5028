"""Invariants 13, 21 and 46: the log is retained for absent members and no longer, and a merge changes no snapshot."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base.effects import Effect, Persist, TakeSnapshot
from txvbcast.core.base.inputs import Input
from txvbcast.core.base.journal import label_bytes, payload_bytes
from txvbcast.core.base.membership_table import NO_DISK
from txvbcast.core.replication.compaction import ENTRY_BYTES, ROW_BYTES
from txvbcast.node.formats.snapshot_format import PACKED_FRAMES, DeltaHeader, PackedRows, Unpacker
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between, count_upto, last_seq
from txvbcast.wire.levels import LABEL_SIZE_LEVEL
from txvbcast.wire.messages import INT64_MAX, Entry

#: An idle node keeps the log since the snapshot before its latest one. One more interval allows for large entries.
RETAINED_INTERVALS = 3
#: Decoding is slow, so a run compares this many merges that include the oldest file, and as many that do not.
MERGES_COMPARED = 30


def _sizes(facts: Observations, node: SimNode, entries: Iterable[Entry]) -> Iterator[int]:
    """Yield the size of each entry's payloads, with its labels if the node's log has reached their level before it."""
    changes = facts.views[node.node_id].changes
    level_seq = next((each.seq for each in changes if each.members.level >= LABEL_SIZE_LEVEL), INT64_MAX)
    return (payload_bytes(entry) + (label_bytes(entry) if entry.seq > level_seq else 0) for entry in entries)


class CountedSizes(Check):
    """A check that every node counts the same log size towards its snapshots, whatever it has started from."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._totals = [0]  # by the number of entries

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {TakeSnapshot: self._on_snapshot}

    def _on_snapshot(self, node: SimNode, effect: TakeSnapshot) -> None:
        self.world.count_check("retention", bool(self.world.given_up))
        if self.world.given_up:
            return
        seq, counted = effect.prefix.seq, effect.prefix.payload_bytes
        count = count_upto(self.facts.log, seq)
        for size in _sizes(self.facts, node, self.facts.log[len(self._totals) - 1 : count]):
            self._totals.append(self._totals[-1] + size)
        if counted != self._totals[count]:
            raise Violation(
                f"invariant 46: node {node.node_id} counts {counted} bytes up to seq {seq} towards its snapshots, "
                f"but the log has {self._totals[count]}"
            )
        self._check_cadence(node, seq)

    def _check_cadence(self, node: SimNode, seq: int) -> None:
        """Check that the log has grown past a multiple of ``state_bytes`` between the latest two compaction points."""
        seqs = [0, *(mark.seq for mark in node.driver.replica.journal.marks if mark.seq <= seq)][-2:]
        counts = [count_upto(self.facts.log, each) for each in seqs]
        if len(counts) == 2:
            before, after = ((self._totals[n] + ENTRY_BYTES * n) // node.driver.config.state_bytes for n in counts)
            if before == after:
                raise Violation(f"invariant 46: node {node.node_id} takes a snapshot at seq {seqs[1]} before it is due")


class RetainedForAbsent(Check):
    """A check that a node compacts entries which an absent member lacks only beyond the limits of its queue."""

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Persist: self._on_persist}

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        begin, journal, queue = persist.begin, node.driver.replica.journal, node.driver.config.queue
        if begin is None or persist.state is not None or persist.is_recovery:
            return
        self.world.count_check("retention", bool(self.world.given_up))
        if self.world.given_up:
            return
        changes = self.facts.views[node.node_id].changes
        members = next(each.members for each in reversed(changes) if each.seq <= journal.committed)
        absent = {k for k, disk_id in members.disks.items() if disk_id != NO_DISK and not members.normal(k)}
        lacking = sorted(k for k in absent & self.world.disks.keys() if self.world.disks[k].last_seq < begin)
        if journal.table.gaps and journal.table.gaps[-1].first > begin:
            lacking = sorted(absent)  # a bootstrap has given them the entries, but the same limits apply
        if not lacking or self.world.clock.seconds() > queue.max_age_s:
            return
        undispatched = journal.undispatched_from(journal.dispatched + 1, journal.tail)
        entries = (*between(self.facts.log, begin, journal.dispatched), *undispatched)
        size = sum(_sizes(self.facts, node, entries)) + ROW_BYTES * len(entries)
        if size <= queue.max_bytes:
            raise Violation(
                f"invariant 13: node {node.node_id} compacts its log up to seq {begin}, which the absent nodes "
                f"{lacking} may lack, although only {size} bytes follow and queue.max_bytes is {queue.max_bytes}"
            )


class LogSizes(SimObserver):
    """Measures the log that each node has kept since it started, or installed a snapshot."""

    def __init__(self) -> None:
        self._first: dict[int, int] = {}

    def on_life(self, node: SimNode) -> None:
        self._first[node.node_id] = last_seq(self.world.applied)  # a node takes no snapshot while it replays its log

    def on_restore(self, node: SimNode, seq: int) -> None:
        self._first[node.node_id] = max(self._first[node.node_id], seq)

    def on_end(self) -> None:
        for node in self.world.serving.values():  # not in oversized(), which is polled
            self.world.count_check("log size", bool(node.managers))

    def oversized(self) -> Iterator[str]:
        """Describe each log that is longer than a cluster without absent members needs."""
        for node_id, node in self.world.serving.items():
            if node.managers:
                continue  # a further manager may be unable to take snapshots
            entries = between(node.disk.entries, max(node.disk.begin, self._first[node_id]))
            sizes = [
                payload_bytes(entry) + ENTRY_BYTES for entry in entries if entry.flight
            ]  # others start no snapshot
            if sum(sizes) > RETAINED_INTERVALS * (node.driver.config.state_bytes + max(sizes, default=0)):
                yield f"node {node_id} keeps {len(entries)} entries that no member needs"


class MergedSnapshots(SimObserver):
    """A check that a node's snapshot has the same rows before and after its files are merged.

    Otherwise only a restart or a transfer from just that snapshot would show a difference.
    """

    def __init__(self) -> None:
        self._snapshots: dict[SimNode, tuple[str, list[bytes]]] = {}
        self._compared: Counter[bool] = Counter()

    def on_death(self, node: SimNode) -> None:
        self._snapshots.pop(node, None)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        disk = node.disk
        names, before = self._snapshots.get(node) or ("", [])
        if disk.state == names:
            return
        after = [disk.files[name] for name in disk.state.split()]
        self._snapshots[node] = disk.state, after
        if not before or not after or disk.state.startswith(names):
            return
        is_partial = before[0] == after[0]
        is_skipped = self._compared[is_partial] >= MERGES_COMPARED
        self.world.count_check("snapshot merge", is_skipped)
        if not is_skipped:
            self._compared[is_partial] += 1
            _compare(node, before, after)


def _compare(node: SimNode, before: Sequence[bytes], after: Sequence[bytes]) -> None:
    (old_origin, old), ((seq, made_s), new) = _read(before), _read(after)
    if old_origin == (seq, made_s) and old != new:  # a full snapshot is taken later, and has another encoding
        changed = sorted((part, key) for part, key in {*old, *new} if old.get((part, key)) != new.get((part, key)))
        raise Violation(
            f"invariant 21: node {node.node_id} has rewritten its snapshot at seq {seq}, and these rows have changed: "
            f"{changed[:3]}"
        )


def _read(files: Sequence[bytes]) -> tuple[tuple[int, float], dict[tuple[str, str], bytes]]:
    """Return the seq and the time at which a snapshot was taken, and its encoded rows by part and key."""
    origin, rows = (0, 0.0), dict[tuple[str, str], bytes]()
    for frame in (frame for data in files for frame in Unpacker(PACKED_FRAMES).feed(data)):
        if isinstance(frame, DeltaHeader):
            origin = frame.prefix.seq, frame.made_unix_s
            rows = {name: row for name, row in rows.items() if name[0] not in frame.whole}
        elif isinstance(frame, PackedRows):
            rows.update({(frame.part, key): bytes(row) for key, row in frame.rows.items()})
            for key in frame.gone:
                rows.pop((frame.part, key), None)
    return origin, rows
