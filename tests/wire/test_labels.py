"""Parsing, slicing and expanding the labels of a flight."""

from itertools import chain

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples, flight
from tests.properties import given
from txvbcast.core.terms.master_term import accepted_part
from txvbcast.wire.labels import NOBODY, Request, cut, label_of_one, labels_of, neighbours, requests
from txvbcast.wire.messages import INT64_MAX, Label

BATCH = Label(5, "kv", "a", first=7, done=3)
SINGLE = Label(1, "counter", "order")
UNNAMED = Label(3, "kv")

#: Lists of valid labels.
LABELS = st.lists(
    st.builds(Label, st.integers(1, 4), st.sampled_from(["kv", "counter"]), st.just("a"), st.integers(1, 20))
    | st.builds(Label, st.integers(1, 4), st.just("kv"))
    | st.builds(Label, st.just(1), st.just("kv"), st.just("order")),
    max_size=5,
)  # fmt: skip

Single = tuple[str, Request | None]


def one_by_one(labels: tuple[Label, ...]) -> list[Single]:
    """Return the resource manager and the request ID of each transaction."""
    return [(label.rm, request) for label in labels for request in requests((label,))]


class LabelTests(unittest.SynchronousTestCase):
    def test_request_ids_round_trip_through_strings(self) -> None:
        for text, request in (("order", Request("order")), ("a#7", Request("a", 7)), ("a#b#1", Request("a#b", 1))):
            self.assertEqual((Request.parse(text), request.text), (request, text))
            self.assertEqual(list(requests([label_of_one("kv", text)])), [request])
        for text in ("a#0", "a#07", "#7", "a#", f"a#{10**18}"):
            self.assertEqual(Request.parse(text), Request(text))
        self.assertEqual(list(requests([label_of_one("kv", None)])), [None])

    def test_cut_renumbers_partial_labels_and_reuses_whole_ones(self) -> None:
        ranges = (range(2), range(2, 6), range(7, 9), range(20, 22))
        first, second, third, none = cut((BATCH, SINGLE, UNNAMED), ranges)
        self.assertEqual(first, (Label(2, "kv", "a", first=7, done=3),))
        self.assertEqual(second, (Label(3, "kv", "a", first=9, done=3), SINGLE))
        self.assertIs(second[1], SINGLE)
        self.assertEqual((third, none), ((Label(2, "kv"),), ()))

    def test_neighbours_groups_consecutive_numbers(self) -> None:
        self.assertEqual(list(neighbours(())), [])
        self.assertEqual(list(neighbours((0, 1, 4, 5, 6, 3))), [range(2), range(4, 7), range(3, 4)])

    @examples(200)
    @given(LABELS, st.sets(st.integers(0, 19)))
    def test_accepted_transactions_keep_their_request_ids(self, labels: list[Label], refused: set[int]) -> None:
        singles = one_by_one(tuple(labels))
        accepted = tuple(index for index in range(len(singles)) if index not in refused)
        whole = flight(items=(b"",) * len(singles), labels=tuple(labels))
        self.assertEqual(tuple(labels_of(whole)), whole.labels)
        found = one_by_one(tuple(labels_of(accepted_part(whole, accepted))))
        self.assertEqual(found, [singles[index] for index in accepted])

    @examples(200)
    @given(
        st.lists(st.builds(Label, st.integers(1, INT64_MAX), st.just("kv"), st.just("a"), st.integers(0, INT64_MAX))),
        st.lists(st.integers(0, INT64_MAX), max_size=9) | st.integers(0, 9),
    )
    def test_any_labels_cover_every_item_with_valid_numbers(self, labels: list[Label], shape: list[int] | int) -> None:
        items = (b"",) * (shape if isinstance(shape, int) else len(shape))
        indices = None if isinstance(shape, int) else tuple(shape)
        some = flight(items=items, labels=tuple(labels), indices=indices)
        found = tuple(labels_of(some))
        self.assertEqual(sum(label.count for label in found), len(items))
        for request in requests(found):
            self.assertTrue(request is None or request.number <= INT64_MAX)

    def test_invalid_labels_get_placeholder_manager(self) -> None:
        some = flight(items=(b"",) * 6, labels=(Label(2, "kv", "a"), Label(2, "kv", "a", first=INT64_MAX), SINGLE))
        self.assertEqual(tuple(labels_of(some)), (Label(2, NOBODY), Label(2, NOBODY), SINGLE, Label(1, NOBODY)))
        self.assertEqual(tuple(labels_of(accepted_part(some, (1, 4)))), (Label(1, NOBODY), SINGLE))
        self.assertEqual(list(chain.from_iterable(cut((), (range(3),)))), [])
