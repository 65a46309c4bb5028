"""A numbered request ID that its caller has chosen has a fingerprint, and a generated one has none."""

from hypothesis import strategies as st
from msgspec.structs import replace
from twisted.trial import unittest

from tests.node.test_added_managers import Node
from tests.node.test_dedup_eviction import APPLIED
from tests.node.test_dedup_fingerprints import ALREADY_APPLIED, submit
from tests.node.test_dedup_settlements import FORGOTTEN, NOT_APPLIED, SettlingLog, kind
from tests.node.test_resource_managers import make_flight
from tests.properties import given, settings
from txvbcast.errors import Aborted, Committed, OutcomeUnknown
from txvbcast.node.managers.dedup import DedupLimits, DedupTable
from txvbcast.runtime.steps import finish
from txvbcast.wire.labels import NOBODY, SETTLEMENT, label_of_one, labels_of
from txvbcast.wire.levels import NUMBERED_FINGERPRINTS_LEVEL
from txvbcast.wire.messages import Label

RESULT_DROPPED = OutcomeUnknown, "result-dropped"


class Log(SettlingLog):
    def __init__(self, level=NUMBERED_FINGERPRINTS_LEVEL, **limits):
        super().__init__(level, **{"sessions": 2, "results": 4, "fingerprints": 40, **limits})

    def restart(self):
        rows, fingerprints = dict(self.table.rows()), dict(self.table.fingerprints.all_rows())
        super().restart()
        self.table.fingerprints = finish(self.table.load_fingerprints(rows, fingerprints))


class ChosenTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.log = Log()
        self.since = self.log.seq

    def assert_recognized(self, *request_ids):
        for request_id in request_ids:
            for since in (None, 0, self.log.seq):
                self.assertEqual(kind(self.log.submit(request_id, since)), ALREADY_APPLIED)
                self.assertEqual(kind(self.log.settle(request_id, since)), ALREADY_APPLIED)

    def test_each_number_of_a_forgotten_session_is_recognized(self):
        for request_id in "invoice#17", "invoice#3", "invoice":
            self.log.submit(request_id)
        self.log.use_sessions(9)
        self.assert_recognized("invoice#17", "invoice#3", "invoice")
        self.assertEqual([self.log.submit(each, self.since) for each in ("invoice#4", "invoice#18")], [APPLIED] * 2)
        self.assert_recognized("invoice#17", "invoice#3")

    def test_record_that_the_limit_has_dropped_is_recognized_before_and_after_its_session_is_forgotten(self):
        for number in range(2, 10):
            self.log.submit(f"invoice#{number}")
        self.assert_recognized("invoice#2", "invoice#5")
        self.assertEqual(kind(self.log.submit("invoice#1")), RESULT_DROPPED)
        self.log.use_sessions(9)
        self.assert_recognized("invoice#2", "invoice#5", "invoice#9")

    def test_record_that_a_client_has_acknowledged_is_recognized(self):
        self.log.submit("client#1")
        self.log.apply(Label(1, "kv", "client", 2, done=1))
        self.log.use_sessions(9)
        self.assertEqual(kind(self.log.submit("client#1")), ALREADY_APPLIED)

    def test_duplicate_with_a_record_gets_the_result_and_uses_its_session(self):
        self.log.submit("invoice#17")
        for _ in range(3):
            self.log.use_sessions(1)
            self.assertEqual(self.log.submit("invoice#17"), Committed(2, 0, b"r"))

    def test_duplicate_with_only_a_fingerprint_uses_its_session_but_creates_none(self):
        self.log.submit("invoice#17")
        self.log.use_sessions(2)
        self.log.submit("invoice#17")
        self.assertIsNone(self.log.table.find_session("invoice"))
        self.log.submit("invoice#18")
        for _ in range(3):
            self.log.use_sessions(1)
            self.log.submit("invoice#17")
        self.assertEqual(self.log.kept("invoice", 18), [18])

    def test_settled_id_stays_rejected_and_an_unused_one_can_be_settled(self):
        self.log.settle("invoice#17", self.since)
        self.log.use_sessions(9)
        self.assertEqual(kind(self.log.submit("invoice#17")), NOT_APPLIED)
        self.assertEqual([kind(self.log.settle(f"invoice#{n}", self.since)) for n in (17, 18)], [NOT_APPLIED] * 2)

    def test_id_that_is_reused_for_another_payload_is_aborted(self):
        self.log.submit("invoice#17", payload=b"seat 7")
        self.log.use_sessions(2)
        self.assertEqual(kind(self.log.submit("invoice#17", payload=b"seat 8")), (Aborted, "id-reused"))

    def test_since_is_refused_once_the_fingerprint_is_dropped(self):
        self.log.submit("invoice#17")
        self.log.use_sessions(60)
        self.assertEqual(kind(self.log.submit("invoice#17", self.since)), FORGOTTEN)
        self.assertEqual(kind(self.log.settle("invoice#17", self.since)), FORGOTTEN)

    def test_unused_number_that_a_voter_found_below_the_floor_is_not_applied_without_a_vote(self):
        for number in range(2, 10):
            self.log.submit(f"invoice#{number}")
        labels, voted = [label_of_one("kv", "invoice#1")], self.log.seq
        self.assertEqual(self.log.table.duplicates(labels, voted), {0})
        self.log.use_sessions(2)
        self.assertEqual(self.log.table.take(labels, voted), {0})

    def test_label_of_several_chosen_ids_is_invalid(self):
        label = replace(label_of_one("kv", "invoice#17"), count=2)
        flight = replace(make_flight((b"", label), (b"", label)), labels=(label,))
        self.assertEqual(labels_of(flight), (Label(2, NOBODY),))


class GeneratedTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.log = Log()
        self.since = self.log.seq
        self.first = Label(1, "kv", "client", 1, since=self.since)
        self.log.apply(self.first)

    def assert_refused(self):
        self.assertEqual(kind(*self.log.apply(self.first)), FORGOTTEN)
        self.assertEqual(kind(self.log.submit("client#1", self.since)), FORGOTTEN)
        self.assertEqual(kind(self.log.settle("client#1", self.since)), FORGOTTEN)

    def test_first_request_of_a_client_leaves_no_fingerprint_and_is_refused_by_its_since(self):
        self.log.use_sessions(2)
        self.assertEqual(self.log.table.fingerprints.all_rows(), [])
        self.assert_refused()
        self.assertEqual(self.log.submit("invoice#17", self.since), APPLIED)

    def test_request_is_still_refused_when_its_name_is_in_no_list_and_after_a_restart(self):
        for number in range(9):
            self.log.apply(Label(1, "kv", f"client {number}", 1))
            self.log.restart()
            if number:
                self.assert_refused()

    def test_generated_attempt_is_refused_after_its_settlement_was_forgotten(self):
        self.assertEqual(kind(self.log.settle("other#1", self.since)), NOT_APPLIED)
        self.log.use_sessions(9)
        self.assertEqual(kind(*self.log.apply(replace(self.first, session="other"))), FORGOTTEN)


class LevelTests(unittest.SynchronousTestCase):
    def test_id_that_was_applied_below_the_level_is_refused_only_by_its_since(self):
        log = Log(NUMBERED_FINGERPRINTS_LEVEL - 1)
        log.submit("invoice#17")
        log.reach(NUMBERED_FINGERPRINTS_LEVEL)
        log.use_sessions(2)
        self.assertEqual(kind(log.submit("invoice#17", since=1)), FORGOTTEN)
        self.assertEqual(log.submit("invoice#17"), APPLIED)

    def test_mark_changes_no_snapshot_row_below_the_level(self):
        marked, unmarked = (Log(NUMBERED_FINGERPRINTS_LEVEL - 1) for _ in range(2))
        for name in "abcabc":
            self.assertEqual(marked.submit(f"{name}#1"), *unmarked.apply(Label(1, "kv", name, 1)))
        self.assertEqual(list(marked.table.rows()), list(unmarked.table.rows()))
        self.assertEqual(marked.table.fingerprints.all_rows(), [])

    def test_restored_node_has_the_rule_of_the_snapshots_level(self):
        limits = DedupLimits(sessions=1)
        for level, expected in (NUMBERED_FINGERPRINTS_LEVEL - 1, 0), (NUMBERED_FINGERPRINTS_LEVEL, 2):
            source = Node(limits=limits).apply(level)
            submit(source, "a#1", "b#1")
            restored = Node(limits=limits).restore(source)
            submit(restored, "c#1", "d#1")
            self.assertEqual(len(submit(Node(limits=limits).restore(restored), "a#1", "c#1")), expected)

    def test_snapshot_below_the_level_ends_the_rule(self):
        log = Log()
        log.table.restore_rows(dict(DedupTable().rows()))
        self.assertEqual(list(log.table.rows()), [])


_ATTEMPTS = st.tuples(st.sampled_from("abcde"), st.integers(1, 4), st.sampled_from(["kv", "generated", SETTLEMENT]))


class ModelTests(unittest.SynchronousTestCase):
    @settings(max_examples=200)
    @given(attempts=st.lists(_ATTEMPTS, min_size=20, max_size=60), level_at=st.integers(0, 20))
    def test_attempts_with_since_have_one_outcome_and_restarts_change_nothing(self, attempts, level_at):
        logs = steady, restarted = [Log(NUMBERED_FINGERPRINTS_LEVEL - 1, results=2, fingerprints=4) for _ in range(2)]
        first_seqs, outcomes = {}, {}
        for at, (name, number, how) in enumerate(attempts):
            for log in logs if at == level_at else ():
                log.reach(NUMBERED_FINGERPRINTS_LEVEL)
            since = first_seqs.setdefault((name, number), steady.seq)
            label = Label(1, "kv", name, number, since=since)
            label = label if how == "generated" else label_of_one(how, f"{name}#{number}", since=since)
            (response,), (other,) = (log.apply(label) for log in logs)
            restarted.restart()
            self.assertEqual(kind(response), kind(other))
            if response == APPLIED:
                self.assertNotIn((name, number), outcomes)
            if kind(response) not in (FORGOTTEN, RESULT_DROPPED):
                is_applied = kind(response) != NOT_APPLIED
                self.assertEqual(outcomes.setdefault((name, number), is_applied), is_applied)
        self.assertEqual(steady.table.fingerprints.all_rows(), restarted.table.fingerprints.all_rows())
