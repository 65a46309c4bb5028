"""Request IDs count towards the size of the log, equally on every node."""

from twisted.trial import unittest

from tests.core.samples import E1_1, E2_2, context, entry, flight, journal
from tests.sim.test_snapshots import SNAPSHOT_BYTES, small
from tests.simulation.world import World
from txvbcast.core.base.journal import LABEL_BYTES
from txvbcast.core.base.membership_table import Member
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.levels import LABEL_SIZE_LEVEL
from txvbcast.wire.messages import Entry, Label, MembersEntry, Mode

LABELS = (Label(1, "kv", "first"), Label(1, "kv", "id", 17), Label(1, "kv"))
PAYLOAD_BYTES, LABELS_BYTES = 3, 2 * LABEL_BYTES + 2


def labelled(seq: int) -> Entry:
    return entry(seq, flight(seq, items=(b"x",) * 3, labels=LABELS))


def reaching(seq: int, level: int) -> Entry:
    return Entry(seq, E1_1, members=MembersEntry(tuple(Member(k, level=level).row() for k in (1, 2, 3))))


class JournalTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.entries = reaching(1, LABEL_SIZE_LEVEL - 1), labelled(2), reaching(3, LABEL_SIZE_LEVEL), labelled(4)
        self.journal = journal(context())
        self.journal.append(self.entries)

    def test_labels_count_after_the_entry_that_reaches_their_level(self) -> None:
        self.assertEqual(self.journal.bytes_above(3), PAYLOAD_BYTES + LABELS_BYTES)
        self.assertEqual(self.journal.bytes_above(0), 2 * PAYLOAD_BYTES + LABELS_BYTES)

    def test_labels_count_nothing_once_that_entry_is_replaced(self) -> None:
        self.journal.adopt(2, (labelled(3),), E2_2)
        self.assertEqual(self.journal.bytes_above(0), 2 * PAYLOAD_BYTES)

    def test_journal_that_begins_with_any_snapshot_has_the_same_count(self) -> None:
        for seq in 1, 2, 3, 4:
            self.journal.commit(seq)
            list(self.journal.take_committed())
            restarted = journal(context())
            restarted.begin_with(self.journal.prefix(), 0.0)
            restarted.restore(self.entries[seq:])
            restarted.commit(4)
            list(restarted.take_committed())
            self.assertEqual(restarted.payload_bytes, 2 * PAYLOAD_BYTES + LABELS_BYTES)


class _Ignored:
    def committed(self, *arguments: object) -> None:
        pass

    failed = committed


class ClusterTests(unittest.SynchronousTestCase):
    def test_batches_of_small_writes_with_own_ids_cause_snapshots_at_the_same_seqs(self) -> None:
        world = World(config=small(), upgraded=17, strict=True)
        world.run_until(world.quiet, 10, "the cluster has a master")
        for batch in range(12):
            labels = tuple(label_of_one("kv", f"{batch:018}{number:018}") for number in range(SNAPSHOT_BYTES // 400))
            world.nodes[1].driver.submit_many((b"",) * len(labels), labels, Mode.BROADCAST, 5.0, _Ignored())
            world.run(0.5)
            if batch == 5:
                world.crash(3)
                world.restart(3)
        world.run_until(world.quiet, 10, "the node is back")
        journals = [node.driver.replica.journal for node in world.nodes.values()]
        (snapshot,) = {(each.snapshot_seq, each.payload_bytes) for each in journals}
        self.assertGreater(snapshot[0], len(world.applied) - 4)
