"""Shrink the capacities of queues, tables and batches, so that a short run reaches the code at their limits.

The idea is FoundationDB's randomized knobs. The capacities are constants, so all nodes of a run have the same ones.
``tests/sim/test_capacities.py`` requires that each new constant is either listed here, or exempted there. Read
such a constant where it is used, and not as a default argument.
"""

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from importlib import import_module
from random import Random
from typing import Final

from tests.simulation.machines.custom_managers import OWN_PACKAGES

#: The small values of the capacities that only divide work. Any run can have them.
BATCHES: Final = {
    "core.queue.fetch_sources.SPARED_ENTRIES": (2, 10),
    "core.replication.follower.SKIPPED_BYTES": (1, 200),
    "kv.deadline_queue._SLACK": (0, 1),
    "kv.dirty_keys.STEP_KEYS": (1, 3),
    "kv.event_index.SEGMENT_EVENTS": (4, 16),
    "kv.executor.STEP_KEYS": (1, 30),
    "kv.history.PART_CHANGES": (2, 8),
    "kv.history.STEP_PARTS": (1, 2),
    "kv.key_index.LEAF_KEYS": (4, 8),
    "kv.lease_deadlines.MESSAGE_LEASES_MAX": (1, 2),
    "kv.lease_requests.REPEATED_MAX": (1, 2),
    "kv.lease_term.BATCH_MAX": (1, 2),
    "kv.past.CACHED_EVENTS": (1, 3),
    "kv.past.STEP_EVENTS": (1, 3),
    "kv.past_cache.REVISIONS_MAX": (1, 2),
    "kv.range_index.STEP_LOOKUPS": (4, 8),
    "kv.service.KEYS_AT_ONCE": (1, 2),
    "kv.service.LEASES_AT_ONCE": (1, 2),
    "kv.sorted_keys.RUN_KEYS": (2, 4),
    "kv.staging.STEP_KEYS": (1, 3),
    "kv.watches.cursor.CHANGES_AT_ONCE": (2, 10),
    "kv.watches.cursor.MERGED_BYTES": (100, 500),
    "kv.watches.cursor.SHARED_BYTES_MAX": (1, 3000),
    "kv.watches.cursor.UNSORTED_EVENTS": (1, 4),
    "kv.watches.delivery.TURN_WORK": (1, 50),
    "kv.watches.engine.BATCHES_PER_TURN": (1, 2),
    "kv.watches.engine.CHEAP_WORK": (1, 30),
    "kv.watches.engine.EVENTS_PER_TURN": (1, 50),
    "kv.watches.engine.HURRY_WORK": (1, 30),
    "kv.watches.engine.HURRY_WORK_MAX": (10, 300),
    "kv.watches.engine.QUIET_CHANGES": (3, 20),
    "kv.watches.event_buffer.EVENTS_MAX": (4, 30),
    "node.apply.backlog.SLICE_BYTES": (1, 1000),
    "node.event_log.EVENTS_KEPT": (3, 20),
    "node.formats.row_sample.STRIDE_BYTES": (50, 1000),
    "node.formats.shared_rows.STEP_ROWS": (1, 4),
    "node.managers.dedup.PAYLOADS_BYTES_MAX": (1, 500),
    "node.managers.dedup.ROW_RESULTS": (1, 5),
    "node.managers.dedup_fingerprints.STEP_ROWS": (1, 2),
    "node.managers.row_checksums.BATCHES_MAX": (1, 2),
    "node.managers.row_checksums.STEP_BYTES": (1, 2000),
    "node.snapshots.block_checksums.BLOCK_BYTES": (512, 4096),
    "runtime.pacer.WORK_PER_TURN": (10, 100),
}
#: The small values of the capacities at which a node rejects, drops or delays work. A run that judges the time of
#: requests, or requires them all to succeed, must not have them.
LIMITS: Final = {
    "core.absences.proxy_announcements.END_REQUESTS_MAX": (1, 2),
    "core.base.apply_progress.FETCH_BYTES_MAX": (1000, 10_000),
    "core.base.journal.RUNS_MAX": (1, 3),
    "core.base.journal.UNWRITTEN_BYTES_MAX": (3000, 30_000),
    "core.base.journal.WAITING_MAX": (2, 8),
    "core.base.journal.WRITES_MAX": (4, 16),
    "core.heartbeats.LAGS_MAX": (1, 2),
    "core.heartbeats.SATURATED_MAX": (1, 2),
    "core.queue.catchup.CANCELLED_READS_MAX": (1, 2),
    "core.queue.catchup.UNWRITTEN_STREAM_BYTES": (1, 2000),
    "core.queue.catchup.WINDOW_BYTES": (200, 2000),
    "core.queue.streams.IN_FLIGHT_RESPONSES_MAX": (1, 3),
    "core.queue.streams.READ_BYTES_MAX": (500, 5000),
    "core.queue.streams.RESPONSE_BYTES_MAX": (1000, 4000),
    "core.replication.checksums.GROUPS_MAX": (1, 2),
    "core.replication.checksums.REMEMBERED": (1, 2),
    "core.replication.follower.AHEAD_MAX": (1, 4),
    "core.terms.master_term.NOTIFY_BYTES_MAX": (1, 100),
    "core.transactions.admission.OVERLOAD_PENDING_MIN": (2, 8),
    "core.transactions.attempts.ENDED_MAX": (1, 4),
    "core.transactions.participant.LAGGING_BYTES_MAX": (1, 1000),
    "core.transactions.participant.LAGGING_FLIGHTS_MAX": (1, 4),
    "core.transactions.pending_aborts.INQUIRIES_MAX": (1, 3),
    "core.transactions.pending_aborts.WAITING_FOR_ATTEMPTS_MAX": (1, 2),
    "kv.lease_requests.QUEUED_MAX": (1, 3),
    "node.databases.database_calls.CALLS_MAX": (2, 8),
    "node.managers.manager_snapshots.FAILURES_MAX": (1, 2),
    "node.snapshots.merged_rows.READ_BYTES": (1000, 8000),
    "node.snapshots.snapshot_merge.CHECK_BYTES": (1, 5000),
    "node.snapshots.snapshot_merge.SLACK_BYTES": (500, 5000),
    "node.snapshots.snapshot_storage.WRITE_BYTES": (4096, 16_384),
    "node.snapshots.snapshot_transfer.CHUNK_BYTES": (2000, 10_000),
    "node.snapshots.snapshot_transfer.SYNC_BYTES": (1, 10_000),
    "node.submissions.RESULTS_BYTES_MAX": (30, 200),
    # A new entry goes last, so that each seed keeps its other values.
    "core.transactions.rival_queues.CALM_FLIGHTS": (1, 2),
    "core.transactions.rival_queues.CANDIDATES_MAX": (4, 8),
    "core.transactions.rival_queues.PRIORITIES_MAX": (1, 2),
    "node.managers.resource_managers.PASSED_MAX": (1, 2),
    "core.transactions.queue_forwarding.FORWARDED_MAX": (2, 8),
    "core.transactions.keyed_queue.MOVES_MAX": (1, 2),
}
#: A run shrinks one of these fractions of the capacities.
SHARES: Final = (0.0, 0.3, 0.6, 0.9)


def draw(random: Random, values: Mapping[str, Sequence[int]]) -> dict[str, int]:
    """Draw small values for some of the capacities in :data:`BATCHES` or :data:`LIMITS`."""
    share = random.choice(SHARES)
    return {path: random.choice(values[path]) for path in values if random.random() < share}


@contextmanager
def shrunk(capacities: Mapping[str, float]) -> Iterator[None]:
    """Set constants for the duration of a ``with`` block, also in the modules that have imported them by name."""
    modules = [module for name, module in list(sys.modules.items()) if name.startswith(OWN_PACKAGES)]
    with ExitStack() as stack:
        for path, value in capacities.items():
            source, _, name = path.rpartition(".")
            usual = getattr(owner := import_module(f"txvbcast.{source}"), name)
            for module in {owner, *(each for each in modules if vars(each).get(name) is usual)}:
                stack.callback(setattr, module, name, usual)
                setattr(module, name, value)
        yield
