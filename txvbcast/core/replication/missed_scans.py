"""Decide whether the comparison of a database is overdue, and why.

The measure is the number of scans that have not compared all members, rather than the time. The spacing of scans, a
pause and a lost quorum therefore make nothing overdue.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.wire.messages import DatabaseResult, IncompleteScan, SnapshotChecksum
from txvbcast.wire.status import ComparisonStatus, OverdueCause

#: A comparison is overdue after this many incomplete scans. Fewer would report ordinary absences and schema changes.
OVERDUE_SCANS: Final = 3

_REASONS: Final[dict[OverdueCause, str]] = {
    "schema": "the tables, columns or column types differ from the others on {nodes}",
    "scan": "the scan failed or did not run on {nodes}",
    "absent": "an absence or failure prevented the scan on {nodes}",
    "unknown": "the master has reported no cause",
}


def merged(known: DatabaseResult, received: DatabaseResult, reached: int) -> DatabaseResult:
    """Return ``known`` with the scans of both results that lie after its complete one, up to seq ``reached``."""
    counted = range(known.complete_seq + 1, reached + 1)
    seqs = sorted({seq for each in (known, received) for seq in each.scan_seqs or () if seq in counted})
    scans = [scan for scan in (known.incomplete, received.incomplete) if scan and scan.seq in counted]
    # A new master has fewer checksums of the same scan, because a restarted member has lost its own.
    latest = max(scans, key=lambda scan: (scan.seq, -len(scan.absent + scan.unscanned)), default=None)
    return replace(known, scan_seqs=tuple(seqs[-OVERDUE_SCANS - 1 :]) or UNSET, incomplete=latest or UNSET)


def left_out(
    seq: int, latest: Mapping[int, SnapshotChecksum], members: Collection[int], normal: Collection[int]
) -> IncompleteScan:
    """Return the members that the scan at ``seq`` has not compared, given the latest checksum of each."""
    places = {node: each.place for node, each in sorted(latest.items()) if each.seq == seq}
    counts = Counter(places.values())
    usual = max(counts, key=counts.__getitem__, default=None)
    return IncompleteScan(
        seq,
        absent=tuple(node for node in members if node not in places and node not in normal),
        unscanned=tuple(node for node in members if node not in places and node in normal),
        other_schema=tuple(node for node, place in places.items() if place != usual),
    )


def comparison_status(name: str, result: DatabaseResult, is_expected: bool) -> ComparisonStatus:
    """Return the status of a database's comparison, which can be overdue only if it ``is_expected``."""
    causes = _causes(result.incomplete or None) if is_expected and _count_missed(result) >= OVERDUE_SCANS else {}
    reasons = (_REASONS[cause].format(nodes=", ".join(f"node {k}" for k in nodes)) for cause, nodes in causes.items())
    return {"name": name, "complete_seq": result.complete_seq, "overdue": list(causes), "reason": "; ".join(reasons)}


def _count_missed(result: DatabaseResult) -> int:
    """Count the incomplete scans. The latest may still be running, unless the master has reported its end."""
    seqs, ended_seq = result.scan_seqs or (), result.incomplete.seq if result.incomplete else 0
    return sum(seq < max(seqs) or seq <= ended_seq for seq in seqs)


def _causes(scan: IncompleteScan | None) -> dict[OverdueCause, tuple[int, ...]]:
    causes: dict[OverdueCause, tuple[int, ...]] = {}
    if scan is not None:
        causes = {"schema": scan.other_schema, "scan": scan.unscanned, "absent": scan.absent}
    return {cause: nodes for cause, nodes in causes.items() if nodes} or {"unknown": ()}
