"""Tests of VM change estimates from the platform, formulas, earlier changes and fixed times."""

import math
from collections import deque
from typing import Any

from hypothesis import assume
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.config import CHANGE_KINDS
from txvbcast.config.settings import ESTIMATES_S
from txvbcast.core.node_states.estimator import LEAST_S, PASSES_MAX, PAST_MAX, PAST_MIN, Estimate, estimate
from txvbcast.interfaces import FACTS

#: Facts for a copy that takes 30 s per pass.
MOVING: dict[str, Any] = {"remaining_bytes": 60_000_000, "bandwidth_bytes_per_s": 2_000_000}
PAST = (20.0, 22.0, 24.0, 26.0, 28.0)
INVALID: tuple[Any, ...] = ("6000000", True, None, -1, -0.5, math.nan, math.inf, -math.inf, 10**400, [6], b"6", {})

amounts = st.integers(0, 10**12)
lengths = st.lists(st.floats(0.001, 10**6), max_size=20)
#: Any value that an adapter might report, valid or not.
anything = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.floats(),
    st.text(max_size=3),
    st.binary(max_size=3),
    st.lists(st.none()),
)
all_facts = st.dictionaries(st.sampled_from([*FACTS, "remaining"]), anything)


class EstimatorCase(unittest.TestCase):
    """Helpers that call the estimator with defaults."""

    def estimate(
        self, kind: str = "migrate_out", past_s: Any = (), configured_s: Any = None, max_s: float = 3600.0, **facts: Any
    ) -> Estimate:
        """Return an estimate; by default without history or configuration."""
        return estimate(kind, facts, past_s, configured_s or {}, max_s)

    def expect(self, wanted_s: float, basis: str, /, *arguments: Any, **facts: Any) -> None:
        """Assert the estimate's duration and basis."""
        self.assertEqual(self.estimate(*arguments, **facts), Estimate(wanted_s, basis))


class FixedTests(EstimatorCase):
    def test_fixed_times_exist_for_exactly_the_known_kinds(self) -> None:
        self.assertEqual(set(ESTIMATES_S), set(CHANGE_KINDS))
        for kind in CHANGE_KINDS:
            self.expect(ESTIMATES_S[kind], "fixed", kind)

    def test_configured_time_overrides_the_fixed_time_of_its_kind(self) -> None:
        self.expect(0.5, "configured", "reboot", configured_s={"reboot": 0.5})
        self.expect(ESTIMATES_S["freeze"], "fixed", "freeze", configured_s={"reboot": 7.0})

    def test_every_basis_is_capped_at_the_maximum(self) -> None:
        self.expect(2.0, "fixed", "redeploy", max_s=2.0)
        self.expect(2.0, "configured", "redeploy", configured_s={"redeploy": 3.0}, max_s=2.0)
        self.expect(2.0, "formula", max_s=2.0, **MOVING)
        self.expect(2.0, "learned", past_s=PAST, max_s=2.0)
        self.expect(2.0, "platform", max_s=2.0, expected_s=10**18)
        self.expect(0.1, "platform", max_s=0.1, expected_s=0.01)
        self.expect(3600.0, "formula", remaining_bytes=10**17, bandwidth_bytes_per_s=5e-324, dirty_bytes_per_s=0)


class PlatformTests(EstimatorCase):
    def test_platform_estimate_takes_precedence_over_formula_and_configuration(self) -> None:
        self.expect(9.0, "platform", expected_s=9, configured_s={"migrate_out": 60.0}, **MOVING)

    def test_zero_or_invalid_platform_estimate_is_ignored(self) -> None:
        for wrong in (0, 0.0, *INVALID):
            self.expect(ESTIMATES_S["freeze"], "fixed", "freeze", expected_s=wrong)

    def test_platform_estimate_is_skipped_if_half_of_earlier_changes_took_longer(self) -> None:
        self.expect(28.0, "learned", past_s=PAST, expected_s=9)
        self.expect(28.0, "learned", past_s=PAST, expected_s=23.9)
        self.expect(24.0, "platform", past_s=PAST, expected_s=24)
        self.expect(500.0, "platform", past_s=PAST, expected_s=500)
        self.expect(9.0, "platform", past_s=PAST[1:], expected_s=9)

    def test_very_short_estimate_is_raised_to_the_minimum(self) -> None:
        self.expect(LEAST_S, "platform", expected_s=0.007)
        self.expect(LEAST_S, "learned", past_s=[0.02] * PAST_MIN)


