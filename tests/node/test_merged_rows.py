"""Tests that a merge of deltas does not block the reactor."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.trial import unittest

from txvbcast.node.snapshots.merged_rows import MergedRows
from txvbcast.runtime.sharded_set import KEYS_FREED_PER_STEP


class FreeingTests(unittest.SynchronousTestCase):
    def test_keys_of_every_part_are_freed_in_limited_steps(self) -> None:
        counts = []

        async def pause() -> None:
            counts.append(sum(len(shard) for known in merged._seen.values() for shard in known.shards))

        merged = MergedRows(None, SimpleNamespace(pause=pause))
        for part in ("kv", "users"):
            merged._seen[part].add(map(str, range(5 * KEYS_FREED_PER_STEP)))
        self.successResultOf(Deferred.fromCoroutine(merged.free()))
        freed = [
            before - after for before, after in zip([10 * KEYS_FREED_PER_STEP, *counts], [*counts, 0], strict=True)
        ]
        self.assertLess(max(freed), 2 * KEYS_FREED_PER_STEP)
