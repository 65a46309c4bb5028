"""``MemoryCluster`` and ``check_manager`` with managers that stream their snapshots."""

import itertools

from twisted.internet.defer import Deferred, fail
from twisted.trial import unittest

from tests.testing import streaming_managers as streaming
from tests.testing.streaming_managers import Journal
from tests.testing.test_locks import HANG_S, LockCase, check
from tests.tiers import extended
from txvbcast.testing import MemoryCluster


def journal(**methods: object) -> type:
    return type("Changed", (Journal,), methods)


class StreamingClusterTests(unittest.SynchronousTestCase):
    def test_restarted_and_lagging_nodes_restore_from_a_stream(self) -> None:
        restored = set()

        class Watched(Journal):
            async def restore_stream(self, reader: object, seq: int) -> None:
                await super().restore_stream(reader, seq)
                restored.add(self._identity[1])

        cluster = MemoryCluster(Watched, snapshot_every=1)
        cluster.partition(3)
        for _ in range(6):
            cluster.submit(b"a")
            cluster.advance(0.5)
        cluster.recover()
        cluster.crash(2)
        cluster.recover()
        self.assertEqual([cluster.read(node).lines for node in (1, 2, 3)], [[b"first", *[b"a"] * 6]] * 3)
        self.assertEqual(restored, {2, 3})

    def test_large_dump_does_not_space_out_the_requested_snapshots(self) -> None:
        states = []

        class Large(Journal):
            def _chunks(self) -> list[bytes]:
                states.append(len(self.lines))
                return [bytes(2**20)]

        cluster = MemoryCluster(Large, 1, snapshot_every=1)
        for _ in range(3):
            cluster.submit(b"a")
            cluster.advance(0.5)
        self.assertEqual(states, [1, 2, 3, 4])


class StreamingCheckTests(LockCase):
    def test_correct_manager_passes_and_is_told_its_node_and_has_its_views_closed(self) -> None:
        made: list[Journal] = []
        check(lambda: made.append(Journal()) or made[-1], locks=False)
        ((cluster_id,), node_ids) = (set(each) for each in zip(*(manager._identity for manager in made), strict=True))
        self.assertEqual((type(cluster_id), bool(cluster_id), node_ids), (str, True, {1, 2, 3}))
        self.assertEqual({manager._views for manager in made}, {0})

    def test_view_that_is_fixed_only_at_its_first_read_is_rejected(self) -> None:
        pattern = r"between open_snapshot\(\) and the first read\(\), the dump has b'first\\n.+ instead of b'first\\n'"
        self.assert_mistake(streaming.FixesViewAtFirstRead, "view", pattern, locks=False)

    @extended
    def test_view_that_changes_between_its_chunks_is_rejected(self) -> None:
        self.assert_mistake(streaming.FixesOnlyFirstChunk, "view", "between two calls of read", locks=False)

    @extended
    def test_manager_whose_snapshots_need_the_reactor_passes(self) -> None:
        check(streaming.SlowJournal)

    @extended
    def test_view_that_blocks_commits_hangs(self) -> None:
        self.assert_mistake(streaming.ViewBlocksCommits, "hang", r"commit.*while a view is open", timeout=HANG_S)

    @extended
    def test_read_that_never_finishes_hangs(self) -> None:
        make = journal(_chunks=lambda self: [Deferred()])
        self.assert_mistake(make, "hang", r"the view's read\(\) has not finished", timeout=HANG_S)

    @extended
    def test_restore_that_expects_the_chunks_as_they_were_written_is_found(self) -> None:
        self.assert_mistake(streaming.ExpectsItsOwnChunks, "snapshot", "on node", locks=False)

    def test_failed_empty_or_endless_dump_is_named(self) -> None:
        for pattern, chunks in {
            "lost": lambda self: [b"a", fail(KeyError("lost"))],
            "instead of non-empty bytes": lambda self: [],
            "returned None instead of bytes": lambda self: [b"a", None],
            "has no end": lambda self: itertools.repeat(bytes(2**20)),
        }.items():
            self.assert_mistake(journal(_chunks=chunks), "snapshot", pattern)

    def test_missing_method_is_named(self) -> None:
        self.assert_mistake(journal(restore_stream=None), "methods", r"lacks restore_stream\(\)")
