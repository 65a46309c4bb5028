"""Compare the deduplication table with a simple model."""

from collections import OrderedDict
from collections.abc import Sequence

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.properties import given, settings
from tests.tiers import THOROUGH
from txvbcast.errors import Committed
from txvbcast.node.managers import dedup
from txvbcast.node.managers.dedup import DedupLimits, DedupTable
from txvbcast.wire.labels import Request, requests
from txvbcast.wire.messages import Label

RESULTS_MAX, SESSIONS_MAX, NUMBER_MAX = 7, 2, 12
LIMITS = DedupLimits(RESULTS_MAX, SESSIONS_MAX)

#: A client message: its session, first request number, count, and how far its acknowledgements lag.
ClientMessage = tuple[str, int, int, int]


class Model:
    """A model of the table that remembers each request individually."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[str, tuple[int, dict[int, Committed]]] = OrderedDict()

    def knows(self, request: Request) -> bool:
        floor, kept = self.sessions.get(request.session, (0, {}))
        return 0 < request.number <= floor or request.number in kept

    def result(self, request: Request) -> Committed | None:
        return self.sessions.get(request.session, (0, {}))[1].get(request.number)

    def apply(self, messages: Sequence[ClientMessage | None], seq: int, results: Sequence[bytes]) -> frozenset[int]:
        duplicates = set()
        for offset, (request, done) in enumerate(one_by_one(messages)):
            if request is None:
                continue
            if self.knows(request):
                duplicates.add(offset)
            floor, kept = self.sessions.pop(request.session, (0, {}))
            if offset not in duplicates:
                kept[request.number] = Committed(seq, offset, results[offset])
            self.sessions[request.session] = (max(floor, done), kept)
            self._forget(request.session)
        self._shrink()
        return frozenset(duplicates)

    def _forget(self, name: str) -> None:
        floor, kept = self.sessions[name]
        for number in [number for number in kept if 0 < number <= floor]:
            del kept[number]

    def _shrink(self) -> None:
        while len(self.sessions) > SESSIONS_MAX:
            self.sessions.popitem(last=False)
        while sum(len(kept) for _, kept in self.sessions.values()) > RESULTS_MAX:
            name, (floor, kept) = next(iter(self.sessions.items()))
            if kept:
                lowest = min(kept)
                del kept[lowest]
                self.sessions[name] = (max(floor, lowest), kept)
                self.sessions.move_to_end(name, last=False)
            if not kept:
                del self.sessions[name]


def one_by_one(messages: Sequence[ClientMessage | None]) -> list[tuple[Request | None, int]]:
    """Expand messages into single requests, each with the number that its client has acknowledged."""
    found: list[tuple[Request | None, int]] = []
    for each in messages:
        if each is None:
            found.append((None, 0))
            continue
        session, first, count, lag = each
        done = max(0, first - 1 - lag)
        found += [(Request(session, number), done) for number in range(first, first + (count if first else 1))]
    return found


def labels_for(messages: Sequence[ClientMessage | None]) -> list[Label]:
    """Return one label for each message."""
    found = []
    for each in messages:
        if each is None:
            found.append(Label(1, "kv"))
        else:
            session, first, count, lag = each
            found.append(Label(count if first else 1, "kv", session, first, max(0, first - 1 - lag)))
    return found


MESSAGES = st.tuples(
    st.sampled_from("abc"), st.integers(0, NUMBER_MAX), st.integers(1, 5), st.integers(0, NUMBER_MAX)
) | st.none()  # fmt: skip


class DedupTableTests(unittest.SynchronousTestCase):
    """Keeping requests in ranges must affect only the cost, and not the behaviour."""

    @settings(max_examples=500 if THOROUGH else 100)
    @given(entries=st.lists(st.lists(MESSAGES, min_size=1, max_size=4), max_size=12))
    def test_duplicates_and_results_match_the_model_after_every_entry(
        self, entries: list[list[ClientMessage | None]]
    ) -> None:
        table, model = DedupTable(limits=LIMITS), Model()
        for seq, messages in enumerate(entries, 1):
            labels, expected = labels_for(messages), [request for request, _ in one_by_one(messages)]
            self.assertEqual(list(requests(labels)), expected)
            results = [b"%d.%d" % (seq, offset) for offset in range(len(expected))]
            known = table.duplicates(labels)
            self.assertEqual(known, {offset for offset, each in enumerate(expected) if each and model.knows(each)})
            duplicates = table.take(labels)
            table.keep(seq, results, results)
            self.assertEqual(duplicates, model.apply(messages, seq, results))
            for session in "abc":
                for number in range(NUMBER_MAX + 6):
                    request = Request(session, number)
                    self.assertEqual(table.result(request), model.result(request), (seq, request))
                    self.assertEqual(
                        bool(table.duplicates([Label(1, "kv", session, number)])), model.knows(request), (seq, request)
                    )

    def test_request_acknowledged_in_advance_is_applied_once_and_dropped(self) -> None:
        table = DedupTable(limits=LIMITS)
        messages = [Label(3, "kv", "a", first=1, done=9)]
        self.assertEqual(table.take(messages), frozenset())
        table.keep(1, [b"one", b"two", b"three"], [b"1", b"2", b"3"])
        self.assertEqual([table.result(Request("a", number)) for number in (1, 2, 3)], [None] * 3)
        self.assertEqual(table.take(messages), frozenset({0, 1, 2}))

    def test_consecutive_requests_are_kept_as_one_range(self) -> None:
        table = DedupTable()
        for seq in range(1, 6):
            table.take([Label(1000, "kv", "a", seq * 1000)])
            table.keep(seq, [b""] * 1000, [b""] * 1000)
        self.assertEqual(len(table._sessions["a"].ranges), 5)

    def test_payloads_are_digested_only_while_unacknowledged(self) -> None:
        self.patch(dedup, "PAYLOADS_BYTES_MAX", 4 * (1 + dedup._OBJECT_BYTES))
        digested: list[bytes] = []
        table = DedupTable(lambda payload: digested.append(payload) or 0, LIMITS)
        for acknowledges in (True, False):
            for number in range(1, 10):
                table.take(
                    [Label(1, "kv", f"acknowledges {acknowledges}", number, done=number - 1 if acknowledges else 0)]
                )
                table.keep(number, [b""], [b"%d" % number])
            # The first client never acknowledges its last request.
            self.assertEqual(digested, [] if acknowledges else [b"9", b"1", b"2", b"3", b"4", b"5"])


class SnapshotTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(dedup, "ROW_RESULTS", 3)

    @settings(max_examples=100)
    @given(
        entries=st.lists(st.lists(MESSAGES, min_size=1, max_size=4), max_size=12),
        more=st.lists(st.lists(MESSAGES, min_size=1, max_size=4), max_size=6),
    )
    def test_restored_table_is_as_of_the_snapshot_and_continues_identically(
        self, entries: list[list[ClientMessage | None]], more: list[list[ClientMessage | None]]
    ) -> None:
        table, model, restored = DedupTable(limits=LIMITS), Model(), DedupTable(limits=LIMITS)
        seq = 0

        def take(into: DedupTable, messages: list[ClientMessage | None], seq: int) -> frozenset[int]:
            results = [b"%d.%d" % (seq, offset) for offset in range(len(one_by_one(messages)))]
            duplicates = into.take(labels_for(messages))
            into.keep(seq, results, results)
            return duplicates

        for seq, messages in enumerate(entries, 1):
            take(table, messages, seq)
            model.apply(messages, seq, [b"%d.%d" % (seq, offset) for offset in range(len(one_by_one(messages)))])
        rows = table.rows()
        duplicates = [take(table, messages, number) for number, messages in enumerate(more, seq + 1)]
        restored.restore_rows(dict(rows))
        for session in "abc":
            for number in range(NUMBER_MAX + 6):
                request = Request(session, number)
                self.assertEqual(restored.result(request), model.result(request))
        self.assertEqual(
            [take(restored, messages, number) for number, messages in enumerate(more, seq + 1)], duplicates
        )
        self.assertEqual(dict(restored.rows()), dict(table.rows()))