class FormulaTests(EstimatorCase):
    def test_transfer_takes_remaining_bytes_over_bandwidth(self) -> None:
        for kind in ("migrate_out", "migrate_in", "storage"):
            self.expect(30.0, "formula", kind, configured_s={"migrate_out": 60.0}, **MOVING)

    def test_dirtied_memory_adds_further_passes(self) -> None:
        self.expect(60.0, "formula", dirty_bytes_per_s=1_000_000, **MOVING)
        self.expect(120.0, "formula", dirty_bytes_per_s=1_500_000, **MOVING)

    def test_copy_that_does_not_converge_takes_the_maximum_number_of_passes(self) -> None:
        for dirty in (1_900_000, 2_000_000, 10**15):
            self.expect(30.0 * PASSES_MAX, "formula", dirty_bytes_per_s=dirty, **MOVING)

    def test_copy_that_does_not_converge_uses_the_learned_time_or_one_pass(self) -> None:
        self.expect(80.0, "learned", past_s=[80.0] * PAST_MIN, dirty_bytes_per_s=2_000_000, **MOVING)
        self.expect(30.0, "formula", past_s=PAST, dirty_bytes_per_s=2_000_000, **MOVING)

    def test_memory_size_stands_in_for_remaining_bytes_only_for_copying_kinds(self) -> None:
        facts = {"memory_bytes": 8_000_000, "bandwidth_bytes_per_s": 2_000_000}
        for kind in ("migrate_out", "migrate_in", "snapshot", "suspend"):
            self.expect(4.0, "formula", kind, **facts)
            self.expect(30.0, "formula", kind, **{**facts, **MOVING})
        for kind in ("memory", "freeze", "reboot", "storage"):
            self.expect(ESTIMATES_S[kind], "fixed", kind, **facts)

    def test_memory_and_vcpu_deltas_add_to_the_fixed_time(self) -> None:
        self.expect(9.0, "formula", "memory", memory_delta_bytes=4 * 2**30)
        self.expect(11.0, "formula", "memory", memory_delta_bytes=-4 * 2**30, configured_s={"memory": 7.0})
        self.expect(4.0, "formula", "vcpu", vcpu_delta=-10)
        self.expect(30.0, "formula", "memory", memory_delta_bytes=4 * 2**30, **MOVING)

    def test_zero_unrelated_or_invalid_delta_is_ignored(self) -> None:
        self.expect(ESTIMATES_S["vcpu"], "fixed", "vcpu", vcpu_delta=0)
        self.expect(ESTIMATES_S["vcpu"], "fixed", "vcpu", memory_delta_bytes=2**30)
        self.expect(ESTIMATES_S["freeze"], "fixed", "freeze", vcpu_delta=1, memory_delta_bytes=2**30)
        for wrong in ("4", True, None, math.nan, math.inf, -math.inf, 10**400, -(10**400)):
            self.expect(ESTIMATES_S["memory"], "fixed", "memory", memory_delta_bytes=wrong)

    def test_estimate_is_at_least_the_downtime(self) -> None:
        self.expect(40.0, "formula", **MOVING, downtime_s=40)
        self.expect(30.0, "formula", **MOVING, downtime_s=0.3)
        self.expect(6.0, "formula", downtime_s=6)
        self.expect(6.0, "formula", expected_s=3, downtime_s=6)
        self.expect(ESTIMATES_S["migrate_out"], "fixed", downtime_s=0.3)

    def test_finished_copy_takes_the_minimum_time(self) -> None:
        self.expect(LEAST_S, "formula", remaining_bytes=0, bandwidth_bytes_per_s=10, downtime_s=0.3)

    def test_formula_is_skipped_if_half_of_earlier_changes_took_longer(self) -> None:
        self.expect(80.0, "learned", past_s=[80.0] * PAST_MIN, **MOVING)
        self.expect(30.0, "formula", past_s=[20.0, 20.0, 30.0, 80.0, 80.0], **MOVING)

    def test_incomplete_facts_fall_back_to_the_fixed_time(self) -> None:
        for name in (*MOVING, "dirty_bytes_per_s", "memory_bytes", "remaining"):
            self.expect(ESTIMATES_S["migrate_out"], "fixed", **{name: 60})
        self.expect(ESTIMATES_S["migrate_out"], "fixed", remaining_bytes=6, bandwidth_bytes_per_s=0)

    def test_invalid_facts_are_ignored(self) -> None:
        for wrong in INVALID:
            for name in MOVING:
                self.expect(ESTIMATES_S["migrate_out"], "fixed", **{**MOVING, name: wrong})
            for name in ("downtime_s", "dirty_bytes_per_s", "memory_bytes", "vcpu_delta", "expected_s"):
                self.expect(30.0, "formula", **MOVING, **{name: wrong})


