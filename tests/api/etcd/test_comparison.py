"""Tests that the comparison detects differences: etcd is compared with an etcd whose traffic is altered."""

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
from tests.api.etcd.over_json import JsonConnection, Response
from tests.api.etcd.report import describe, report
from tests.api.etcd.requests import Call, OpenWatch, Request
from tests.api.etcd.servers import etcd
from tests.api.etcd.side import Side
from tests.tiers import thorough

#: Every alteration must be detected within these seeds.
SEEDS: Final = range(1, 100)
#: Fields whose omission changes no response here, and fields that determine the kind of a request.
SILENT: Final = {"serializable", "physical", "progress_notify", "fragment", "password", "role"}
WHOLE: Final = {"create_request", "cancel_request", "progress_request"}

Change = Callable[[dict[str, Any]], dict[str, Any]]


def without(name: str) -> Change:
    """Return an alteration that removes a field."""
    return lambda document: {key: value for key, value in document.items() if key != name}


def with_other(name: str, change: Callable[[Any], Any]) -> Change:
    """Return an alteration that changes a field wherever it is present."""
    return lambda document: document | ({name: change(document[name])} if name in document else {})


def one_more(number: str) -> str:
    """Increment a number that is encoded as a JSON string."""
    return str(int(number) + 1)


RESPONSE_CHANGES: Final[Mapping[str, Change]] = {
    "a term is missing": without("raft_term"),
    "a revision is too high": with_other("mod_revision", one_more),
    "a key's version is too high": with_other("version", one_more),
    "a number is not quoted": with_other("count", int),
    "a default is written out": lambda document: {"more": False} | document,
    "keys are reversed": with_other("kvs", lambda kvs: kvs[::-1]),
    "an error has different text": with_other("message", lambda message: message.replace("required", "wanted")),
    "an error has a different code": with_other("code", lambda code: 2 if code == 11 else code),
    "a lease has more TTL than was granted": with_other("TTL", lambda ttl: ttl + "0"),
    "a lease has a different granted TTL": with_other("grantedTTL", one_more),
    "the first event is lost": with_other("events", lambda events: events[1:] or events),
    "events are duplicated": with_other("events", lambda events: events * 2),
    "events are reversed": with_other("events", lambda events: events[::-1]),
    "a watch is cancelled without its compact revision": without("compact_revision"),
}


def changed(value: Any, change: Change) -> Any:
    """Apply ``change`` recursively to every JSON object in ``value``."""
    match value:
        case dict():
            return change({name: changed(each, change) for name, each in value.items()})
        case list():
            return [changed(each, change) for each in value]
    return value


@attrs.define(eq=False)
class Changing:
    """A connection wrapper that alters requests, responses or statuses."""

    connection: Any
    request: Change = dict
    response: Change = dict
    status: Callable[[Any], Any] = int

    def __getattr__(self, name: str) -> Any:
        return getattr(self.connection, name)

    def send(self, path: str, body: Any) -> None:
        self.connection.send(path, changed(body, self.request))

    def receive(self) -> Response:
        response = self.connection.receive()
        return attrs.evolve(
            response, status=self.status(response.status), document=changed(response.document, self.response)
        )

    def watch(self, bodies: Any) -> ChangingStream:
        return ChangingStream(self.connection.watch(changed(bodies, self.request)), self.response)


@attrs.frozen
class ChangingStream:
    """A watch stream wrapper that alters responses."""

    stream: Any
    response: Change

    def __iter__(self) -> Iterator[Any]:
        return (changed(response, self.response) for response in self.stream)

    def close(self) -> None:
        self.stream.close()


class ChangedSide(Side):
    """A server whose traffic is altered during a sequence, but not during setup."""

    def __init__(self, address: str, **changes: Any) -> None:
        self._plain = JsonConnection(address)
        self._changing = Changing(self._plain, **changes)
        super().__init__(self._changing)

    def call(self, path: str, body: Any) -> Any:
        self._connection = self._plain
        try:
            return super().call(path, body)
        finally:
            self._connection = self._changing


@thorough
class DetectionTests(unittest.SynchronousTestCase):
    """A comparison of an unaltered etcd with an altered one."""

    timeout = 600

    def setUp(self) -> None:
        self.address, _ = self.start()
        self.other, self.stop_other = self.start()

    def start(self) -> tuple[str, Callable[[], None]]:
        """Start an etcd server. Return its address, and a function that stops it early."""
        undo = contextlib.ExitStack()
        self.addCleanup(undo.close)
        return undo.enter_context(etcd()), undo.close

    def comparison(self, **changes: Any) -> Comparison:
        """Return a comparison whose second server has the given :class:`Changing` alterations."""
        sides = Side(JsonConnection(self.address)), ChangedSide(self.other, **changes)
        for side in sides:
            self.addCleanup(side.close)
        return Comparison(*sides)

    def find(self, **changes: Any) -> Difference | None:
        """Run sequences with the given alterations, and return the first difference."""
        comparison = self.comparison(**changes)
        return next(filter(None, map(comparison.run, sequences())), None)

    def test_every_altered_response_or_event_is_detected(self) -> None:
        missed = [name for name, change in RESPONSE_CHANGES.items() if not self.find(response=change)]
        self.assertEqual(missed, [])

    def test_altered_http_status_is_detected(self) -> None:
        self.assertIsNotNone(self.find(status=lambda status: 500 if status == 404 else status))

    def test_every_ignored_request_option_is_detected(self) -> None:
        """This shows that the generator uses every option in a situation where it matters."""
        missed = [name for name in sorted(options() - SILENT - WHOLE) if not self.find(request=without(name))]
        self.assertEqual(missed, [])

    def test_report_shows_both_responses_and_a_shrunk_sequence(self) -> None:
        comparison = self.comparison(request=without("prev_kv"))
        found = ((comparison.run(requests), requests) for requests in sequences())
        difference, requests = next(each for each in found if each[0])
        text = report(comparison, requests, difference)
        self.assertRegex(text, r"^the responses to .*'prev_kv': True.* differ:\n")
        self.assertRegex(text, r'(?m)^-.*"prev_kvs?": ')
        _, sent = text.split("after\n")
        self.assertLessEqual(len(sent.splitlines()), 3, text)

    def test_report_lists_all_requests_when_a_server_dies(self) -> None:
        def end(status: int) -> int:
            self.stop_other()
            return status

        comparison = self.comparison(status=end)
        requests = next(sequences())
        difference = comparison.run(requests)
        self.assertEqual(difference.request, requests[1])
        text = report(comparison, requests, difference)
        self.assertIn("a server stopped responding", text)
        self.assertEqual(text.splitlines()[-2:], [f"  {describe(request)}" for request in requests[:2]])


class GeneratorTests(unittest.SynchronousTestCase):
    """Tests of the request generator."""

    def test_sequence_does_not_depend_on_the_python_hash_seed(self) -> None:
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
    """Yield the sequences to try until a difference is found."""
    return (sequence(seed, LENGTH, "json") for seed in SEEDS)


def options() -> set[str]:
    """Return the names of all fields that occur in generated requests."""
    names = set[str]()

    def collect(document: dict[str, Any]) -> dict[str, Any]:
        names.update(document)
        return document

    for request in itertools.chain.from_iterable(sequences()):
        match request:
            case Call(body=body) | OpenWatch(bodies=body):
                changed(body, collect)
    return names
