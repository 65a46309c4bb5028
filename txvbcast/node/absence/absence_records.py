"""The limits and the JSON form of the records of absences."""

from __future__ import annotations

from typing import Final

from txvbcast.core.inputs import PastAbsence

#: Number of absence records kept for operators and the estimator. An absence writes one at its start and one at its
#: end.
ABSENCES_KEPT = 2000
#: The ``outcome`` of a stored record that stands for an unannounced pause.
UNANNOUNCED: Final = "unannounced"
#: Number of such records that are kept besides those of absences.
PAUSES_KEPT = 1000


def past_absence_to_json(past: PastAbsence) -> dict[str, object]:
    """Return a completed absence as a JSON object. Durations are in milliseconds, and ``began`` is in Unix seconds."""
    return {
        "member": past.member,
        "kind": past.kind,
        "source": past.source,
        "began": past.began_unix_s,
        "announced_ms": round(past.announced_s * 1000),
        "expected_ms": round(past.expected_s * 1000),
        "actual_ms": round(past.actual_s * 1000),
        "basis": past.basis,
        "confirmed": past.confirmed,
        "unsafe": past.unsafe,
        "outcome": past.outcome,
    }
