"""The limits and the JSON form of the records of absences."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from txvbcast.core.base.inputs import PastAbsence
from txvbcast.wire.absence_sources import parse_source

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
        "stalled_disk": past.stalled_disk,
        "extendable": past.extendable,
        "adopted": past.adopted,
        "series": past.series,
        "catch_up": past.catch_up,
    }


def past_absence_from_json(document: Mapping[str, Any]) -> PastAbsence:
    """Reverse :func:`past_absence_to_json`, for a node of any version.

    :raises msgspec.ValidationError: a field is missing or has the wrong type.
    """
    names = ("announced", "expected", "actual")
    seconds = {f"{name}_s": msgspec.convert(document.get(f"{name}_ms"), float) / 1000 for name in names}
    return past_absence_of({**document, **seconds, "began_unix_s": document.get("began")})


def past_absence_of(fields: Mapping[str, Any]) -> PastAbsence:
    """Return the record with these fields, which any version may have stored.

    :raises msgspec.ValidationError: a field is missing or has the wrong type.
    """
    # A record may lack these flags, which then follow from its other fields. A manual update looks like an extension.
    is_told, was_updated = fields.get("basis") == "told", fields.get("announced_s") != fields.get("expected_s")
    is_stall = is_told and (fields.get("kind"), fields.get("source")) == ("storage", "disk")
    is_adopted = is_told and parse_source(str(fields.get("source"))).has_proxy
    flags = {"stalled_disk": is_stall, "adopted": is_adopted, "extendable": is_stall or (is_told and was_updated)}
    return msgspec.convert({**flags, **fields}, PastAbsence)
