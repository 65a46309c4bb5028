"""A request ID without a number is recognized long after its session was forgotten."""

import sys

from hypothesis import strategies as st
from msgspec.structs import replace
from twisted.trial import unittest

from tests.node.test_added_managers import Node
from tests.node.test_dedup_eviction import APPLIED
from tests.node.test_dedup_settlements import FORGOTTEN, NOT_APPLIED, SettlingLog, kind
from tests.node.test_resource_managers import ResourceManagersCase, make_flight
from tests.properties import given, settings
from tests.tiers import extended
from txvbcast.errors import Aborted, OutcomeUnknown
from txvbcast.node.formats.snapshot_format import FINGERPRINTS_PART
from txvbcast.node.managers.dedup import DEDUP_LIMITS, DedupLimits
from txvbcast.node.managers.dedup_fingerprints import Fingerprints
from txvbcast.node.managers.dedup_forecast import DedupForecast
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.runtime.steps import finish
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.levels import FINGERPRINTS_LEVEL
from txvbcast.wire.messages import INT64_MAX, Entry, Mode

ALREADY_APPLIED = OutcomeUnknown, "already-applied"


class RecognitionTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.log = SettlingLog(FINGERPRINTS_LEVEL, sessions=2, fingerprints=8)
        self.since = self.log.seq

    def test_resubmission_and_settlement_report_an_applied_request_whatever_their_since(self):
        self.log.submit("order")
        self.log.use_sessions(9)
        for since in (None, 0, self.log.seq):
            self.assertEqual(kind(self.log.submit("order", since)), ALREADY_APPLIED)
            self.assertEqual(kind(self.log.settle("order", since)), ALREADY_APPLIED)

    def test_settled_id_stays_rejected(self):
        self.log.settle("order", self.since)
        self.log.use_sessions(9)
        self.assertEqual(kind(self.log.submit("order", self.log.seq)), NOT_APPLIED)
        self.assertEqual(kind(self.log.settle("order", self.since)), NOT_APPLIED)

    def test_since_beyond_the_log_does_not_deny_a_request_whose_fingerprint_was_dropped(self):
        self.log.submit("order")
        for others in 20, 4:  # the first settlement leaves a record, and then a fingerprint
            self.log.use_sessions(others)
            self.assertEqual(kind(self.log.settle("order", 10**9)), FORGOTTEN)

    def test_id_that_is_reused_for_another_payload_is_aborted(self):
        self.log.submit("order", payload=b"seat 7")
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.submit("order", payload=b"seat 8")), (Aborted, "id-reused"))

    def test_limited_user_is_not_told_that_the_request_was_applied(self):
        self.log.apply(label_of_one("kv", "order", "ann"))
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.settle("order", user="bob")), (OutcomeUnknown, "result-dropped"))

    def test_old_since_is_refused_only_once_a_later_fingerprint_is_dropped(self):
        self.log.submit("order")
        self.log.use_sessions(9)
        self.assertEqual(self.log.submit("new", self.since), APPLIED)
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.submit("order", self.since)), FORGOTTEN)
        self.assertEqual(kind(self.log.settle("order", self.since)), FORGOTTEN)

    def test_forgotten_session_continues_with_its_numbers_and_leaves_no_fingerprint_of_them(self):
        self.log.submit("order")
        self.log.submit("order#1")
        self.log.submit("job#1")
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.submit("order#1", self.since)), FORGOTTEN)
        self.assertEqual([self.log.submit(name, self.log.seq) for name in ("order#2", "job")], [APPLIED] * 2)
        self.assertEqual(kind(self.log.submit("order", self.log.seq)), ALREADY_APPLIED)

    def test_id_that_was_forgotten_below_the_level_is_refused_only_by_its_since(self):
        log = SettlingLog(FINGERPRINTS_LEVEL - 1, sessions=2)
        log.submit("order")
        log.use_sessions(2)
        log.reach(FINGERPRINTS_LEVEL)
        self.assertEqual(kind(log.submit("order", since=1)), FORGOTTEN)
        self.assertEqual([log.submit("new", since=1), log.submit("order")], [APPLIED] * 2)

    def test_group_commit_expects_the_duplicate(self):
        self.log.submit("order")
        self.log.use_sessions(2)
        forecasts = [DedupForecast(self.log.table).is_new([label_of_one("kv", n)], INT64_MAX) for n in ("order", "new")]
        self.assertEqual(forecasts, [False, True])


