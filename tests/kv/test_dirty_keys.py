"""What a key-value store hands over to be put on disk: every key that has changed, as it was at that moment."""

from __future__ import annotations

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
from txvbcast.runtime.sharded_set import FORGOTTEN_KEYS
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_values import StoredValue
from txvbcast.wire.messages import LEVEL, Mode

#: Keys to put or to delete in one entry, how many rows are read next of each state, or another state.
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


class ChangesTests(unittest.TestCase):
    """Against the plain truth: a copy of all rows, and the keys that were written."""

    @examples(300)
    @given(STEPS, st.booleans())
    def test_as_of_the_call(self, steps: list[tuple[str, object]], has_revisions: bool) -> None:
        """Whatever is written while somebody reads; members of other versions hand over, and compare, the same rows."""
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

    def test_reader_gone(self) -> None:
        """What is kept for somebody who has stopped reading goes with him."""
        kv = KeyValueManager()
        kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", 1, range(1), (put_payload("a", b"1"),), (), 1))
        row, reader = kv.store.values["a"], kv.changed_rows()
        kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.2", 2, range(1), (put_payload("a", b"2"),), (), 1))
        held = getrefcount(row)
        del reader
        self.assertEqual(getrefcount(row), held - 1)

    def test_pauses(self) -> None:
        """Where many keys are passed over, or let go of, the reader may do something else in between."""
        puts = [put_payload(str(key), b"") for key in range(9001)]
        for seq, written, pauses in ((2, puts[1:], 9000 // dirty_keys.STEP_KEYS), (4, puts, 9000 // FORGOTTEN_KEYS)):
            kv = KeyValueManager()
            kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", seq - 1, range(9001), puts, (), 1))
            reader = kv.changed_rows()
            kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.2", seq, range(len(written)), written, (), 1))
            given = list(reader)
            self.assertEqual([row.version for _, row in filter(None, given)], [seq - 1] * 9001)
            self.assertEqual(given.count(None), pauses)
