"""Tests that the same transactions take effect in a restored log, whatever the new cluster's members are."""

from collections.abc import Iterable, Sequence

import msgspec
from twisted.trial import unittest

from tests.core.samples import E1_1, E2_2, context, entry, flight, journal, standing
from txvbcast.core.base import epochs
from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.core.base.journal import INCARNATION_BITS, Journal
from txvbcast.core.base.membership_table import RESTORED
from txvbcast.node.formats.backup_format import BackupHeader
from txvbcast.node.formats.restored_log import RestoredLog
from txvbcast.wire.messages import LEVEL, UNSET, Entry, Gap, MemberRow, MembersEntry, Standing

#: A log of three nodes. Node 3 fails and returns, which fences its earlier flights. A duplicate flight is fenced too.
LOG = (
    entry(1, flight(1, 1, (b"a",))),
    entry(2, flight(1, 3, (b"b",))),
    entry(3, standing(3, Standing.FAILED)),
    entry(4, flight(2, 3, (b"dead",))),
    entry(5, flight(2, 2, (b"c", b"d"))),
    entry(6, flight(1, 1, (b"a",))),
    entry(7, flight(1, 3, (b"e",), incarnation=2, born=3), E2_2),
    entry(8, flight(3, 3, (b"dead",)), E2_2),
)
LIVE = {1: (b"a",), 2: (b"b",), 5: (b"c", b"d"), 7: (b"e",)}


def raise_level(seq: int, level: int) -> Entry:
    """Build the entry by which a cluster of three nodes reaches a feature level."""
    rows = tuple(MemberRow(each, "", True, Standing.NORMAL, 0, 0, level) for each in (1, 2, 3))
    return Entry(seq, E1_1, members=MembersEntry(rows))


#: The log of a cluster that was upgraded three times.
UPGRADED = (entry(1), raise_level(2, 3), entry(3), raise_level(4, 4), entry(5), raise_level(6, 7), entry(7), entry(8))
LEVELS = {1: 1, 3: 3, 5: 4, 7: 7, 8: 7}


def levels(log: Journal, entries: Sequence[Entry]) -> dict[int, int]:
    """Apply ``entries`` and return the feature level at which each flight is applied, by seq."""
    log.restore(entries)
    log.commit(log.tail)
    return {each.seq: log.dispatched_table.level for each, _ in log.take_committed() if each.flight}


def applied(log: Journal, entries: Sequence[Entry]) -> dict[int, tuple[bytes, ...]]:
    """Apply ``entries`` and return the payloads that take effect, by seq."""
    log.restore(entries)
    log.commit(log.tail)
    return {each.seq: each.flight.items for each, skipped in log.take_committed() if each.flight and not skipped}