class VoteTests(ResourceManagersCase):
    def test_duplicate_with_a_fingerprint_is_voted_on_but_not_applied(self):
        self.resource_managers = ResourceManagers([self.ledger], dedup_limits=DedupLimits(sessions=1))
        self.resource_managers.on_level(FINGERPRINTS_LEVEL, 1)
        a, b = ((name.encode(), label_of_one("ledger", name)) for name in "ab")
        self.apply(make_flight(a, b), 2)
        self.take_calls()
        again = replace(make_flight(a, number=2), seen=2)

        self.prepare(again)
        (response,) = self.apply(again, 3)

        self.assertEqual(self.take_calls(), [("prepare", b"a"), ("abort", b"a")])
        self.assertEqual(kind(response), ALREADY_APPLIED)
        self.assertEqual(kind(self.resource_managers.earlier_response(a[1], b"a", 2)), ALREADY_APPLIED)


def submit(node, *request_ids):
    """Apply one entry, and return the responses to its duplicates."""
    node.seq += 1
    flight = make_flight(*((b"", label_of_one("kv", each)) for each in request_ids), number=node.seq)
    return node.managers.apply(Entry(node.seq, 1, replace(flight, mode=Mode.BROADCAST)), False).repeats


def fingerprint_bytes(parts):
    (part,) = (each for each in parts if each.name == FINGERPRINTS_PART)
    return sum(len(row[1]) for _, row in part.rows if row)


class SnapshotTests(unittest.SynchronousTestCase):
    LIMITS = DedupLimits(sessions=1)

    def test_restored_node_recognizes_the_id_and_keeps_leaving_fingerprints(self):
        source = Node(limits=self.LIMITS).apply(FINGERPRINTS_LEVEL)
        submit(source, "a", "b")
        restored = Node(limits=self.LIMITS).restore(source)
        submit(restored, "c")
        again = Node(limits=self.LIMITS).restore(restored)
        self.assertEqual(list(map(kind, submit(again, "a", "b").values())), [ALREADY_APPLIED] * 2)

    def test_restored_node_keeps_the_horizon_of_the_fingerprints(self):
        source = Node(limits=(limits := DedupLimits(sessions=1, fingerprints=4))).apply(FINGERPRINTS_LEVEL)
        for name in "abcdef":
            submit(source, name)
        self.assertEqual(Node(limits=limits).restore(source).managers._dedup.fingerprints.horizon, 3)

    def test_delta_has_only_the_new_fingerprints_and_a_full_snapshot_has_all(self):
        node = Node(limits=self.LIMITS).apply(FINGERPRINTS_LEVEL)
        submit(node, *map(str, range(1001)))
        self.assertEqual(fingerprint_bytes(node.managers.capture_changes()), 10_000)
        self.assertEqual(fingerprint_bytes(node.managers.capture_changes()), 0)
        submit(node, "a", "b")
        self.assertEqual(fingerprint_bytes(node.managers.capture_changes()), 20)
        self.assertEqual(fingerprint_bytes(node.managers.full_snapshot()), 10_020)

    def test_snapshot_below_the_level_has_no_such_part(self):
        node = Node(limits=self.LIMITS).apply(FINGERPRINTS_LEVEL - 1)
        submit(node, "a", "b")
        self.assertNotIn(FINGERPRINTS_PART, [part.name for part in node.managers.full_snapshot()])


class FingerprintsTests(unittest.SynchronousTestCase):
    @settings(max_examples=50)
    @given(limit=st.integers(1, 30), steps=st.lists(st.tuples(st.integers(0, 50), st.booleans()), max_size=8))
    def test_latest_are_found_and_deltas_add_up_to_the_full_snapshot(self, limit, steps):
        table, saved, seq = Fingerprints(limit, 0), {}, 0
        for count, restarts in steps:
            for seq in range(seq + 1, seq + 1 + count):  # noqa: B020
                table.add(str(seq), seq % 256, seq)
            saved = {key: row for key, row in (saved | dict(table.changed_rows())).items() if row is not None}
            self.assertEqual(saved, dict(table.all_rows()))
            if restarts:
                table = Fingerprints(limit, table.horizon)
                finish(table.load(dict(reversed(saved.items()))))
            self.assertTrue(min(seq, limit) <= seq - table.horizon <= limit * 1.25)
            expected = [None if table.horizon >= each or each > seq else each % 256 for each in range(seq + 2)]
            self.assertEqual([table.find(str(each)) for each in range(seq + 2)], expected)

    @extended
    def test_a_million_ids_take_less_than_16_mb(self):
        table, count = Fingerprints(DEDUP_LIMITS.fingerprints, 0), 1_200_000
        for number in range(count):
            table.add(str(number), 1, number)
        objects = [table._rows, *table._rows, *(each for row in table._rows for each in row)]
        objects += [table._index, *table._index, *table._index.values()]
        self.assertLess(sum(map(sys.getsizeof, objects)), 16_000_000)
        self.assertEqual({table.find(str(number)) for number in range(count - 1_000_000, count, 97)}, {1})
        self.assertEqual({table.find(str(number)) for number in range(0, 180_000, 7)}, {None})
