"""Records of absences, both in progress and completed."""

from __future__ import annotations

import attrs
from twisted.internet.defer import Deferred

from txvbcast.core.inputs import PastAbsence
from txvbcast.runtime.clock import Timer

#: Number of absence records kept for operators and the estimator. An absence writes one at its start and one at its
#: end.
ABSENCES_KEPT = 2000
#: The ``outcome`` of a stored record that stands for an unannounced pause.
UNANNOUNCED = "unannounced"
#: Number of such records that are kept besides those of absences.
PAUSES_KEPT = 1000


@attrs.frozen
class ChangeReceipt:
    """The cluster's response to an announced VM change, as returned by ``Absences.begin``.

    :ivar unsafe: why the cluster cannot tolerate this absence; empty if the absence is safe, or if the cluster did not
        respond.
    """

    change_id: int
    expected_s: float
    confirmed: bool
    unsafe: str


@attrs.define(eq=False)
class ChangeRecord:
    """A VM change that this node has announced. All times except ``began_unix_s`` use the monotonic clock.

    :ivar member: the absent member: this node, or another one in the case of a proxy announcement.
    :ivar announced_s: the first estimate of the total duration.
    :ivar expected_s: the latest estimate of the total duration.
    :ivar basis: the method that produced the latest estimate.
    :ivar name: the cluster-wide name of the absence.
    """

    change_id: int
    member: int
    kind: str
    source: str
    announced_s: float
    expected_s: float
    basis: str
    began_s: float
    began_unix_s: float
    name: str = ""
    confirmed: bool = False
    unsafe: str = ""
    outcome: str | None = None
    actual_s: float | None = None
    waiting: Deferred[ChangeReceipt] | None = None
    timeout: Timer | None = None

    def to_json(self, now_s: float) -> dict[str, object]:
        """Return the record as a JSON object. Durations are in milliseconds, and ``began`` is in Unix seconds."""
        elapsed_s = now_s - self.began_s if self.actual_s is None else self.actual_s
        return {
            "change_id": self.change_id,
            "member": self.member,
            "kind": self.kind,
            "source": self.source,
            "announced_ms": round(self.announced_s * 1000),
            "expected_ms": round(self.expected_s * 1000),
            "basis": self.basis,
            "began": self.began_unix_s,
            "elapsed_ms": round(elapsed_s * 1000),
            "confirmed": self.confirmed,
            "unsafe": self.unsafe,
            "outcome": self.outcome,
            "actual_ms": None if self.actual_s is None else round(self.actual_s * 1000),
        }

    def past(self) -> PastAbsence:
        """Return the record in the form that the store persists."""
        return PastAbsence(
            member=self.member,
            kind=self.kind,
            source=self.source,
            began_unix_s=self.began_unix_s,
            announced_s=self.announced_s,
            expected_s=self.expected_s,
            actual_s=self.actual_s or 0.0,
            basis=self.basis,
            confirmed=self.confirmed,
            unsafe=self.unsafe,
            outcome=self.outcome or "",
        )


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
