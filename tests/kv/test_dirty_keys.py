"""Tests that a snapshot gets every changed key of a key-value store, as of the moment it is taken."""

from collections.abc import Iterator
from itertools import islice
from sys import getrefcount

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.interfaces import Run
from txvbcast.kv import dirty_keys
from txvbcast.kv.manager import KeyValueManager
from txvbcast.runtime.sharded_set import KEYS_FREED_PER_STEP
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import LEVEL, Mode

#: Steps that put or delete keys in one entry, read some rows of each open snapshot, or take another snapshot.
STEPS = st.lists(
    st.one_of(
        st.tuples(
            st.just("write"), st.lists(st.tuples(st.booleans(), st.sampled_from("abc\0")), min_size=1, max_size=4)
        ),
        st.tuples(st.just("read"), st.integers(1, 3)),
        st.tuples(st.sampled_from(["take", "begin revisions"]), st.none()),
    ),
    max_size=30,
)


class DirtyKeysTests(unittest.TestCase):
    """Compare ``changed_rows`` with a model: a copy of all rows, and the set of written keys."""

    @examples(300)
    @given(STEPS, st.booleans())
    def test_changed_rows_are_unaffected_by_later_writes(
        self, steps: list[tuple[str, object]], has_revisions: bool
    ) -> None:
        """Members of other versions must report exactly the same rows, because checksums of them are compared."""
        self.patch(dirty_keys, "STEP_KEYS", 2)
        kv, written = KeyValueManager(), set[str]()
        if has_revisions:
            kv.on_level(LEVEL, 1)
        readers: list[
            tuple[
                Iterator[tuple[str, StoredValue | None]], dict[str, StoredValue | None], dict[str, StoredValue | None]
            ]
        ] = []
        for seq, (what, subject) in enumerate([*steps, ("take", None), ("read", None)], 2):
            if isinstance(subject, list):
                put = {kv.store.name(key) for is_put, key in subject if is_put}
                written |= put | {kv.store.name(key) for _, key in subject} & kv.store.values.keys()
                payloads = [put_payload(key, b"%d" % seq) if is_put else delete_payload(key) for is_put, key in subject]
                kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", seq, range(len(payloads)), payloads, (), 1))
            elif what == "begin revisions":
                names = set(kv.store.values)
                kv.on_level(LEVEL, seq)
                written |= names ^ set(kv.store.values)
            elif what == "take":
                if kv.all_rows_changed:
                    self.assertLessEqual(kv.store.values.keys(), written)
                readers.append(
                    (filter(None, kv.changed_rows()), {name: kv.store.values.get(name) for name in written}, {})
                )
                written.clear()
            else:
                for reader, _, found in readers:
                    for name, row in islice(reader, subject if isinstance(subject, int) else None):
                        self.assertNotIn(name, found)
                        found[name] = row
        for _, expected, found in readers:
            self.assertEqual(found, expected)

    def test_abandoned_reader_frees_its_captured_rows(self) -> None:
        kv = KeyValueManager()
        kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", 1, range(1), (put_payload("a", b"1"),), (), 1))
        row, reader = kv.store.values["a"], kv.changed_rows()
        kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.2", 2, range(1), (put_payload("a", b"2"),), (), 1))
        held = getrefcount(row)
        del reader
        self.assertEqual(getrefcount(row), held - 1)

    def test_reader_pauses_while_skipping_or_freeing_many_keys(self) -> None:
        puts = [put_payload(str(key), b"") for key in range(9001)]
        for seq, written, pauses in (
            (2, puts[1:], 9000 // dirty_keys.STEP_KEYS),
            (4, puts, 9000 // KEYS_FREED_PER_STEP),
        ):
            kv = KeyValueManager()
            kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", seq - 1, range(9001), puts, (), 1))
            reader = kv.changed_rows()
            kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.2", seq, range(len(written)), written, (), 1))
            given = list(reader)
            self.assertEqual([row.seq for _, row in filter(None, given)], [seq - 1] * 9001)
            self.assertEqual(given.count(None), pauses)
