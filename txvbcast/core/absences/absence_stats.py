"""Absence statistics for ``status``, ``doctor`` and metrics: counts, and the accuracy of the estimates."""

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import cast

import attrs
from msgspec.structs import replace

from txvbcast.core.base.inputs import PastAbsence
from txvbcast.core.node_states.estimator import PAST_MAX, QUANTILE
from txvbcast.wire.status import AbsenceCounters

#: Number of (kind, source) pairs counted separately. Further sources are counted under ``OTHERS``. Callers choose the
#: sources, and each pair becomes a set of metrics, so their number needs a limit. The value is a rough choice.
PAIRS_MAX = 200
OTHERS = "others"

#: Outcomes that indicate how long a change takes. For an overdue change the recorded duration is a lower bound.
_INFORMATIVE = ("done", "overdue")

#: A proxy ends an announcement within this time after it has made the one that replaces it.
_REPLACED_WITHIN_S = 1.0


@attrs.frozen
class Prediction:
    """Statistics on the accuracy of duration estimates, for recent absences of one kind and source.

    :ivar count: the number of done or overdue absences considered, at most ``PAST_MAX``.
    :ivar overdue: how many of them timed out because their end was not reported.
    :ivar ratio: the median of the actual duration divided by the first estimate.
    :ivar within_announced: the fraction that ended within the first estimate.
    :ivar within_believed: the fraction that ended within the last estimate times ``inactivity.margin``, and so before
        the member would have been marked failed.
    :ivar needed_ms: the estimate that would have covered 90% of the absences.
    :ivar needed_margin: the ``inactivity.margin`` that would have covered 90% of the absences.
    :ivar basis: the method that produced the latest estimate; see :mod:`txvbcast.core.node_states.estimator`.
    :ivar extendable: whether any of the absences was extendable, which an explicit duration would prevent.
    :ivar adopted: whether another node has announced them, and so has chosen their durations.
    """

    kind: str
    source: str
    count: int
    overdue: int
    ratio: float
    within_announced: float
    within_believed: float
    needed_ms: int
    needed_margin: float
    basis: str
    extendable: bool = False
    adopted: bool = False


def join_steps(records: Iterable[PastAbsence]) -> list[PastAbsence]:
    """Replace the steps in which a proxy has announced one operation by one record.

    A step that no job has announced has a series of its own, and a stored record may have none. It is recognized
    because it begins just before the previous one ends.
    """
    joined: list[PastAbsence] = []
    by_series: dict[tuple[str, str], int] = {}
    latest: dict[tuple[str, str], int] = {}
    for step in records:
        if not step.adopted:
            joined.append(step)
            continue
        at = by_series.get((step.source, step.series)) if step.series else None
        before = latest.get((step.source, step.kind))
        if at is None and before is not None and 0 <= _end_s(joined[before]) - step.began_unix_s <= _REPLACED_WITHIN_S:
            at = before
        if at is None:
            at = len(joined)
            joined.append(step)
        else:
            joined[at] = _continued(joined[at], step)
        by_series[step.source, step.series] = latest[step.source, step.kind] = at
    return joined


def _end_s(record: PastAbsence) -> float:
    return record.began_unix_s + record.actual_s + 0.001  # JSON has whole milliseconds


def _continued(first: PastAbsence, step: PastAbsence) -> PastAbsence:
    before_s = max(0.0, step.began_unix_s - first.began_unix_s)
    return replace(
        first,
        expected_s=before_s + step.expected_s,
        actual_s=before_s + step.actual_s,
        unsafe=first.unsafe or step.unsafe,
        outcome=step.outcome,
        extendable=True,
    )


def count_pauses(records: Iterable[PastAbsence]) -> int:
    """Return the number of announced pauses in one member's records.

    Adopted absences of one kind that overlap count once, because a job that loses its proxy continues with another.
    """
    count, until_s = 0, dict[str, float]()
    for each in sorted(join_steps(records), key=lambda each: each.began_unix_s):
        if each.outcome in _INFORMATIVE and not each.stalled_disk:
            covered_s = until_s.get(each.kind, -math.inf)
            count += each.began_unix_s > covered_s
            if each.adopted:
                until_s[each.kind] = max(covered_s, _end_s(each))
    return count


def predictions(records: Iterable[PastAbsence], margin: float) -> list[Prediction]:
    """Return one :class:`Prediction` per kind and source in ``records``, in alphabetical order.

    :param records: past absences, oldest first.
    :param margin: the value of ``inactivity.margin``.
    """
    pairs: dict[tuple[str, str], list[PastAbsence]] = {}
    for record in join_steps(records):
        # Records are read from disk, so guard against a division by zero.
        if record.outcome in _INFORMATIVE and record.announced_s > 0 and record.expected_s > 0:
            pairs.setdefault((record.kind, record.source), []).append(record)
    return [_prediction(pair, of_pair[-PAST_MAX:], margin) for pair, of_pair in sorted(pairs.items())]


def _prediction(pair: tuple[str, str], records: Sequence[PastAbsence], margin: float) -> Prediction:
    done = [record for record in records if record.outcome == "done"]
    return Prediction(
        kind=pair[0],
        source=pair[1],
        count=len(records),
        overdue=len(records) - len(done),
        ratio=round(statistics.median(record.actual_s / record.announced_s for record in records), 3),
        within_announced=round(sum(record.actual_s <= record.announced_s for record in done) / len(records), 3),
        within_believed=round(sum(record.actual_s <= margin * record.expected_s for record in done) / len(records), 3),
        needed_ms=round(_high(record.actual_s for record in records) * 1000),
        needed_margin=round(_high(record.actual_s / record.expected_s for record in records), 3),
        basis=records[-1].basis,
        extendable=any(record.extendable for record in records),
        adopted=any(record.adopted for record in records),
    )


def _high(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return ordered[math.ceil(QUANTILE * len(ordered)) - 1]


@attrs.define
class Counter:
    """Counters for completed absences of one kind and source, since the node started.

    :ivar ended: all such absences.
    :ivar confirmed: absences that the cluster confirmed.
    :ivar unsafe: absences that the cluster reported as unsafe.
    :ivar overdue: absences whose end was not reported in time.
    :ivar announced_s_total: the sum of the first estimates.
    :ivar actual_s_total: the sum of the actual durations.
    """

    kind: str
    source: str
    ended: int = 0
    confirmed: int = 0
    unsafe: int = 0
    overdue: int = 0
    announced_s_total: float = 0.0
    actual_s_total: float = 0.0

    def count(self, record: PastAbsence) -> None:
        """Count an absence that has ended."""
        self.ended += 1
        self.confirmed += record.confirmed
        self.unsafe += bool(record.unsafe)
        self.overdue += record.outcome == "overdue"
        self.announced_s_total += record.announced_s
        self.actual_s_total += record.actual_s


@attrs.define
class Counters:
    """Counters of the absences that have ended since the node started, by kind and source."""

    _pairs: dict[tuple[str, str], Counter] = attrs.field(factory=dict)

    def count(self, record: PastAbsence) -> None:
        """Count an absence that has ended."""
        pair = (record.kind, record.source)
        if pair not in self._pairs and len(self._pairs) >= PAIRS_MAX:
            pair = (record.kind, OTHERS)
        self._pairs.setdefault(pair, Counter(*pair)).count(record)

    def documents(self) -> list[AbsenceCounters]:
        """Return the counters as JSON objects, sorted by kind and source."""
        return [cast(AbsenceCounters, attrs.asdict(counter)) for _, counter in sorted(self._pairs.items())]
