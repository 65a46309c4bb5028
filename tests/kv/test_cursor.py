"""Tests of the size of the batches that a watch's cursor reads."""

from itertools import product

from twisted.trial.unittest import SynchronousTestCase

from tests.api.fake_node import FakeNode
from txvbcast.kv.watches.cursor import MERGED_BYTES, REVISION, Cursor
from txvbcast.wire.kv import put_payload


class MergingTests(SynchronousTestCase):
    def test_stream_merges_as_many_revisions_as_fit_with_the_values_that_it_sends(self) -> None:
        node, value = FakeNode(), bytes(MERGED_BYTES * 2 // 21)
        node.begin_revisions()
        for _ in range(20):
            node.submit("kv", put_payload("key", value))
        for has_previous, is_json in product((False, True), repeat=2):
            batch = Cursor(REVISION, 3).read(node.kv.store, None, True, has_previous, is_json)
            self.assertEqual(len(batch.events), 5 if has_previous else 10, (has_previous, is_json))
