"""The mutants of the gap that a recovery leaves. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator

import attrs
import msgspec
from msgspec import UNSET

from tests.sim.mutants import QUIET, mutant, replaced
from txvbcast.core.base import gaps
from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.membership_table import is_same_disk
from txvbcast.core.disks import bootstrap
from txvbcast.core.replication.compaction import Compaction
from txvbcast.node.formats.restored_log import RestoredLog
from txvbcast.wire.messages import Entry, Gap, MembersEntry

_COPIED = attrs.evolve(QUIET, seconds=3.0, fault_every_s=5.0, state_bytes=10_000, recoveries=("copied",))
#: The fault profiles of these mutants, by name. CI must find all of them.
GAP_PROFILES = {
    "copied disks": _COPIED,
    "replaced disks": attrs.evolve(_COPIED, seconds=8.0, recoveries=("replaced",)),
    "copied disks and backups": attrs.evolve(_COPIED, seconds=8.0, state_bytes=QUIET.state_bytes, operators=True),
    "copied disks and crashes": attrs.evolve(
        _COPIED, seconds=8.0, faults=("crashed",), fault_every_s=0.7, state_bytes=4000
    ),
    "a rolled-back disk in a pair": attrs.evolve(QUIET, nodes=2, seconds=4.0, faults=("set_back",), fault_every_s=1.0),
}
COPIED, REPLACED, BACKUPS, CRASHES, PAIR = GAP_PROFILES


def _without(field: str) -> Iterator[None]:
    as_recovery = bootstrap._as_recovery
    with replaced(
        bootstrap, "_as_recovery", lambda *args: msgspec.structs.replace(as_recovery(*args), **{field: UNSET})
    ):
        yield


@mutant(2, profile=COPIED)
def changed_disks_are_no_recovery() -> Iterator[None]:
    """A bootstrap in which most disks have changed continues at the next seq and revision."""
    with replaced(bootstrap, "_have_most_disks_changed", lambda journal, members: False):
        yield


@mutant(2, profile=COPIED)
def changed_disks_keep_the_revision() -> Iterator[None]:
    """A bootstrap in which most disks have changed leaves a gap, but makes no revision jump."""
    yield from _without("min_revision")


@mutant(2, profile=REPLACED)
def replacement_leaves_no_gap() -> Iterator[None]:
    """A bootstrap without a lost disk continues at the next seq."""
    yield from _without("gap")


@mutant(2, profile=PAIR)
def any_changed_disk_is_a_recovery() -> Iterator[None]:
    """A bootstrap skips numbers although every quorum has an intact disk."""

    def has_any_changed(journal: Journal, members: dict) -> bool:
        return journal.tail > 0 and not all(is_same_disk(journal.table[k].disk_id, members[k].disk_id) for k in members)

    with replaced(bootstrap, "_have_most_disks_changed", has_any_changed):
        yield


@mutant(2, profile=COPIED)
def gap_ignores_the_clock() -> Iterator[None]:
    """Every gap has the same size, so that two recoveries of the same data use the same seqs."""
    with replaced(gaps, "gap_after", lambda tail, unix_us: Gap(tail + 1, tail + gaps.BLIND_GAP)):
        yield


@mutant(2, profile=COPIED)
def gap_ends_ahead_of_the_clock() -> Iterator[None]:
    """A gap has a margin beyond the clock's value, so that a later recovery can continue below it."""
    gap_after = gaps.gap_after
    with replaced(gaps, "gap_after", lambda tail, us: Gap(tail + 1, gap_after(tail, us).last + gaps.BLIND_GAP)):
        yield


@mutant(2, profile=COPIED)
def snapshot_forgets_gaps() -> Iterator[None]:
    """A snapshot has no gaps."""
    prefix = Journal.prefix

    def without_gaps(self: Journal) -> CompactedPrefix:
        return msgspec.structs.replace(prefix(self), gaps=UNSET)

    with replaced(Journal, "prefix", without_gaps):
        yield


@mutant(61, profile=BACKUPS)
def restore_forgets_gaps() -> Iterator[None]:
    """A restored log lacks the gaps of the backup."""
    follow = RestoredLog.follow

    def without_gap(self: RestoredLog, entry: Entry) -> Entry:
        kept = follow(self, entry)
        return kept if kept.first == kept.seq else msgspec.structs.replace(kept, members=MembersEntry(()))

    with replaced(RestoredLog, "follow", without_gap):
        yield


@mutant(46, profile=COPIED)
def snapshots_count_seqs() -> Iterator[None]:
    """A gap counts towards the next snapshot."""
    with replaced(Journal, "count", lambda self, seq: seq):
        yield


@mutant(13, profile=CRASHES)
def retention_counts_seqs() -> Iterator[None]:
    """A gap counts towards the limit of an absent member's queue."""
    may_drop = Compaction._may_drop

    def by_seqs(self: Compaction, mark: object) -> bool:
        with replaced(Journal, "entries_between", lambda self, after, last: last - after):
            return may_drop(self, mark)

    with replaced(Compaction, "_may_drop", by_seqs):
        yield
