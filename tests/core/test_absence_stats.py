"""Tests of absence counters and estimate accuracy."""

from typing import Any

import attrs
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.store.samples import absence
from txvbcast.core.absences.absence_stats import OTHERS, PAIRS_MAX, Counters, Prediction, predictions
from txvbcast.core.base.inputs import PastAbsence
from txvbcast.core.node_states.estimator import PAST_MAX

MARGIN = 1.5

seconds = st.floats(0, 10**6)
records = st.builds(
    absence,
    st.just(1),
    st.sampled_from(("qmp", "azure")),
    kind=st.sampled_from(("freeze", "memory")),
    announced_s=seconds,
    expected_s=seconds,
    actual_s=seconds,
    outcome=st.sampled_from(("done", "overdue", "cancelled", "failed")),
)


def took(actual_s: float, **other: Any) -> PastAbsence:
    """Return the record of an absence that was estimated at 4 s and lasted ``actual_s``."""
    return absence(1, **{"announced_s": 4.0, "expected_s": 4.0, "actual_s": actual_s, **other})


class PredictionTests(unittest.TestCase):
    def only(self, *past: PastAbsence) -> Prediction:
        """Return the single prediction for these records."""
        (prediction,) = predictions(past, MARGIN)
        return prediction

    def test_absences_that_end_in_time_are_all_within_the_estimate(self) -> None:
        self.assertEqual(
            self.only(took(4.0), took(3.0), took(2.0)),
            Prediction(
                kind="migrate_out",
                source="qmp",
                count=3,
                overdue=0,
                ratio=0.75,
                within_announced=1.0,
                within_believed=1.0,
                needed_ms=4000,
                needed_margin=1.0,
                basis="formula",
            ),
        )

    def test_short_estimates_lower_the_fractions_and_raise_the_needed_margin(self) -> None:
        found = self.only(took(3.0), took(6.0), took(6.1), took(8.0))
        self.assertEqual((found.within_announced, found.within_believed), (0.25, 0.5))
        self.assertEqual((found.needed_ms, found.needed_margin), (8000, 2.0))

    def test_margin_uses_the_last_estimate_and_ratio_the_first(self) -> None:
        found = self.only(took(8.0, expected_s=8.0, basis="told"))
        self.assertEqual((found.within_announced, found.within_believed, found.ratio), (0.0, 1.0, 2.0))
        self.assertEqual((found.needed_margin, found.basis), (1.0, "told"))

    def test_overdue_absence_counts_as_outside_the_margin(self) -> None:
        found = self.only(took(6.0, outcome="overdue"), took(4.0))
        self.assertEqual((found.count, found.overdue, found.within_announced, found.within_believed), (2, 1, 0.5, 0.5))

    def test_cancelled_failed_and_corrupt_records_are_ignored(self) -> None:
        past = [took(1.0, outcome="cancelled"), took(1.0, outcome="failed"), took(1.0, outcome="")]
        past += [took(1.0, announced_s=0.0), took(1.0, expected_s=-1.0)]
        self.assertEqual(predictions(past, MARGIN), [])

    def test_needed_duration_ignores_one_outlier_in_ten(self) -> None:
        self.assertEqual(self.only(*(took(1.0) for _ in range(9)), took(100.0)).needed_ms, 1000)

    def test_only_the_latest_records_count(self) -> None:
        found = self.only(*(took(100.0) for _ in range(50)), *(took(1.0, basis="learned") for _ in range(PAST_MAX)))
        self.assertEqual((found.count, found.needed_ms, found.basis), (PAST_MAX, 1000, "learned"))

    def test_predictions_are_per_kind_and_source_in_sorted_order(self) -> None:
        past = [took(1.0, source="qmp"), took(2.0, source="azure"), took(3.0, source="azure", kind="freeze")]
        found = [(each.kind, each.source, each.needed_ms) for each in predictions(past, MARGIN)]
        wanted = [("freeze", "azure", 3000), ("migrate_out", "azure", 2000), ("migrate_out", "qmp", 1000)]
        self.assertEqual(found, wanted)

    @examples()
    @given(st.lists(records, max_size=20))
    def test_results_stay_in_range_for_any_records(self, past: list[PastAbsence]) -> None:
        for each in predictions(past, MARGIN):
            for fraction in (each.within_announced, each.within_believed):
                self.assertTrue(0 <= fraction <= 1, each)
            self.assertTrue(0 <= each.overdue <= each.count)
            self.assertGreaterEqual(min(each.ratio, each.needed_ms, each.needed_margin), 0)


class CounterTests(unittest.TestCase):
    def test_ended_absences_are_counted_by_kind_and_source(self) -> None:
        counters = Counters()
        self.assertEqual(counters.documents(), [])
        for past in (
            took(3.0),
            took(5.0, outcome="overdue"),
            took(1.0, outcome="cancelled", confirmed=False, unsafe="too few"),
            took(2.0, source="azure"),
        ):
            counters.count(past)
        qmp = {
            "kind": "migrate_out",
            "source": "qmp",
            "ended": 3,
            "confirmed": 2,
            "unsafe": 1,
            "overdue": 1,
            "announced_s_total": 12.0,
            "actual_s_total": 9.0,
        }
        azure = {**qmp, "source": "azure", "ended": 1, "confirmed": 1, "unsafe": 0, "overdue": 0}
        azure |= {"announced_s_total": 4.0, "actual_s_total": 2.0}
        self.assertEqual(counters.documents(), [azure, qmp])

    def test_sources_beyond_the_limit_are_counted_together(self) -> None:
        counters = Counters()
        for number in range(PAIRS_MAX + 5):
            counters.count(took(1.0, source=f"program {number}"))
        counters.count(took(1.0, source="program 0"))
        documents = {document["source"]: document["ended"] for document in counters.documents()}
        self.assertEqual((len(documents), documents[OTHERS], documents["program 0"]), (PAIRS_MAX + 1, 5, 2))

    @examples()
    @given(st.lists(records, max_size=20))
    def test_counters_never_decrease(self, past: list[PastAbsence]) -> None:
        counters = Counters()
        before: list[tuple[Any, ...]] = []
        for record in past:
            counters.count(record)
            after = [attrs.astuple(counter)[2:] for _, counter in sorted(counters._pairs.items())]
            self.assertGreaterEqual(sum(map(sum, after)), sum(map(sum, before)))
            before = after
