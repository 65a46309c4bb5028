"""The key-value service behaves as its reference model on every port, under seeded random operations and faults.

Clients send random commands, and replace, neglect and resume watches, through partitions, crashes and handovers. The
model applies the log to a dictionary. A run fails if:

* a watch does not get exactly its next events, in whole revisions or entries, or reports a needless gap;
* progress passes an undelivered event, goes backwards, or stays unreported after the fault;
* a response contradicts the log, no fault explains an error, or the cluster does not recover.

The model checks only the reads that arrive with a native commit, and no renewals, expiry times or rejection reasons.
The nodes have lowered limits, and the default seeds must reach gaps, back-pressure, split responses and resumption.
"""

import gc
import os
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any
from unittest import mock

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.kv.model.reference import Mismatch
from tests.kv.model.run import SMALL_LIMITS, Run
from tests.tiers import THOROUGH, cpu_bound, extended, thorough
from txvbcast.api.etcd.watch import EtcdWatch
from txvbcast.api.grpc.dispatch import ServedStream
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.store import KvStore
from txvbcast.kv.watches.cursor import Batch
from txvbcast.kv.watches.delivery import Delivery
from txvbcast.kv.watches.engine import Watches
from txvbcast.kv.watches.subscription import Watch

ROUNDS = 3
LONG_RUN = f"{__name__}.ModelTests.test_many_seeds_match_the_model"
#: The situations that a set of seeds must reach, so that the test cannot silently stop exercising them.
SITUATIONS = {"snapshots installed", "master changes", "lease expiries", "native reads"} | {
    f"{port} {what}"
    for port in ("etcd", "http", "native")
    for what in ("commands", "events", "parts", "progress", "gaps", "pauses", "resumptions")
}


class ModelCase(SynchronousTestCase):
    def setUp(self) -> None:
        for module, name, value in SMALL_LIMITS:
            self.patch(module, name, value)
        self.addCleanup(gc.collect)  # an unhandled error in a Deferred must fail this test, and not a later one

    def play(self, seeds: Iterable[int]) -> Counter[str]:
        """Play a run for each seed, and return how often each situation has occurred."""
        counts: Counter[str] = Counter()
        for seed in seeds:
            try:
                run = Run(seed)
                run.play(ROUNDS)
            except Exception as error:
                error.args = (f"{error}\nto repeat: TXVBCAST_MODEL_SEEDS={seed} scripts/test {LONG_RUN}",)
                raise
            counts += run.counts
        return counts


class ModelTests(ModelCase):
    def test_fixed_seeds_match_the_model_and_reach_every_situation(self) -> None:
        self.assertEqual(SITUATIONS - set(self.play(range(2))), set())

    @extended
    @cpu_bound
    def test_many_seeds_match_the_model(self) -> None:
        first, _, last = os.environ.get("TXVBCAST_MODEL_SEEDS", "2-19" if THOROUGH else "2-3").partition("-")
        self.play(range(int(first), int(last or first) + 1))

    @extended
    def test_seed_determines_the_run(self) -> None:
        one, other = Run(0), Run(0)
        one.play(1)
        other.play(1)
        self.assertEqual((one.world.network.digest(), one.counts), (other.world.network.digest(), other.counts))


@thorough
@cpu_bound
class UndoneFixTests(ModelCase):
    """Each test restores a bug of an earlier release, which the model must detect."""

    def assert_detected(self, problem: str) -> None:
        """Play seeds until one fails with ``problem``. About one seed in eight does, so the limit is generous."""
        for seed in range(100):
            try:
                Run(seed).play(ROUNDS)
            except Mismatch as mismatch:
                if str(mismatch).startswith(problem):
                    return
        self.fail(f"no seed failed with {problem!r}")

    def test_stream_that_forgets_that_it_was_full_stalls_a_watch(self) -> None:
        def is_full(stream: ServedStream) -> bool:
            stream._was_full = stream._sink.is_full
            return stream._was_full

        self.patch(ServedStream, "is_full", property(is_full))
        self.assert_detected("stalled watch")

    def test_slow_watch_that_ignores_a_compaction_loses_deletions(self) -> None:
        catch_up, on_batch = Delivery.catch_up, EtcdWatch.on_batch

        def ignore_compaction(delivery: Delivery, watch: Watch) -> int:
            if not isinstance(watch.sink, EtcdWatch):
                return catch_up(delivery, watch)
            with mock.patch.object(KvStore, "watched_from", property(lambda store: store.history.dropped + 1)):
                return catch_up(delivery, watch)

        def omit_compacted_deletions(watch: EtcdWatch, batch: Batch) -> None:
            compacted_at = watch.stream.node.kv.compacted_at
            events = [event for event in batch.events if event.after.writes or event.after.modified >= compacted_at]
            on_batch(watch, attrs.evolve(batch, events=events))

        self.patch(Delivery, "catch_up", ignore_compaction)
        self.patch(EtcdWatch, "on_batch", omit_compacted_deletions)
        self.assert_detected("lost deletion")

    def install_snapshots_silently(self) -> None:
        """Let a store install a snapshot without notifying its watches."""

        def silenced(method: Callable[..., None]) -> Callable[..., None]:
            def call(kv: KeyValueManager, *arguments: Any) -> None:
                with mock.patch.object(kv, "_listeners", []):
                    method(kv, *arguments)

            return call

        for name in ("restore_rows", "on_level"):
            self.patch(KeyValueManager, name, silenced(getattr(KeyValueManager, name)))

    def test_silent_snapshot_installation_stalls_a_watch(self) -> None:
        self.install_snapshots_silently()
        self.assert_detected("stalled watch")

    def test_progress_after_a_silent_snapshot_installation_runs_ahead_of_events(self) -> None:
        dispatched_revision = Watches.dispatched_revision

        def trust_snapshots(watches: Watches) -> int:
            is_restored = watches._kv.store.last_applied == watches._kv.applied_seq
            is_idle = not watches._is_dispatching and not watches._is_postponed
            return watches._kv.store.revision if is_restored and is_idle else dispatched_revision.fget(watches)

        self.install_snapshots_silently()
        self.patch(Watches, "dispatched_revision", property(trust_snapshots))
        self.assert_detected("early progress")
