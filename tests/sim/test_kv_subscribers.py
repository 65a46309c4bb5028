"""The check of invariant 42 lets a watch in a trimmed revision neither miss a write nor end without cause."""

from twisted.trial import unittest

from tests.simulation.checks import levels
from tests.simulation.checks.kv_store import KvCheck
from tests.simulation.faults.level_holds import set_hold
from tests.simulation.workloads.kv_subscribers import Subscriber
from tests.simulation.world import World
from txvbcast.config import KvConfig
from txvbcast.core.base import journal
from txvbcast.core.transactions import routing
from txvbcast.kv import history
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches.cursor import REVISION, Batch
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_operations import DeleteRangeOp, PutOp, TxnCommand, encode_command
from txvbcast.wire.kv_values import KeyEvent
from txvbcast.wire.levels import REWRITES_LEVEL
from txvbcast.wire.messages import LEVEL

CHANGES = 4


class ShortHistory(SimObserver):
    def on_life(self, node):
        node.kv_config = KvConfig(history_changes=CHANGES)


class HeldLevel(SimObserver):
    def __init__(self, level):
        self.level = level

    def on_world(self, world):
        world.hold_levels[1] = self.level


class TrimmedHistoryCase(unittest.SynchronousTestCase):
    """One transaction deletes the key ``a`` and puts it again."""

    hold_level = None

    def setUp(self):
        self.patch(history, "PART_CHANGES", 2)
        self.check = KvCheck(CHANGES)
        self.world = World(1, 3, observers=[ShortHistory(), HeldLevel(self.hold_level), self.check])
        self.world.run_until(lambda: self.world.quiet() and self.check.first_revision > 0, 30.0, "the start")
        self.violations = []
        self.world.violated = self.violations.append
        self.write(PutOp(b"a", b"old"))
        self.write(DeleteRangeOp(b"a", b"a\0"), PutOp(b"a", b"new"))
        self.revision, self.last = self.check.model.revision, self.check.model.events[-1]

    def write(self, *operations):
        self.world.nodes[1].driver.submit("kv", encode_command(TxnCommand(operations)))
        self.world.run(0.1)

    def trim(self):
        for number in range(3 * CHANGES):
            self.write(PutOp(b"other", b"%d" % number))

    def subscriber(self, offset=0, has_previous=False):
        """Return a watch on the key that has not received anything. ``offset`` counts from the transaction."""
        node = self.world.nodes[1]
        lessor, later = node.assembled.leases, node.assembled.environment.turn.at_end
        service = KeyValueService(node.driver, node.kv_managers[0], node.clock, lessor, later)
        self.start, service.watches.start = service.watches.start, lambda watch: None
        self.oldest, keys = service.watches.oldest(REVISION), KeyRange(b"a", b"a\0")
        return Subscriber(self.check, node, service, keys, REVISION, self.revision + offset, has_previous)


class HeldLevelTests(TrimmedHistoryCase):
    """The cluster starts at a feature level that does not record which keys a revision has rewritten."""

    hold_level = REWRITES_LEVEL - 1

    def setUp(self):
        for module in journal, routing, levels:  # to write the entries that an earlier release would have left
            self.patch(module, "LEVEL_MIN", self.hold_level)
        super().setUp()

    def raise_level(self):
        set_hold(self.world, 1, None)
        self.world.run_until(
            lambda: self.world.nodes[1].driver.view.dispatched_table.level == LEVEL, 30.0, "the level rises"
        )

    def test_watch_from_a_single_trimmed_put_may_be_cancelled(self):
        self.write(PutOp(b"a", b"third"))
        self.trim()
        self.raise_level()
        subscriber = self.subscriber(1)
        self.start(subscriber._watch)
        self.world.run(0.1)
        self.assertEqual((subscriber.has_ended, self.violations), (True, []))

    def test_cancellation_at_a_put_that_was_trimmed_after_the_hold_is_a_violation(self):
        self.write(PutOp(b"a", b"third"))
        self.raise_level()
        self.trim()
        self.subscriber(1).on_compacted(self.oldest)
        self.assertEqual([each.invariant for each in self.violations], [42])

    def test_cancellation_of_a_watch_from_after_the_last_put_is_a_violation(self):
        self.trim()
        self.raise_level()
        self.subscriber(1).on_compacted(self.oldest)
        self.assertEqual([each.invariant for each in self.violations], [42])


class OverwrittenWriteTests(TrimmedHistoryCase):
    def test_cancellation_of_a_watch_from_a_single_trimmed_put_is_a_violation(self):
        self.write(PutOp(b"a", b"third"))
        self.trim()
        self.subscriber(1).on_compacted(self.oldest)
        self.assertEqual([each.invariant for each in self.violations], [42])

    def test_watch_from_the_trimmed_revision_is_cancelled(self):
        self.trim()
        subscriber = self.subscriber()
        self.start(subscriber._watch)
        self.world.run(0.1)
        self.assertEqual((subscriber.has_ended, self.violations), (True, []))

    def test_cancellation_of_a_watch_that_misses_nothing_is_a_violation(self):
        self.trim()
        self.subscriber(1).on_compacted(self.oldest)
        self.assertEqual([each.invariant for each in self.violations], [42])

    def test_omission_of_a_requested_previous_value_is_a_violation(self):
        self.write(PutOp(b"a", b"third"))
        later = self.check.model.events[-1].after
        self.trim()
        self.subscriber(1, has_previous=True).on_batch(Batch([KeyEvent("a", later, None)], revision=later.modified))
        self.assertEqual([each.invariant for each in self.violations], [42])

    def test_omission_from_a_trimmed_revision_is_a_violation(self):
        self.trim()
        self.subscriber().on_batch(Batch([KeyEvent("a", self.last.after, None)], revision=self.revision))
        self.assertEqual([each.invariant for each in self.violations], [42])

    def test_omission_of_an_earlier_revision_is_a_violation(self):
        self.write(PutOp(b"a", b"third"), PutOp(b"a", b"fourth"))
        later = self.check.model.events[-1].after
        self.trim()
        self.subscriber().on_batch(Batch([KeyEvent("a", later, None)], revision=later.modified))
        self.assertEqual([each.invariant for each in self.violations], [42])
