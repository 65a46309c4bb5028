"""Tests of key ordering: its results, and the work that it does per step."""

from __future__ import annotations

import random
from collections.abc import Iterator

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.interfaces import Run
from txvbcast.kv import sorted_keys
from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.sorted_keys import RUN_KEYS, SortedKeys
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.messages import Label, Mode

#: An upper limit for the comparisons per key when one run is sorted.
COMPARISONS_MAX = 20


class Counted(str):
    """A key that counts how often keys are compared."""

    compared = 0
    __hash__ = str.__hash__

    def __lt__(self, other: str) -> bool:
        Counted.compared += 1
        return str.__lt__(self, other)


def work_of_steps(steps: Iterator[object]) -> list[int]:
    """Return the number of comparisons in each step, including the final step that yields nothing."""
    work, end = [], object()
    while True:
        Counted.compared = 0
        ended = next(steps, end) is end
        work.append(Counted.compared)
        if ended:
            return work


class SortedKeysTests(unittest.TestCase):
    """A store of ten runs of keys."""

    def setUp(self) -> None:
        numbers = list(range(10 * RUN_KEYS))
        random.Random(1).shuffle(numbers)
        self.keys = {Counted(f"{number:06}"): (b"", 1) for number in numbers}
        self.order = SortedKeys(self.keys)  # type: ignore[arg-type]

    def test_no_step_costs_more_than_sorting_one_run(self) -> None:
        steps = work_of_steps(self.order.sort_keys())
        self.assertEqual(len(steps), 10)
        listed = work_of_steps(self.order.between("", None, ""))
        self.assertEqual(len(listed), len(self.keys) + 1)
        self.assertLess(max(steps + listed), COMPARISONS_MAX * RUN_KEYS)

    def test_new_key_does_not_cause_a_full_sort(self) -> None:
        list(self.order.sort_keys())
        list(self.order.between("", None, ""))
        self.keys[Counted("000000a")] = (b"", 2)
        self.order.added += 1
        self.assertEqual(list(self.order.sort_keys()), [])
        Counted.compared = 0
        self.assertEqual(list(self.order.between("000000", "000001", "")), ["000000", "000000a"])
        self.assertLess(Counted.compared, COMPARISONS_MAX * RUN_KEYS)

    def test_deleted_keys_are_eventually_dropped(self) -> None:
        list(self.order.between("", None, ""))
        kept = dict(list(self.keys.items())[:100])
        self.keys.clear()
        self.keys.update(kept)
        self.assertEqual(list(self.order.between("", None, "")), sorted(kept))


class ListingTests(unittest.TestCase):
    """The store's listings, with runs of four keys."""

    def setUp(self) -> None:
        self.patch(sorted_keys, "RUN_KEYS", 4)
        self.patch(sorted_keys, "AHEAD_KEYS", 2)

    @examples(200)
    @given(st.lists(st.tuples(st.sampled_from("abcdefghijklmnop"), st.booleans(), st.integers(0, 9)), max_size=60))
    def test_listing_is_unaffected_by_concurrent_writes(self, operations: list[tuple[str, bool, int]]) -> None:
        kv, model = KeyValueManager(), dict[str, tuple[bytes, int]]()
        listings = []
        for seq, (key, puts, choice) in enumerate(operations, 1):
            if not choice:
                listings.append((kv.items(), [], [(name, *model[name]) for name in sorted(model)]))
            payload = put_payload(key, b"%d" % seq) if puts else delete_payload(key)
            kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", seq, range(1), (payload,), (Label(1, "kv"),)))
            model.pop(key, None)
            if puts:
                model[key] = (b"%d" % seq, seq)
            for listing, found, _ in listings:
                found += [item for item in (next(listing, None),) if item is not None]
        for listing, found, wanted in listings:
            self.assertEqual(found + list(listing), wanted)
        self.assertEqual([key for key, _, _ in kv.items()], sorted(model))

    def test_listing_continues_with_old_data_after_a_restore(self) -> None:
        kv, other = KeyValueManager(), KeyValueManager()
        for manager, keys in ((kv, "abc"), (other, "bcd")):
            payloads = [put_payload(key, keys.encode()) for key in keys]
            manager.commit_many(Run("kv", Mode.BROADCAST, "1.1.1", 1, range(3), payloads, (Label(3, "kv"),)))
        listing = kv.items()
        kv.restore(other.snapshot(), 1)
        kv.commit_many(Run("kv", Mode.BROADCAST, "1.1.2", 2, range(1), (delete_payload("b"),), (Label(1, "kv"),)))
        self.assertEqual(list(listing), [(key, b"abc", 1) for key in "abc"])
        self.assertEqual([key for key, _, _ in kv.items()], ["c", "d"])