class LearnedTests(EstimatorCase):
    def test_learned_time_covers_nine_of_ten_earlier_changes(self) -> None:
        tens = [float(10 * number) for number in range(10, 0, -1)]
        self.expect(90.0, "learned", past_s=tens, configured_s={"migrate_out": 7.0})
        self.expect(28.0, "learned", past_s=PAST)

    def test_too_few_earlier_changes_are_not_used(self) -> None:
        self.expect(ESTIMATES_S["migrate_out"], "fixed", past_s=PAST[1:])
        self.expect(7.0, "configured", past_s=PAST[1:], configured_s={"migrate_out": 7.0})

    def test_only_the_latest_changes_count(self) -> None:
        self.expect(3.0, "learned", past_s=[1000.0] * 50 + [3.0] * PAST_MAX)
        self.expect(1000.0, "learned", past_s=[3.0] * 50 + [1000.0] * 50)
        self.expect(3.0, "learned", past_s=deque([1000.0] * 50 + [3.0] * PAST_MAX))

    def test_invalid_past_durations_are_ignored(self) -> None:
        self.expect(ESTIMATES_S["migrate_out"], "fixed", past_s=[*PAST[1:], *INVALID, 0.0])
        self.expect(28.0, "learned", past_s=[*PAST, *INVALID, 0.0])


class EstimatorPropertyTests(EstimatorCase):
    @examples(400)
    @given(
        st.sampled_from(CHANGE_KINDS),
        all_facts,
        st.lists(anything, max_size=20),
        st.dictionaries(st.sampled_from(CHANGE_KINDS), st.floats(0.001, 3600)),
        st.floats(0.001, 10**6),
    )
    def test_estimate_is_positive_and_capped_for_any_input(
        self, kind: str, facts: Any, past_s: Any, configured_s: Any, max_s: float
    ) -> None:
        found = estimate(kind, facts, past_s, configured_s, max_s)
        self.assertTrue(0 < found.expected_s <= max_s, found)
        self.assertIn(found.basis, ("platform", "formula", "learned", "configured", "fixed"))

    @examples()
    @given(all_facts, st.lists(st.floats(1, 1000), min_size=PAST_MIN, max_size=20), st.floats(1, 1000))
    def test_estimate_covers_at_least_half_of_earlier_changes(
        self, facts: Any, past_s: list[float], max_s: float
    ) -> None:
        found = self.estimate(past_s=past_s, max_s=max_s, **facts)
        enough = sum(length_s <= found.expected_s for length_s in past_s)
        self.assertTrue(2 * enough >= len(past_s) or found.expected_s == max_s, found)

    @examples()
    @given(st.dictionaries(st.sampled_from(list(MOVING)), amounts), lengths, amounts)
    def test_estimate_is_never_below_the_downtime_unless_capped(
        self, facts: Any, past_s: list[float], downtime_s: int
    ) -> None:
        found = self.estimate(past_s=past_s, downtime_s=downtime_s, **facts)
        self.assertGreaterEqual(found.expected_s, min(downtime_s, 3600))

    @examples()
    @given(amounts, amounts, amounts, amounts, st.sampled_from(["remaining_bytes", "dirty_bytes_per_s", "downtime_s"]))
    def test_more_bytes_dirtying_or_downtime_never_shorten_the_estimate(
        self, remaining: int, bandwidth: int, dirty: int, more: int, name: str
    ) -> None:
        assume(bandwidth > 0)
        facts = {"remaining_bytes": remaining, "bandwidth_bytes_per_s": bandwidth, "dirty_bytes_per_s": dirty}
        less = self.estimate(max_s=1e12, **facts)
        longer = self.estimate(max_s=1e12, **{**facts, name: facts.get(name, 0) + more})
        self.assertGreaterEqual(longer.expected_s, less.expected_s)

    @examples()
    @given(amounts, amounts, amounts, amounts)
    def test_higher_bandwidth_never_lengthens_the_estimate(
        self, remaining: int, bandwidth: int, dirty: int, more: int
    ) -> None:
        assume(bandwidth > 0)
        slow, fast = (
            self.estimate(
                max_s=1e12, remaining_bytes=remaining, bandwidth_bytes_per_s=speed, dirty_bytes_per_s=dirty
            ).expected_s
            for speed in (bandwidth, bandwidth + more)
        )
        self.assertLessEqual(fast, slow * (1 + 1e-12))

    @examples()
    @given(st.lists(st.floats(1, 1000), min_size=PAST_MIN, max_size=20), st.integers(0), st.floats(0, 1000))
    def test_longer_earlier_change_never_shortens_the_estimate(
        self, past_s: list[float], index: int, more_s: float
    ) -> None:
        index %= len(past_s)
        longer_s = [*past_s[:index], past_s[index] + more_s, *past_s[index + 1 :]]
        self.assertGreaterEqual(self.estimate(past_s=longer_s).expected_s, self.estimate(past_s=past_s).expected_s)
