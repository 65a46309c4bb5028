"""That the comparison finds what differs: etcd is held against itself, with something changed on the way."""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import attrs
from twisted.trial import unittest

from tests import ROOT
from tests.api.etcd.compare import LENGTH
from tests.api.etcd.comparison import Comparison, Difference
from tests.api.etcd.generator import sequence
from tests.api.etcd.over_json import Answer, JsonConnection
from tests.api.etcd.report import describe, report
from tests.api.etcd.requests import Call, OpenWatch, Request
from tests.api.etcd.servers import etcd
from tests.api.etcd.side import Side
from tests.tiers import extended

#: Each change is found within so many sequences.
SEEDS: Final = range(1, 100)
#: What changes no answer here if it is left out, and what makes a request at all.
SILENT: Final = {"serializable", "physical", "progress_notify", "fragment", "password", "role"}
WHOLE: Final = {"create_request", "cancel_request", "progress_request"}

Change = Callable[[dict[str, Any]], dict[str, Any]]


def without(name: str) -> Change:
    """Loses a field."""
    return lambda document: {key: value for key, value in document.items() if key != name}


def with_other(name: str, change: Callable[[Any], Any]) -> Change:
    """Changes a field where it is."""
    return lambda document: document | ({name: change(document[name])} if name in document else {})


def one_more(number: str) -> str:
    """The next number, as JSON has it."""
    return str(int(number) + 1)


ANSWERS: Final[Mapping[str, Change]] = {
    "a term is missing": without("raft_term"),
    "a revision is too high": with_other("mod_revision", one_more),
    "a count of writes is too high": with_other("version", one_more),
    "a number is none in quotes": with_other("count", int),
    "a default is written out": lambda document: {"more": False} | document,
    "keys are the other way round": with_other("kvs", lambda kvs: kvs[::-1]),
    "an error has another word": with_other("message", lambda message: message.replace("required", "wanted")),
    "an error has another code": with_other("code", lambda code: 2 if code == 11 else code),
    "a lease has more time than it got": with_other("TTL", lambda ttl: ttl + "0"),
    "a lease has another time": with_other("grantedTTL", one_more),
    "the first event is lost": with_other("events", lambda events: events[1:] or events),
    "events come twice": with_other("events", lambda events: events * 2),
    "events are the other way round": with_other("events", lambda events: events[::-1]),
    "a watch is ended for no reason": without("compact_revision"),
}


def changed(value: Any, change: Change) -> Any:
    """The same with every object in it changed."""
    match value:
        case dict():
            return change({name: changed(each, change) for name, each in value.items()})
        case list():
            return [changed(each, change) for each in value]
    return value


@attrs.define(eq=False)
class Changing:
    """A connection that passes on something else than it gets."""

    connection: Any
    request: Change = dict
    answer: Change = dict
    status: Callable[[Any], Any] = int

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection, name)

    def send(self, path: str, body: Any) -> None:
        self.connection.send(path, changed(body, self.request))

    def receive(self) -> Answer:
        answer = self.connection.receive()
        return attrs.evolve(answer, status=self.status(answer.status), document=changed(answer.document, self.answer))

    def watch(self, bodies: Any) -> ChangingStream:
        return ChangingStream(self.connection.watch(changed(bodies, self.request)), self.answer)


@attrs.frozen
class ChangingStream:
    """Its stream of watches."""

    stream: Any
    answer: Change

    def __iter__(self) -> Iterator[Any]:
        return (changed(answer, self.answer) for answer in self.stream)

    def close(self) -> None:
        self.stream.close()


class ChangedSide(Side):
    """A server whose answers in a sequence are changed."""

    def __init__(self, address: str, **changes: Any) -> None:
        self._plain = JsonConnection(address)
        self._changing = Changing(self._plain, **changes)
        super().__init__(self._changing)

    def ask(self, path: str, body: Any) -> Any:
        self._connection = self._plain
        try:
            return super().ask(path, body)
        finally:
            self._connection = self._changing


@extended
class FindingTests(unittest.SynchronousTestCase):
    """One etcd as it is, and one with a change."""

    timeout = 600

    def setUp(self) -> None:
        self.address, _ = self.start()
        self.other, self.end_other = self.start()

    def start(self) -> tuple[str, Callable[[], None]]:
        """The address of a new server, and what ends it before the test does."""
        undo = contextlib.ExitStack()
        self.addCleanup(undo.close)
        return undo.enter_context(etcd()), undo.close

    def comparison(self, **changes: Any) -> Comparison:
        """Both, with these changes of :class:`Changing`."""
        sides = Side(JsonConnection(self.address)), ChangedSide(self.other, **changes)
        for side in sides:
            self.addCleanup(side.close)
        return Comparison(*sides)

    def find(self, **changes: Any) -> Difference | None:
        """What is found first."""
        comparison = self.comparison(**changes)
        return next(filter(None, map(comparison.run, sequences())), None)

    def test_answers(self) -> None:
        """Whatever differs in an answer or an event is found."""
        missed = [name for name, change in ANSWERS.items() if not self.find(answer=change)]
        self.assertEqual(missed, [])

    def test_status(self) -> None:
        self.assertIsNotNone(self.find(status=lambda status: 500 if status == 412 else status))

    def test_options(self) -> None:
        """No option can be ignored: the requests have them all, and where they matter."""
        missed = [name for name in sorted(options() - SILENT - WHOLE) if not self.find(request=without(name))]
        self.assertEqual(missed, [])

    def test_report(self) -> None:
        """It has both answers, and little more than the requests that are needed."""
        comparison = self.comparison(request=without("prev_kv"))
        found = ((comparison.run(requests), requests) for requests in sequences())
        difference, requests = next(each for each in found if each[0])
        text = report(comparison, requests, difference)
        self.assertRegex(text, r"^the answers to .*'prev_kv': True.* differ:\n")
        self.assertRegex(text, r'(?m)^-.*"prev_kvs?": ')
        _, sent = text.split("after\n")
        self.assertLessEqual(len(sent.splitlines()), 3, text)

    def test_server_ends(self) -> None:
        """What was sent last is told, with all that was sent before."""

        def end(status: int) -> int:
            self.end_other()
            return status

        comparison = self.comparison(status=end)
        requests = next(sequences())
        difference = comparison.run(requests)
        self.assertEqual(difference.request, requests[1])
        text = report(comparison, requests, difference)
        self.assertIn("a server does not go on", text)
        self.assertEqual(text.splitlines()[-2:], [f"  {describe(request)}" for request in requests[:2]])


class GeneratorTests(unittest.SynchronousTestCase):
    """Sequences of requests."""

    def test_seed(self) -> None:
        """They follow from the seed alone, however Python hashes."""
        program = (
            "from tests.api.etcd.generator import sequence; print(sequence(7, 2000, 'json'), sequence(7, 2000, 'grpc'))"
        )
        outputs = [
            subprocess.check_output(
                [sys.executable, "-c", program], cwd=ROOT, env={**os.environ, "PYTHONHASHSEED": hash_seed}
            )
            for hash_seed in ("1", "2")
        ]
        self.assertEqual(*outputs)


def sequences() -> Iterator[list[Request]]:
    """What is sent until something is found."""
    return (sequence(seed, LENGTH, "json") for seed in SEEDS)


def options() -> set[str]:
    """The names of all that requests can say."""
    names = set[str]()

    def see(document: dict[str, Any]) -> dict[str, Any]:
        names.update(document)
        return document

    for request in itertools.chain.from_iterable(sequences()):
        match request:
            case Call(body=said) | OpenWatch(bodies=said):
                changed(said, see)
    return names
