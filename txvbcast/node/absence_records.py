"""The record of an absence, from its announcement to its end and beyond."""

from __future__ import annotations

import attrs
from twisted.internet.defer import Deferred

from txvbcast.core.inputs import PastAbsence
from txvbcast.runtime.clock import Timer

#: Records of absences that are kept for people and for the estimator: one when each begins, one when it is over.
ABSENCES_KEPT = 2000


@attrs.frozen
class ChangeReceipt:
    """The answer to :meth:`txvbcast.node.absences.Absences.begin`.

    :ivar unsafe: why the cluster cannot afford this absence; empty when it can, or did not say.
    """

    change_id: int
    expected_s: float
    confirmed: bool
    unsafe: str


@attrs.define(eq=False)
class ChangeRecord:
    """A change that this node has announced; times of the monotonic clock but ``began_unix_s``.

    :ivar member: whom it makes absent: this node, or another of which a third party spoke here.
    :ivar announced_s: the first estimate; expected_s: the latest, both from the beginning on.
    :ivar basis: what the latest estimate rests on.
    :ivar name: by which all nodes know the absence.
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
        """The record for people and programs: milliseconds, and unix seconds."""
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
        """What is kept of it in the store."""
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


def past_document(past: PastAbsence) -> dict[str, object]:
    """The record of an absence for people and programs: milliseconds, and unix seconds."""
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
