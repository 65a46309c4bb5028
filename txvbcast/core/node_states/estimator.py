"""Estimate how long a VM change, such as a live migration, will take (the patent's timeout calculation module).

An estimate comes from the platform, from a formula over reported details such as memory size and bandwidth, from the
durations of earlier changes, or from a fixed time per kind of change. See ``docs/adapters/estimates.md``.
"""

import math
from collections.abc import Mapping, Sequence

import attrs

from txvbcast.config.settings import ESTIMATES_S

#: Lower limit of a reported, computed or learned estimate. Adapters cannot resolve less than their poll interval.
LEAST_S = 1.0

#: Minimum number of earlier changes needed to learn from. With fewer, a few quick ones would replace a safe default.
PAST_MIN = 5
#: Maximum number of recent changes considered, so that the estimate follows a guest that grows. Both numbers are rough
#: choices.
PAST_MAX = 100
#: The fraction of earlier changes that a learned estimate would have covered. It is high because a short estimate makes
#: an absence overdue, whereas a long one only delays the detection of a failure. The maximum would follow a single
#: outlier.
QUANTILE = 0.9

#: Assumed maximum number of passes over memory that the guest keeps dirtying. After that, the hypervisor throttles the
#: guest, switches to post-copy, or gives up. Assuming ``inactivity.max`` instead would hide a crash for that long.
PASSES_MAX = 10.0

#: Kinds that copy the guest's whole memory.
_COPYING = frozenset(("migrate_out", "migrate_in", "snapshot", "suspend"))

#: For kinds whose duration grows with the memory or CPUs added or removed: the name of the reported value that gives
#: the amount, and the seconds per unit to add to the fixed time. The seconds are conservative assumptions.
_GROWING: Mapping[str, tuple[str, float]] = {
    "memory": ("memory_delta_bytes", 1.0 / 2**30),
    "vcpu": ("vcpu_delta", 0.2),
}

#: Numbers of a larger magnitude (an exabyte, or an exabyte per second) are ignored as implausible.
_NUMBER_MAX = 10**18


@attrs.frozen
class Estimate:
    """The expected remaining duration of a VM change.

    :ivar basis: the source of the estimate: ``platform`` (reported by the platform), ``formula`` (computed from details
        such as memory size), ``learned`` (from earlier changes), ``configured`` (set in the configuration file),
        ``fixed`` (the built-in default for this kind of change), or ``told`` (specified by the caller).
    """

    expected_s: float
    basis: str


def estimate(
    kind: str,
    facts: Mapping[str, object],
    past_s: Sequence[float],
    configured_s: Mapping[str, float],
    max_s: float,
) -> Estimate:
    """Estimate the remaining duration of a change of ``kind``, up to ``max_s``.

    The order of preference is: the platform's estimate, a formula over ``facts``, the learned duration, the configured
    duration, the fixed duration. The first two are skipped if more than half of the earlier changes took longer. If an
    estimate is too short, the member is marked failed. If it is too long, a crash is merely detected later. The result
    is raised to the known downtime if that is longer.

    :param facts: see :data:`txvbcast.interfaces.FACTS`. Invalid values are ignored and never raise.
    :param past_s: the durations of earlier changes of this kind and source, oldest first. For a change in progress, the
        remaining durations of those that lasted longer than it has so far.
    """
    past = sorted(length_s for length_s in map(_number, tuple(past_s)[-PAST_MAX:]) if length_s)
    learned_s = _quantile(past, QUANTILE) if len(past) >= PAST_MIN else None
    least_s = _quantile(past, 0.5) if learned_s is not None else 0.0
    fixed = Estimate(configured_s[kind], "configured") if kind in configured_s else Estimate(ESTIMATES_S[kind], "fixed")
    platform_s = _number(facts.get("expected_s"))
    computed_s = _formula_s(kind, facts, learned_s, fixed.expected_s)
    if platform_s and platform_s >= least_s:
        best = Estimate(max(platform_s, LEAST_S), "platform")
    elif computed_s is not None and computed_s >= least_s:
        best = Estimate(max(computed_s, LEAST_S), "formula")
    elif learned_s is not None:
        best = Estimate(max(learned_s, LEAST_S), "learned")
    else:
        best = fixed
    downtime_s = _number(facts.get("downtime_s")) or 0.0
    if downtime_s > best.expected_s:
        best = Estimate(downtime_s, "formula")
    return Estimate(min(best.expected_s, max_s), best.basis)


def _formula_s(kind: str, facts: Mapping[str, object], learned_s: float | None, fixed_s: float) -> float | None:
    transfer_s = _transfer_s(kind, facts, learned_s)
    if transfer_s is not None or kind not in _GROWING:
        return transfer_s
    fact, unit_s = _GROWING[kind]
    delta = _number(facts.get(fact), least=-_NUMBER_MAX)
    return fixed_s + abs(delta) * unit_s if delta else None


def _transfer_s(kind: str, facts: Mapping[str, object], learned_s: float | None) -> float | None:
    """Return the time to copy the remaining bytes, including the memory that the guest dirties meanwhile.

    The passes form a geometric series whose ratio is the dirty rate over the bandwidth. If the series does not
    converge, the platform decides when to stop. In that case, return None so that the learned duration is used, unless
    a single pass takes longer.
    """
    remaining = _number(facts.get("remaining_bytes"))
    if remaining is None and kind in _COPYING:
        remaining = _number(facts.get("memory_bytes"))
    bandwidth = _number(facts.get("bandwidth_bytes_per_s"))
    if remaining is None or not bandwidth:
        return None
    pass_s = remaining / bandwidth
    spare = bandwidth - (_number(facts.get("dirty_bytes_per_s")) or 0.0)
    passes = bandwidth / spare if spare > 0 else math.inf
    if passes < PASSES_MAX:
        return pass_s * passes
    if learned_s is None:
        return pass_s * PASSES_MAX
    return pass_s if pass_s > learned_s else None


def _quantile(ordered: Sequence[float], fraction: float) -> float:
    return ordered[math.ceil(fraction * len(ordered)) - 1]


def _number(value: object, least: float = 0.0) -> float | None:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not least <= value <= _NUMBER_MAX:
        return None  # input from adapters and operators may be invalid; NaN fails the range check
    return float(value)
