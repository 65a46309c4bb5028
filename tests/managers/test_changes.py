"""What a key-value store hands over to be put on disk: every key that has changed, as it was at that moment."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from sys import getrefcount

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from txvbcast.interfaces import Run
from txvbcast.managers.kv import KeyValueManager
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_values import Value
from txvbcast.wire.messages import LEVEL, Mode

#: A key to put or to delete, how many rows of each state that is being read are read next, or another state.
STEPS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["put", "delete"]), st.sampled_from("abcd")),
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
        kv, written = KeyValueManager(), set[str]()
        if has_revisions:
            kv.on_level(LEVEL, 1)
        readers: list[tuple[Iterator[tuple[str, Value | None]], dict[str, Value | None], dict[str, Value | None]]] = []
        for seq, (what, subject) in enumerate([*steps, ("take", None), ("read", None)], 2):
            if what in ("put", "delete"):
                name = kv.store.name(str(subject))
                payload = put_payload(str(subject), b"%d" % seq) if what == "put" else delete_payload(str(subject))
                if what == "put" or name in kv.store.values:
                    written.add(name)
                kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", seq, range(1), (payload,), (), 1))
            elif what == "begin revisions":
                names = set(kv.store.values)
                kv.on_level(LEVEL, seq)
                written |= names ^ set(kv.store.values)
            elif what == "take":
                if kv.all_rows_changed:
                    self.assertLessEqual(kv.store.values.keys(), written)
                readers.append((kv.changed_rows(), {name: kv.store.values.get(name) for name in written}, {}))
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
