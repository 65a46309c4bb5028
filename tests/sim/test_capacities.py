"""Random runs shrink the capacities of ``core/``, ``node/`` and ``kv/``, and no new capacity is forgotten."""

import ast
from collections import Counter
from functools import cache
from importlib import import_module

import attrs
from twisted.trial import unittest

from tests import ROOT
from tests.sim.mutants import QUIET
from tests.simulation.checks import bounds
from tests.simulation.machines.capacities import BATCHES, LIMITS, shrunk
from tests.simulation.options import ROTATION, Options
from tests.simulation.swarm import Swarm
from txvbcast.core.replication import follower
from txvbcast.sim.observer import SimObserver

#: The endings of the names of durations and feature levels, which are no capacities.
OTHER_ENDINGS = ("_S", "_MS", "_US", "_LEVEL", "_INTERVALS", "_POLLS", "_POLLS_MAX", "_TIMEOUTS", "_TIMEOUTS_MAX")
#: The other whole numbers that no run changes, by the reason. A line has a module and some of its constants.
EXEMPT = {
    "It is part of a format, or decides the result of a log entry.": """
        core.absences.proxy_announcements REVISION
        core.base.epochs _NODE_BITS
        core.base.gaps BLIND_GAP
        core.base.hash_chain NO_HASH
        core.base.journal BOOTSTRAP_SEQ INCARNATION_BITS LABEL_BYTES
        core.base.level_rules HOLD_MIN
        core.node_states.vm_changes IDS_PER_START ID_RANGES STARTS_PER_DISK
        core.terms.master_term ALL_MEMBERS
        core.transactions.coordinator NONCE_MAX
        core.transactions.forward_session GAP_MAX NUMBER_MAX
        kv.executor COMPARED_KEYS_MAX COPIED_BYTES_MAX
        kv.limits ALARMS_MAX
        kv.revision_jump REVISION_JUMP SMALL_REVISION_LIMIT
        kv.rewrites ALL_KINDS DELETES PUTS
        kv.validation _NIL
        node.formats.backup_format VERSION
        node.formats.snapshot_format FRAME_BYTES FRAME_BYTES_MAX FRAME_ROWS VERSION
        node.managers.dedup FORWARD_SESSIONS_MAX
        node.managers.dedup_eviction LARGE_DIVISOR
        node.managers.dedup_fingerprints SETTLED_MARK _BUCKET_SHIFT _HASH_BYTES _ROW_FINGERPRINTS _ROW_MASK
    """,
    "It is a factor or count of a protocol timeout, or of a measurement.": """
        core.absences.proxy_announcements REPEATS_MAX
        core.elections.health SHARED_LAG_FACTOR
        core.elections.starvation EXTRA_DELAYS
        core.node_states.estimator PAST_MIN _NUMBER_MAX
        core.node_states.liveness TICKS_PER_HEARTBEAT
        core.queue.streams IDLE_ROUND_TRIPS RATE_PERIOD_ROUND_TRIPS
        core.terms.claim_backoff DISK_FACTOR
        core.terms.mandate PROBATION_MS_FIRST PROBATION_MS_MAX
        core.terms.pace ROUNDS_KEPT ROUND_STEPS_MAX
        core.transactions.admission STALL_WAITS
        core.transactions.retries _STEPS
        node.absence.pause_history RECENT_DAYS
        node.absence.shedding SEVERE_SAMPLES
        node.corruption_check REST_HEARTBEATS REST_TIMES
        node.link_monitor BACKLOG_BYTES_MIN CONGESTED_FACTOR POLLS_PER_TIMEOUT RESPONSE_ROUND_TRIPS SILENT_RESPONSES
        node.progress HALT_AFTER REPORT_AFTER
        node.slowness KEPT_SAMPLES PACKET_BYTES QUIET_PACKETS SLOW_SAMPLES_MIN
    """,
    "It is an estimate of a size or a cost, or a ratio between two of them.": """
        core.base.journal ENTRY_MEMORY_BYTES TRANSACTION_MEMORY_BYTES
        core.queue.streams ENTRY_OVERHEAD_BYTES RESPONSES_PER_WINDOW
        core.replication.compaction ENTRY_BYTES OVERDUE_TIMES ROW_BYTES SERVED_TIMES
        core.replication.database_results SPARE_BYTES
        core.transactions.queued_submission INSTANCES_BYTES ITEM_OVERHEAD_BYTES LABEL_OVERHEAD_BYTES
        kv.executor LEASE_KEYS RANGE_KEYS
        kv.history CHANGE_BYTES
        kv.lease_term COMMAND_BYTES LEASE_BYTES
        kv.manager ROW_BYTES
        kv.past UPDATE_STEPS
        kv.past_cache INDEX_KEY_BYTES
        kv.pinned_ranges VALUE_OVERHEAD_BYTES
        kv.sorted_keys ADDING_COST BLOCKS_PER_RUN SCATTERED_COST
        kv.watches.cursor EVENT_BYTES MARKUP_BYTES SEARCH_EVENTS
        kv.watches.delivery BYTES_PER_WORK ENCODE_WORK
        node.apply.backlog EFFECT_BYTES TRANSACTION_BYTES
        node.managers.dedup _OBJECT_BYTES
        node.managers.row_checksums ROW_BYTES
        node.snapshots.free_space RESERVE_TIMES
        node.snapshots.snapshot_merge MERGE_TIMES
    """,
    "An option of the run replaces it: window, history_changes, or the backlog_bytes of its databases.": """
        core.base.apply_progress BACKLOG_BYTES_MAX
        core.queue.catchup WINDOW_ENTRIES
        kv.history CHANGES
    """,
    "It limits the size of something whose count is drawn, and takes the same branch.": """
        core.queue.streams IN_FLIGHT_BYTES_INITIAL IN_FLIGHT_BYTES_MAX IN_FLIGHT_BYTES_MIN
        kv.history BYTES_MAX PART_BYTES
        kv.past_cache BYTES_MAX
        kv.watches.cursor BYTES_AT_ONCE
        kv.watches.event_buffer BYTES_MAX
    """,
    "Beyond it, a promise is weaker by design, and the checks would have to excuse their own subject.": """
        core.base.journal EPOCH_ENDS
        core.base.membership_table NAMES_KEPT
        core.disks.disk_identity UNTRUSTED_MAX
        core.disks.known_disks DISKS_MAX
        core.node_states.vm_changes OVERTAKEN_MAX
        core.transactions.routing EXTERNAL_FLIGHTS_MAX
        kv.lessor CARRIED_MESSAGES_MAX
        node.managers.manager_calls INTERNAL_CALLS_MAX
        node.managers.manager_snapshots UNSAVED_TRANSACTIONS_MAX
    """,
    "It limits a report or a string, on which no check depends.": """
        core.absences.absence_stats PAIRS_MAX
        core.queue.catchup REASON_CHARS_MAX
        core.replication.database_results DATABASES_MAX
        core.replication.missed_scans OVERDUE_SCANS
        core.replication.plain_results MANAGERS_MAX RESULTS_PER_BEAT
        kv.lessor KEYS_NAMED
        node.absence.absence_records ABSENCES_KEPT PAUSES_KEPT
        node.absence.pause_history STORED_PER_DAY_MAX
        node.managers.manager_votes REASON_CHARS_MAX
        node.queries REASON_CHARS_MAX
        node.receive_lag MARKS_MAX
    """,
    "It limits the samples of the estimator, and simulated absences state their duration.": """
        core.base.context PAIRS_KEPT PAST_KEPT
        core.node_states.estimator PAST_MAX
    """,
    "Beyond it, a client gets another documented response, which the simulated clients do not model.": """
        core.absences.proxy_announcements OWNERS_MAX
        kv.reader KEYS_MAX VALUES_BYTES_MAX
        node.absence.absences UNFINISHED_MAX
        node.queries PENDING_BYTES_MAX PENDING_MAX RESULT_BYTES_MAX
    """,
    "No simulated client pages or streams a range. tests/api/native/test_listings.py uses small values instead.": """
        kv.paged_listings LISTINGS_MAX
        kv.pinned_ranges BLOCK_KEYS KEPT_BYTES_MAX STEP_KEYS
    """,
    "Only real sockets or processes reach it, and the simulator has neither.": """
        node.peer_traffic UNANSWERED_MAX
        node.processes.command_launcher LOCK_DESCRIPTOR UMASK
        node.processes.command_process PRINTED_BYTES_MAX READ_BYTES_MAX VARIABLE_CHARS_MAX
        node.processes.hooks WAITING_MAX
    """,
}


