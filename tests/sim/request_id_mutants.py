"""The mutants of request IDs. Importing this module registers them with those of ``mutants.py``."""

from collections.abc import Iterator
from typing import Any

import attrs
from msgspec import UNSET
from msgspec.structs import replace

from tests.sim.mutants import SNAPSHOTS, bookings, mutant, replaced
from txvbcast.core.base import journal
from txvbcast.core.transactions import coordinator
from txvbcast.node.managers.dedup import DedupTable
from txvbcast.node.managers.dedup_forecast import DedupForecast
from txvbcast.wire.messages import Flight, Label

FINGERPRINTS, GROUPS, LABELS = "few sessions and many fingerprints", "groups with few sessions", "many labels"

#: The fault profiles of these mutants, by name. CI must find all of them.
REQUEST_ID_PROFILES = {
    FINGERPRINTS: bookings(
        "paused", "one_announces", payment_rate=8.0, dedup_sessions=3, dedup_results=12, dedup_fingerprints=200
    ),
    GROUPS: bookings(
        "paused",
        "one_announces",
        group_commit=True,
        payment_rate=20.0,
        seat_vote_s=0.03,
        dedup_sessions=3,
        dedup_results=6,
        dedup_fingerprints=4,
    ),
    LABELS: attrs.evolve(SNAPSHOTS, seconds=3.0, rate=100.0, flights=1),
}


@mutant(53, 57, profile=FINGERPRINTS)
def numbered_id_leaves_no_fingerprint() -> Iterator[None]:
    """A chosen ID with a number counts as new as soon as its session is forgotten."""
    with replaced(DedupTable, "_trace", lambda self, request, rm, payload: None):
        yield


@mutant(53, 57, profile=FINGERPRINTS)
def chosen_id_is_proposed_as_generated() -> Iterator[None]:
    """A coordinator never marks the IDs that a caller has chosen."""

    def unmarked(labels: tuple[Label, ...], **fields: Any) -> Flight:
        return Flight(labels=tuple(replace(label, chosen=UNSET) for label in labels), **fields)

    with replaced(coordinator, "Flight", unmarked):
        yield


@mutant(53, 57, profile=FINGERPRINTS)
def generated_id_counts_as_traced() -> Iterator[None]:
    """A generated ID that a caller resubmits or settles counts as new because it has no fingerprint."""
    with replaced(DedupTable, "_is_traced_after", lambda self, name, seq: True):
        yield


@mutant(59, 53, 4, profile=GROUPS)
def forecast_ignores_evicted_sessions() -> Iterator[None]:
    """A group holds a request that an eviction before its entry makes a possible duplicate."""
    with replaced(DedupForecast, "_evict", lambda self: True):
        yield


@mutant(46, profile=LABELS)
def labels_postpone_snapshots() -> Iterator[None]:
    """Only payloads count towards the next snapshot."""
    with replaced(journal, "label_bytes", lambda entry: 0):
        yield
