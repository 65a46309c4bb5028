"""Tests of key ordering: its results, and the work that it does per step."""

import random
import weakref
from collections.abc import Iterator

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from txvbcast.interfaces import Run
from txvbcast.kv import key_index, sorted_keys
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

    def add(self, *names: str) -> None:
        self.keys.update(dict.fromkeys(map(Counted, names), (b"", 2)))
        self.order.added += len(names)

    def delete(self, count: int) -> None:
        self.order.on_deleted([self.keys.popitem()[0] for _ in range(count)])

    def test_scattered_changes_reach_the_index_in_short_steps_of_the_next_read(self) -> None:
        self.order.index()
        Counted.compared = 0
        self.delete(500)
        self.add(*(f"{number * 160:06}a" for number in range(500)))
        self.assertEqual(Counted.compared, 0)
        self.assertEqual(len(work_of_steps(self.order.sort_keys())), 4)
        self.assertEqual(list(self.order.index().names(b"", None)), sorted(self.keys))

    def test_deleted_names_are_freed_without_a_read(self) -> None:
        self.order.index()
        names = [*map(weakref.ref, self.keys)]
        for _ in range(5):
            self.delete(RUN_KEYS)
        self.assertEqual(sum(name() is not None for name in names), len(self.keys))
        self.assertEqual(list(self.order.index().names(b"", None)), sorted(self.keys))

    def test_no_step_costs_more_than_sorting_one_run(self) -> None:
        steps = work_of_steps(self.order.sort_keys())
        self.assertLess(len(steps), 100)
        self.assertLess(max(steps), COMPARISONS_MAX * RUN_KEYS)
        self.assertEqual(list(self.order.index().names(b"", None)), sorted(self.keys))

    def test_count_after_a_new_key_costs_a_few_searches(self) -> None:
        self.order.index()
        self.add("000000a")
        Counted.compared = 0
        self.assertEqual(len(self.order.index().names(b"000000", b"020000")), 20001)
        self.assertLess(Counted.compared, 100)

    def test_deleted_keys_and_their_leaves_are_dropped(self) -> None:
        self.order.index()
        while len(self.keys) > 50:
            self.delete(min(RUN_KEYS, len(self.keys) - 50))
            self.order.index()
        self.assertEqual(self.order.index().between("", None), [sorted(self.keys)])

    def test_sorting_ends_although_half_a_run_is_added_and_deleted_per_step(self) -> None:
        self.keys.clear()
        self.order = SortedKeys(self.keys)  # type: ignore[arg-type]
        self.add(*map(str, range(RUN_KEYS)))
        for step, _ in enumerate(self.order.sort_keys()):
            self.assertLess(step, sorted_keys.SCATTERED_COST)
            self.delete(RUN_KEYS // 2)
            self.add(*(f"{step}/{number}" for number in range(RUN_KEYS // 2)))
        self.assertTrue(self.order.is_sorted)


class ListingTests(unittest.TestCase):
    """The store's listings, with runs of four keys."""

    def setUp(self) -> None:
        self.patch(sorted_keys, "RUN_KEYS", 4)
        self.patch(key_index, "LEAF_KEYS", 4)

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
