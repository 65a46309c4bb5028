"""The table of the keys that a dropped revision has changed several times, and watches during its update."""

from random import Random

from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial import unittest

from tests.kv.test_compaction import Replica
from tests.kv.test_watches import Sink
from tests.levels import SETTLEMENTS_LEVEL
from txvbcast.kv import executor, history
from txvbcast.kv.rewrites import DELETES, PUTS
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Cursor
from txvbcast.kv.watches.engine import Watches
from txvbcast.node.manager_kinds import is_checksummed
from txvbcast.runtime.steps import finish
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_limits import StoreLimits
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, PutOp, TxnCommand, encode_command
from txvbcast.wire.messages import LEVEL

KEY = KeyRange(b"a", b"a\0")
PUT, DELETE, OTHER = PutOp(b"a", b""), DeleteRangeOp(KEY.key, KEY.end), PutOp(b"other", b"")
#: A transaction that pauses its entry.
SLICED = TxnCommand(tuple(PutOp(b"x%d" % number, b"") for number in range(9)))


def replica(level=LEVEL):
    node = Replica(level)
    node.store.set_limits(StoreLimits(history_changes=6))
    return node


class RewritesTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.patch(history, "PART_CHANGES", 3)
        self.patch(history, "STEP_PARTS", 1)
        self.patch(executor, "STEP_KEYS", 4)
        self.node, self.clock = replica(), Clock()
        self.rewrites = self.node.kv.tables["rewrites"]
        self.watches = Watches(self.node.kv, self.clock, lambda: succeed(None))

    def watch(self, cursor):
        sink = Sink()
        self.watches.start(self.watches.add(KEY, cursor, sink))
        return sink

    def test_table_describes_the_start_of_the_history_also_on_a_node_that_restarts(self):
        random, whole, restarting, found = Random(0), Replica(LEVEL), replica(), set()
        steps = PUT, PUT, DELETE, OTHER, PutOp(b"b", b""), DeleteRangeOp(b"a", b"c")
        for _ in range(150):
            sizes = random.choices((1, 2, 8), (6, 1, 1), k=random.choice((1, 7)))
            payloads = [encode_command(TxnCommand(tuple(random.choices(steps, k=size)))) for size in sizes]
            for node in (whole, restarting, self.node):
                finish(node.apply(payloads))
            restarting.restart()
            by_key = {}
            for event in whole.store.history.since(0):
                if event.after.modified < self.node.store.watched_from:
                    by_key.setdefault(event.name, []).append(event.after)
            expected = {}
            for name, (*earlier, last) in by_key.items():
                kinds = {PUTS if each.writes else DELETES for each in earlier if each.modified == last.modified}
                if kinds and last.writes:
                    expected[name] = sum(kinds)
            self.assertEqual(self.rewrites.now, expected)
            self.assertEqual(restarting.replicated(), self.node.replicated())
            found.update(expected.values())
        self.assertEqual(found, {PUTS, DELETES, PUTS | DELETES})

    def test_compaction_and_revision_jump_empty_the_table(self):
        node = self.node
        for discard in (lambda: node.do(Compact(node.store.revision)), lambda: node.kv.jump_revision(0, node.seq)):
            node.do(TxnCommand((PUT, PUT)), *[OTHER] * 20)
            node.restart()
            self.assertEqual(self.rewrites.now, {"a": PUTS})
            discard()
            node.restart()
            self.assertEqual(self.rewrites.now, {})

    def test_table_is_neither_written_nor_checksummed_below_its_level(self):
        node = replica(SETTLEMENTS_LEVEL)
        node.do(TxnCommand((PUT, PUT)), *[OTHER] * 20)
        table = node.kv.tables["rewrites"]
        self.assertEqual((table.now, is_checksummed(table), is_checksummed(self.rewrites)), ({}, False, True))

    def test_watch_misses_nothing_while_a_sliced_entry_trims_the_history(self):
        """The entry removes the key's row, while readers still see the history that the row describes."""
        self.node.do(TxnCommand((PUT, PUT)), *[OTHER] * 20, PUT)
        sinks = []
        for _ in self.node.apply([encode_command(SLICED)] * 4, other=2):
            sinks.append(self.watch(Cursor(REVISION, 2)))
        self.clock.advance(0)
        self.assertEqual({tuple(map(type, sink.received)) for sink in sinks}, {(int,)})

    def test_watch_that_waits_for_the_end_of_a_trimming_entry_does_not_poll(self):
        self.node.do(TxnCommand((PUT, PUT)), *[OTHER] * 20, PUT)
        sinks, waited = [], False
        for _ in self.node.apply([encode_command(SLICED)] * 4, other=2):
            sinks.append(self.watch(Cursor(REVISION, 2)))
            for _ in range(100):  # Clock.advance would never return from a timer that keeps renewing itself
                if self.clock.calls:
                    self.clock.calls.pop(0).func()
            self.assertEqual(self.clock.calls, [])
            waited = waited or not sinks[-1].received
        self.clock.advance(0)
        self.assertTrue(waited)
        self.assertEqual({tuple(map(type, sink.received)) for sink in sinks}, {(int,)})

    def test_watch_reports_a_gap_while_the_history_has_only_a_partly_applied_entry(self):
        self.node.do(PUT, PUT, PUT)
        sinks = []
        self.patch(history, "STEP_PARTS", 100)  # the entry pauses only after it has trimmed the history
        for _ in self.node.apply([*map(encode_command, [OTHER] * 21), encode_command(SLICED)], other=20):
            sinks += [self.watch(Cursor(REVISION, 2)), self.watch(Cursor(ENTRY, 2))]
        self.clock.advance(0)
        self.assertEqual({tuple(map(type, sink.received)) for sink in sinks}, {(int,)})
