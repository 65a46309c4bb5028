"""The request window against the plainest one that could be."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.properties import given, settings
from txvbcast.errors import Committed
from txvbcast.node import dedup
from txvbcast.node.dedup import DedupTable
from txvbcast.wire.labels import Request, requests
from txvbcast.wire.messages import Label

ANSWERS_MAX, SESSIONS_MAX, NUMBER_MAX = 7, 2, 12

#: What a client may ask in one message: a first number, how many, and how far behind the first its ``done`` is.
Asked = tuple[str, int, int, int]


class Plain:
    """Remembers each request by itself."""

    def __init__(self) -> None:
        self.sessions: OrderedDict[str, tuple[int, dict[int, Committed]]] = OrderedDict()

    def knows(self, request: Request) -> bool:
        floor, answers = self.sessions.get(request.session, (0, {}))
        return 0 < request.number <= floor or request.number in answers

    def answer(self, request: Request) -> Committed | None:
        return self.sessions.get(request.session, (0, {}))[1].get(request.number)

    def perform(self, asked: Sequence[Asked | None], seq: int, results: Sequence[bytes]) -> frozenset[int]:
        repeats = set()
        for place, (request, done) in enumerate(one_by_one(asked)):
            if request is None:
                continue
            if self.knows(request):
                repeats.add(place)
            floor, answers = self.sessions.pop(request.session, (0, {}))
            if place not in repeats:
                answers[request.number] = Committed(seq, place, results[place])
            self.sessions[request.session] = (max(floor, done), answers)
            self._forget(request.session)
        self._shrink()
        return frozenset(repeats)

    def _forget(self, name: str) -> None:
        floor, answers = self.sessions[name]
        for number in [number for number in answers if 0 < number <= floor]:
            del answers[number]

    def _shrink(self) -> None:
        while len(self.sessions) > SESSIONS_MAX:
            self.sessions.popitem(last=False)
        while sum(len(answers) for _, answers in self.sessions.values()) > ANSWERS_MAX:
            name, (floor, answers) = next(iter(self.sessions.items()))
            if answers:
                lowest = min(answers)
                del answers[lowest]
                self.sessions[name] = (max(floor, lowest), answers)
                self.sessions.move_to_end(name, last=False)
            if not answers:
                del self.sessions[name]


def one_by_one(asked: Sequence[Asked | None]) -> list[tuple[Request | None, int]]:
    """One request for each number, and up to which its client has heard the outcome."""
    found: list[tuple[Request | None, int]] = []
    for each in asked:
        if each is None:
            found.append((None, 0))
            continue
        session, first, count, behind = each
        done = max(0, first - 1 - behind)
        found += [(Request(session, number), done) for number in range(first, first + (count if first else 1))]
    return found


def labels_for(asked: Sequence[Asked | None]) -> list[Label]:
    """The same, said once for all numbers of a message."""
    found = []
    for each in asked:
        if each is None:
            found.append(Label(1, "kv"))
        else:
            session, first, count, behind = each
            found.append(Label(count if first else 1, "kv", session, first, max(0, first - 1 - behind)))
    return found


ASKED = st.tuples(
    st.sampled_from("abc"), st.integers(0, NUMBER_MAX), st.integers(1, 5), st.integers(0, NUMBER_MAX)
) | st.none()  # fmt: skip


class WindowTests(unittest.SynchronousTestCase):
    """Ranges of numbers are a matter of cost alone."""

    def setUp(self) -> None:
        self.patch(dedup, "ANSWERS_MAX", ANSWERS_MAX)
        self.patch(dedup, "SESSIONS_MAX", SESSIONS_MAX)

    @settings(max_examples=500)
    @given(entries=st.lists(st.lists(ASKED, min_size=1, max_size=4), max_size=12))
    def test_as_if_one_by_one(self, entries: list[list[Asked | None]]) -> None:
        """Repeats, answers and what is over, after every entry."""
        window, plain = DedupTable(), Plain()
        for seq, asked in enumerate(entries, 1):
            labels, plainly = labels_for(asked), [request for request, _ in one_by_one(asked)]
            self.assertEqual(list(requests(labels)), plainly)
            results = [b"%d.%d" % (seq, place) for place in range(len(plainly))]
            known = window.repeats(labels)
            self.assertEqual(known, {place for place, each in enumerate(plainly) if each and plain.knows(each)})
            repeats = window.take(labels)
            window.keep(seq, results, results)
            self.assertEqual(repeats, plain.perform(asked, seq, results))
            for session in "abc":
                for number in range(NUMBER_MAX + 6):
                    request = Request(session, number)
                    self.assertEqual(window.answer(request), plain.answer(request), (seq, request))
                    self.assertEqual(
                        bool(window.repeats([Label(1, "kv", session, number)])), plain.knows(request), (seq, request)
                    )

    def test_heard_before_it_is_asked(self) -> None:
        """What a client says it has heard the outcome of is performed once and forgotten."""
        window = DedupTable()
        asked = [Label(3, "kv", "a", first=1, done=9)]
        self.assertEqual(window.take(asked), frozenset())
        window.keep(1, [b"one", b"two", b"three"], [b"1", b"2", b"3"])
        self.assertEqual([window.answer(Request("a", number)) for number in (1, 2, 3)], [None] * 3)
        self.assertEqual(window.take(asked), frozenset({0, 1, 2}))

    def test_cost(self) -> None:
        """What is asked side by side is kept as one."""
        self.patch(dedup, "ANSWERS_MAX", 65_536)
        window = DedupTable()
        for seq in range(1, 6):
            window.take([Label(1000, "kv", "a", seq * 1000)])
            window.keep(seq, [b""] * 1000, [b""] * 1000)
        self.assertEqual(len(window._sessions["a"].ranges), 5)

    def test_payloads(self) -> None:
        """They are digested only where a client keeps its answers waiting."""
        self.patch(dedup, "PAYLOADS_BYTES_MAX", 4 * (1 + dedup._OBJECT_BYTES))
        digested: list[bytes] = []
        window = DedupTable(lambda payload: digested.append(payload) or 0)
        for heard in (True, False):
            for number in range(1, 10):
                window.take([Label(1, "kv", f"heard {heard}", number, done=number - 1 if heard else 0)])
                window.keep(number, [b""], [b"%d" % number])
            # The last one of the first client is never said to be heard.
            self.assertEqual(digested, [] if heard else [b"9", b"1", b"2", b"3", b"4", b"5"])


class OnDisk(unittest.SynchronousTestCase):
    """The window as it goes to disk."""

    def setUp(self) -> None:
        self.patch(dedup, "ANSWERS_MAX", ANSWERS_MAX)
        self.patch(dedup, "SESSIONS_MAX", SESSIONS_MAX)
        self.patch(dedup, "ROW_ANSWERS", 3)

    @settings(max_examples=100)
    @given(
        entries=st.lists(st.lists(ASKED, min_size=1, max_size=4), max_size=12),
        more=st.lists(st.lists(ASKED, min_size=1, max_size=4), max_size=6),
    )
    def test_same_again(self, entries: list[list[Asked | None]], more: list[list[Asked | None]]) -> None:
        """It is as it was when it was cut, whatever is taken before it is read; and goes on as the first one would."""
        window, plain, again = DedupTable(), Plain(), DedupTable()
        seq = 0

        def take(into: DedupTable, asked: list[Asked | None], seq: int) -> frozenset[int]:
            results = [b"%d.%d" % (seq, place) for place in range(len(one_by_one(asked)))]
            repeats = into.take(labels_for(asked))
            into.keep(seq, results, results)
            return repeats

        for seq, asked in enumerate(entries, 1):
            take(window, asked, seq)
            plain.perform(asked, seq, [b"%d.%d" % (seq, place) for place in range(len(one_by_one(asked)))])
        rows = window.rows()
        repeats = [take(window, asked, number) for number, asked in enumerate(more, seq + 1)]
        again.restore_rows(dict(rows))
        for session in "abc":
            for number in range(NUMBER_MAX + 6):
                request = Request(session, number)
                self.assertEqual(again.answer(request), plain.answer(request))
        self.assertEqual([take(again, asked, number) for number, asked in enumerate(more, seq + 1)], repeats)
        self.assertEqual(dict(again.rows()), dict(window.rows()))