@cache
def sources() -> dict[str, ast.Module]:
    """Return the syntax trees of the three packages' modules, by name without ``txvbcast.``."""
    top = ROOT / "txvbcast"
    paths = (path for package in ("core", "node", "kv") for path in (top / package).rglob("[!_]*.py"))
    return {".".join(path.relative_to(top).with_suffix("").parts): ast.parse(path.read_text()) for path in paths}


def whole_constants() -> set[str]:
    """Return the path of each whole number that a module of those packages defines."""
    found = set()
    for name, tree in sources().items():
        values = vars(import_module(f"txvbcast.{name}"))
        assignments = (each for each in tree.body if isinstance(each, ast.Assign | ast.AnnAssign))
        targets = (each.id for line in assignments for each in ast.walk(line) if isinstance(each, ast.Name))
        imported = {alias.name for line in tree.body if isinstance(line, ast.ImportFrom) for alias in line.names}
        found |= {f"{name}.{each}" for each in set(targets) - imported if type(values.get(each)) is int}
    return found


def names_read_on_import(node: ast.AST) -> set[str]:
    """Return the names that a module reads outside the bodies of its functions."""
    if isinstance(node, ast.Name | ast.Attribute):
        return {getattr(node, "id", None) or node.attr} if isinstance(node.ctx, ast.Load) else set()
    is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
    return set().union(*map(names_read_on_import, [node.args] if is_function else ast.iter_child_nodes(node)))