class RestoredLogTests(unittest.TestCase):
    """Tests of restoring into clusters of different sizes."""

    def setUp(self) -> None:
        self.header = BackupHeader(8, "old", "id", 2, (1, 2, 3), 0.0, 0)

    def restored(
        self, entries: Iterable[Entry], nodes: int, prefix: CompactedPrefix | None = None
    ) -> tuple[Entry, ...]:
        """Return the converted entries, and keep the final entry in ``self.last``."""
        log = RestoredLog(self.header, range(1, nodes + 1))
        self.prefix = log.begin_with(prefix) if prefix is not None else None
        found = tuple(map(log.follow, entries))
        self.last = log.end()
        return found

    def test_same_transactions_take_effect_in_a_complete_log(self) -> None:
        self.assertEqual(applied(journal(context()), LOG), LIVE)
        for nodes in (1, 2, 5):
            found = self.restored(LOG, nodes)
            self.assertEqual([(each.seq, each.epoch) for each in found], [(each.seq, each.epoch) for each in LOG])
            self.assertEqual(applied(journal(context(nodes, nodes)), found), LIVE)

    def test_same_transactions_take_effect_after_a_snapshot_at_any_seq(self) -> None:
        for snapshot_seq in range(1, len(LOG)):
            old = journal(context())
            before = applied(old, LOG[:snapshot_seq])
            found = self.restored(LOG[snapshot_seq:], 1, old.prefix())
            assert self.prefix is not None
            self.assertEqual(self.prefix, msgspec.structs.replace(old.prefix(), members=()))
            new = journal(context(nodes=1))
            new.begin_with(self.prefix, 0.0)
            self.assertEqual({**before, **applied(new, found)}, LIVE, snapshot_seq)
            new.restore((self.last,))
            self.assertGreater(new.next_incarnation(1), max(seen.incarnation for seen in new.prefix().seen))

    def test_flights_are_applied_at_their_original_level(self) -> None:
        self.assertEqual(levels(journal(context()), UPGRADED), LEVELS)
        for nodes in (1, 3, 5):
            self.assertEqual(levels(journal(context(nodes, nodes)), self.restored(UPGRADED, nodes)), LEVELS)

    def test_node_that_joins_later_reaches_each_level_at_the_same_entry(self) -> None:
        """Its configuration lists a member that the restored log does not know."""
        joiner = journal(context(3, 3))
        self.assertEqual(levels(joiner, (*self.restored(UPGRADED, 2), self.last)), LEVELS)
        self.assertEqual(joiner.dispatched_table.level, LEVEL)

    def test_level_rises_at_the_original_entry_after_a_snapshot(self) -> None:
        old = journal(context())
        levels(old, UPGRADED[:3])
        found = self.restored(UPGRADED[3:], 1, old.prefix())
        assert self.prefix is not None
        new = journal(context(nodes=1))
        new.begin_with(self.prefix, 0.0)
        self.assertEqual(levels(new, found), {5: 4, 7: 7, 8: 7})

    def test_levels_survive_a_backup_of_a_restored_cluster(self) -> None:
        twice = self.restored(self.restored(UPGRADED, 3), 2)
        self.assertEqual(levels(journal(context(2, 2)), twice), LEVELS)

    def test_earlier_revision_jump_is_kept_and_none_is_added(self) -> None:
        """A jump to the current time would make the logs of separately restored nodes differ."""
        jump = Entry(2, E1_1, members=MembersEntry((), min_revision=12345))
        found = (*self.restored((entry(1), jump), 2), self.last)
        self.assertEqual([each.members.min_revision for each in found if each.members], [12345, UNSET])

    def test_ids_removed_from_the_old_cluster_are_free_in_the_new_one(self) -> None:
        old = journal(context())
        applied(old, LOG)
        self.restored((), 5, msgspec.structs.replace(old.prefix(), removed=(4,)))
        assert self.prefix is not None
        self.assertEqual(self.prefix.removed, ())

    def test_last_entry_admits_any_disk_in_an_epoch_of_a_new_member(self) -> None:
        self.restored(LOG, 5)
        self.assertEqual((self.last.first, self.last.epoch), (9, epochs.pair(3, 1)))
        assert self.last.members
        self.assertIn("backup of cluster old (id) as of seq 8", self.last.members.reason)
        expected = [(each, RESTORED, True, LEVEL) for each in range(1, 6)]
        self.assertEqual([(row.node_id, row.disk_id, row.voter, row.level) for row in self.last.members.rows], expected)

    def test_empty_log_gets_only_the_last_entry(self) -> None:
        self.header = msgspec.structs.replace(self.header, seq=0)
        self.assertEqual(self.restored((), 2), ())
        self.assertEqual((self.last.first, self.last.epoch), (1, epochs.pair(1, 1)))

    def test_restored_flights_use_an_incarnation_that_the_new_node_will_not(self) -> None:
        for each in self.restored(LOG, 1):
            if each.flight is not None:
                self.assertEqual(each.flight.id.incarnation, 1 << INCARNATION_BITS)


class GapTests(unittest.TestCase):
    """The gaps of a log that is restored from a backup of early 2027."""

    BY_CLOCK = 3_277_440_000_000

    def restored(self, entries: Iterable[Entry] = LOG, cluster_id: str = "id", made_s: float = 1.8e9) -> RestoredLog:
        log = RestoredLog(BackupHeader(8, "old", cluster_id, 2, (1, 2, 3), made_s, 0), [1])
        self.journal = journal(context(nodes=1))
        self.journal.restore(tuple(map(log.follow, entries)))
        return log

    def test_earlier_gaps_are_kept_and_the_last_entry_adds_one_up_to_the_time_of_the_backup(self) -> None:
        log = self.restored((*LOG, Entry(100, E2_2, members=MembersEntry((), gap=Gap(9, 99)))))
        self.journal.restore([log.end()])
        self.assertEqual(self.journal.table.gaps, (Gap(9, 99), Gap(101, self.BY_CLOCK)))

    def test_entry_for_etcd_access_takes_effect_and_no_seq_of_the_old_cluster(self) -> None:
        log = self.restored()
        found = applied(self.journal, [*log.keep_etcd_access(True), log.end()])
        self.assertEqual(self.journal.table.gaps, (Gap(9, self.BY_CLOCK),))
        self.assertEqual(found.keys() - LIVE.keys(), {self.BY_CLOCK + 2})

    def test_etcd_snapshot_gives_the_same_log_whenever_it_is_converted(self) -> None:
        self.assertEqual(self.restored(cluster_id="").end(), self.restored(cluster_id="", made_s=1.9e9).end())
