"""The expected ends of absences, which nodes exchange on each new link so that all of them report the same one.

The log has only the first estimate of an absence, and no time. A node that learns of an absence from the log, after a
restart or a catch-up, would therefore count from the wrong moment. No decision depends on these reports.
"""

from collections.abc import Iterable
from typing import NamedTuple

from txvbcast.core.replica import Replica
from txvbcast.wire.messages import AbsenceEnd, Standing
from txvbcast.wire.status import MemberStatus


class _Estimate(NamedTuple):
    """An estimate of an absence. A greater one is better: it is newer, or has been delayed less.

    :ivar revision: the revision of the announcement, or -1 if the estimate comes from the log.
    :ivar minus_end_s: the expected end by this node's clock, negated.
    """

    key: tuple[int, int]
    revision: int
    minus_end_s: float
    expected_ms: int


class AbsenceEnds:
    """The best estimate that the peers have reported for each member."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._reported: dict[int, _Estimate] = {}

    def learn(self, ends: Iterable[AbsenceEnd]) -> None:
        """Record the estimates in a peer's Hello. This node may not know of those absences yet."""
        context = self._replica.context
        known = {node_id: each for node_id, each in self._reported.items() if context.is_member(node_id)}
        for end in ends:
            if context.is_member(end.member):
                revision, end_s = -1 if end.revision is None else end.revision, context.now_s + end.remaining_ms / 1000
                estimate = _Estimate((end.incarnation, end.change_id), revision, -end_s, end.expected_ms)
                known[end.member] = max(estimate, known.get(end.member, estimate))
        self._reported = known

    def report(self) -> tuple[AbsenceEnd, ...]:
        """Return the estimates of the inactive members, for this node's Hello."""
        peers = self._replica.peers
        return tuple(self._end_of(node_id) for node_id in peers if peers[node_id].core.standing is Standing.INACTIVE)

    def correct(self, members: Iterable[MemberStatus]) -> None:
        """Put the best estimates into the members' rows of a status."""
        for member in members:
            if member["remaining_ms"] is not None:
                end = self._end_of(member["node_id"])
                member["expected_ms"], member["remaining_ms"] = end.expected_ms, end.remaining_ms

    def _end_of(self, node_id: int) -> AbsenceEnd:
        core = self._replica.peers[node_id].core
        best = _Estimate(core.absence, core.revision, -core.announced_s - core.expected_ms / 1000, core.expected_ms)
        if (reported := self._reported.get(node_id)) and reported.key == best.key:
            best = max(best, reported)
        remaining_ms = min(max(0, round((-best.minus_end_s - self._replica.context.now_s) * 1000)), best.expected_ms)
        revision = None if best.revision < 0 else best.revision
        return AbsenceEnd(node_id, *best.key, revision, best.expected_ms, remaining_ms)