class ListTests(unittest.SynchronousTestCase):
    def test_each_constant_is_either_drawn_or_exempted(self) -> None:
        lines = [line.split() for text in EXEMPT.values() for line in text.strip().splitlines()]
        listed = Counter([*BATCHES, *LIMITS, *(f"{module}.{name}" for module, *names in lines for name in names)])
        constants = {path for path in whole_constants() if not path.endswith(OTHER_ENDINGS)}
        advice = "add it to tests/simulation/machines/capacities.py, or to EXEMPT with the reason"
        self.assertEqual(sorted(constants - listed.keys()), [], advice)
        self.assertEqual(sorted(listed - Counter(constants)), ["runtime.pacer.WORK_PER_TURN"])

    def test_drawn_values_are_smaller_than_in_production(self) -> None:
        for path, values in {**BATCHES, **LIMITS}.items():
            module, _, name = path.rpartition(".")
            self.assertLess(max(values), getattr(import_module(f"txvbcast.{module}"), name), path)

    def test_no_module_copies_a_drawn_capacity_when_it_is_imported(self) -> None:
        """A default argument, for example, would keep the production value."""
        for path in {**BATCHES, **LIMITS}:
            source, _, name = path.rpartition(".")
            usual = getattr(import_module(f"txvbcast.{source}"), name)
            users = [each for each in sources() if vars(import_module(f"txvbcast.{each}")).get(name) is usual]
            self.assertEqual([each for each in users if name in names_read_on_import(sources()[each])], [], path)

    def test_one_rotation_of_seeds_draws_every_capacity(self) -> None:
        drawn = {path for seed in range(len(ROTATION)) for path in Options.draw(seed).small_capacities}
        self.assertEqual(drawn, {*BATCHES, *LIMITS})


class Seen(SimObserver):
    def __init__(self) -> None:
        self.values = set()

    def on_life(self, node) -> None:
        self.values.add(follower.AHEAD_MAX)

    def on_end(self) -> None:
        self.values.add(follower.AHEAD_MAX)


class ShrinkingTests(unittest.SynchronousTestCase):
    def test_imported_names_change_too_and_are_restored_after_an_error(self) -> None:
        usual = follower.AHEAD_MAX
        with self.assertRaises(ZeroDivisionError), shrunk({"core.replication.follower.AHEAD_MAX": 2}):
            self.assertEqual((follower.AHEAD_MAX, bounds.AHEAD_MAX), (2, 2))
            raise ZeroDivisionError
        self.assertEqual((follower.AHEAD_MAX, bounds.AHEAD_MAX), (usual, usual))

    def test_limits_apply_to_a_whole_run_unless_every_write_must_commit(self) -> None:
        options = attrs.evolve(QUIET, seconds=1.0, limits={"core.replication.follower.AHEAD_MAX": 2})
        for each, expected in ((options, 2), (options.with_evacuations(), follower.AHEAD_MAX)):
            seen = Seen()
            Swarm(1, each, [seen]).run()
            self.assertEqual(seen.values, {expected})
