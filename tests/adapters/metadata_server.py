"""Fake metadata services of three clouds on a loopback port, modelled on their documentation and logs.

A :class:`MetadataServer` serves one cloud's API over real connections, or injects a fault while ``fault`` is set. It
records every request, so that tests can wait for requests and inspect them.
"""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from email.utils import formatdate
from typing import Any, Protocol

import attrs
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.protocols.policies import WrappingFactory
from twisted.trial import unittest
from twisted.web.http_headers import Headers
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request, Site

from tests.adapters.recording_sink import RecordingSink, adapter_context
from txvbcast.adapters import polling
from txvbcast.config import Address

#: A size far above the client's limit.
HUGE_BYTES = 16 << 20

#: A function that handles a request in place of the normal response.
Fault = Callable[[Request], None]


@attrs.frozen
class RecordedRequest:
    """A request that the server received."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Headers
    body: bytes

    def header(self, name: str) -> str:
        """Return a header's first value, or an empty string if it is missing."""
        return (self.headers.getRawHeaders(name) or [""])[0]


class Pages(Protocol):
    """The metadata API of one cloud."""

    def answer(self, asked: RecordedRequest, request: Request) -> None:
        """Respond to a request, immediately or later."""


def reply(request: Request, body: object, status: int = 200, **headers: str) -> None:
    """Send a response. A string body is sent as it is, anything else as JSON."""
    request.setResponseCode(status)
    for name, value in headers.items():
        request.setHeader(name.replace("_", "-"), value)
    request.write(body.encode() if isinstance(body, str) else json.dumps(body).encode())
    request.finish()


class MetadataServer(Resource):
    """A fake metadata service on an ephemeral port.

    :ivar asked: all requests received, oldest first.
    :ivar fault: if set, handles the requests whose path contains ``at``.
    """

    isLeaf = True

    def __init__(self, pages: Pages, host: str = "127.0.0.1") -> None:
        super().__init__()
        self.asked: list[RecordedRequest] = []
        self.fault: Fault | None = None
        self.at = ""
        self._pages = pages
        self._waiting: list[tuple[Callable[[], bool], Deferred[None]]] = []
        self._connections = WrappingFactory(_Site(self, timeout=None))
        self._port = reactor.listenTCP(0, self._connections, interface=host)
        self.endpoint = "http://" + str(Address(host, self._port.getHost().port))

    def inject_fault(self, fault: Fault, at: str = "") -> None:
        """Inject ``fault`` into requests whose path contains ``at``, until :meth:`clear_fault` is called."""
        self.fault, self.at = fault, at

    def clear_fault(self) -> None:
        """Resume normal responses."""
        self.fault = None

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires once ``condition`` is true. It is checked now and after each request."""
        waiting: Deferred[None] = Deferred()
        self._waiting.append((condition, waiting))
        self._check_waiters()
        return waiting

    def until_requested(self, times: int = 1, path: str = "") -> Deferred[None]:
        """Return a Deferred that fires after ``times`` more requests whose path contains ``path``."""
        before = self.count(path)
        return self.until(lambda: self.count(path) >= before + times)

    def count(self, path: str = "", method: str = "") -> int:
        """Return the number of requests that match ``path`` and ``method``."""
        return sum(path in asked.path and asked.method.startswith(method) for asked in self.asked)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._connections.protocols)

    def close(self) -> Deferred[None]:
        """Stop listening and abort all connections."""
        for connection in self._connections.protocols:
            connection.transport.abortConnection()
        return self._port.stopListening()

    def render(self, request: Request) -> int:
        """Record a request, and respond to it or inject the fault."""
        query = {name.decode(): values[0].decode() for name, values in request.args.items()}
        asked = RecordedRequest(
            request.method.decode(), request.path.decode(), query, request.requestHeaders, request.content.read()
        )
        self.asked.append(asked)
        request.notifyFinish().addErrback(lambda _gone: None)
        if self.fault is not None and self.at in asked.path:
            self.fault(request)
        else:
            self._pages.answer(asked, request)
        self._check_waiters()
        return NOT_DONE_YET

    def _check_waiters(self) -> None:
        ready = [waiting for condition, waiting in self._waiting if condition()]
        self._waiting = [pair for pair in self._waiting if pair[1] not in ready]
        for waiting in ready:
            waiting.callback(None)


class _Site(Site):
    """A site without an access log."""

    def log(self, request: Request) -> None:
        """Log nothing."""


# --- faults ---------------------------------------------------------------------------------------


def hang(request: Request) -> None:
    """Never respond."""


def hang_in_body(request: Request) -> None:
    """Send the start of a response, and never finish it."""
    request.setHeader("Content-Length", "1000")
    request.write(b'{"DocumentIncarnation": 1, ')


def cut(request: Request) -> None:
    """Close the connection without responding."""
    request.transport.loseConnection()


def cut_in_body(request: Request) -> None:
    """Close the connection in the middle of a JSON body."""
    hang_in_body(request)
    request.transport.loseConnection()


def half_json(request: Request) -> None:
    """Send a complete response whose body is truncated JSON."""
    reply(request, '{"DocumentIncarnation": 1, "Events": [{"EventId": "A1')


def garbage(request: Request) -> None:
    """Send bytes that are not HTTP."""
    request.transport.write(b"\x00\xff\xfe SSH-2.0-garbage\r\n\r\n" * 3)
    request.transport.loseConnection()


def binary(request: Request) -> None:
    """Send a body that is not valid UTF-8."""
    request.write(b"\xff\xfe\xfd")
    request.finish()


def deep(request: Request) -> None:
    """Send JSON that is nested too deeply to parse."""
    reply(request, "[" * 100_000)


def deep_inside(request: Request) -> None:
    """Send JSON that is nested too deeply inside an unknown field."""
    reply(request, '{"new": ' + "[" * 1_000_000)


def huge(request: Request) -> None:
    """Send a 16 MiB body in small chunks, so that several arrive in one read."""
    for _ in range(HUGE_BYTES >> 12):
        request.write(b" " * (1 << 12))
    request.finish()


def until_closed(request: Request) -> None:
    """Send a body without a Content-Length, ended by closing the connection."""
    request.transport.write(b'HTTP/1.1 200 OK\r\n\r\n{"events": ["a"]}')
    request.transport.loseConnection()


def huge_header(request: Request) -> None:
    """Send a 16 MiB header."""
    request.transport.write(b"HTTP/1.1 200 OK\r\nX: " + b"x" * HUGE_BYTES + b"\r\n\r\n")


def status(code: int, **headers: str) -> Fault:
    """Return a fault that responds with an error status and the given headers."""
    return lambda request: reply(request, f"<html>error {code}</html>", code, **headers)


def responds_with(body: object, **headers: str) -> Fault:
    """Return a fault that responds with status 200 and the given body."""
    return lambda request: reply(request, body, **headers)


def after(delay_s: float, fault: Fault) -> Fault:
    """Return a fault that runs ``fault`` after a delay."""

    def later(request: Request) -> None:
        call = reactor.callLater(delay_s, fault, request)
        request.notifyFinish().addErrback(lambda _gone: call.cancel())

    return later


class CloudCase(unittest.TestCase):
    """A base class that provides a cloud adapter, its sink and a fake metadata service.

    :cvar adapter: the adapter's module.
    :cvar pages_of: the factory of the fake cloud API.
    :cvar options: the adapter options for every test.
    """

    adapter: Any
    pages_of: Callable[[], Any]
    options: Mapping[str, object] = {}

    def setUp(self) -> None:
        self.pages = type(self).pages_of()
        self.server = MetadataServer(self.pages)
        self.addCleanup(self.server.close)
        self.sink = RecordingSink()
        # Shorten the backoff, since these tests do not check its timing.
        self.patch(polling, "back_off_s", lambda failures: 0.005 * (1 + failures))

    def make(self, **options: object) -> Any:
        """Create an adapter without starting it."""
        given = {"endpoint": self.server.endpoint, "timeout": "5s", **self.options, **options}
        return self.adapter.make(given, adapter_context(reactor))

    def start(self, **options: object) -> Any:
        """Create and start an adapter, which is stopped when the test ends."""
        adapter = self.make(**options)
        adapter.start(self.sink)
        self.addCleanup(adapter.stop)
        return adapter

    async def polled(self, times: int = 2) -> None:
        """Wait for ``times`` more successful polls, so that the adapter has processed any earlier change."""
        await self.sink.until_called("connected", len(self.sink.of("connected")) + times)

    async def lost(self, fault: Fault, words: str, at: str = "") -> str:
        """Inject a fault, check that the reported problem contains ``words``, then check that the adapter recovers."""
        before = len(self.sink.of("lost"))
        self.server.inject_fault(fault, at)
        await self.sink.until_called("lost", before + 2)
        problems = [call[0] for call in self.sink.of("lost")[before:]]
        for problem in problems:
            self.assertIn(words, problem)
            self.assertIn(self.server.endpoint + at, problem)
            self.assertLess(len(problem), 500)
        self.server.clear_fault()
        await self.polled()
        return problems[0]

    async def survives(self, at: str = "", json: bool = True) -> None:
        """Check that the adapter reports, and recovers from, each kind of fault on the path ``at``."""
        faults = [
            (cut, "can it reach the metadata service?"),
            (cut_in_body, "can it reach the metadata service?"),
            (garbage, "can it reach the metadata service?"),
            (huge, "more than 1MiB"),
            (status(403), "returned status 403: b'<html>error 403</html>'"),
            (status(429, Retry_After="0"), "returned status 429"),
            (status(500), "returned status 500"),
            (binary, "invalid response"),
        ]
        if json:
            faults += [
                (half_json, "invalid response"),
                (deep, "invalid response"),
                (responds_with("[]x"), "invalid response"),
            ]
        for fault, words in faults:
            await self.lost(fault, words, at)

    def warnings(self) -> list[str]:
        """Return a list that collects the text of all warnings logged from now on."""
        said: list[str] = []

        def observe(event: Mapping[str, Any]) -> None:
            if event.get("log_level") is LogLevel.warn:
                said.append(formatEvent(event))

        globalLogPublisher.addObserver(observe)
        self.addCleanup(globalLogPublisher.removeObserver, observe)
        return said


# --- Azure ----------------------------------------------------------------------------------------


def azure_event(
    event_id: str = "C7061BAC",
    event_type: str = "Freeze",
    status: str = "Scheduled",
    resources: Sequence[str] = ("vm1",),
    in_s: float = 900.0,
    duration_s: object = 9,
    **other: object,
) -> dict[str, object]:
    """Return an item for Azure's ``Events`` list, with NotBefore ``in_s`` seconds from now."""
    return {
        "EventId": event_id,
        "EventStatus": status,
        "EventType": event_type,
        "ResourceType": "VirtualMachine",
        "Resources": list(resources),
        "NotBefore": formatdate(time.time() + in_s, usegmt=True) if status == "Scheduled" else "",
        "Description": "Host server is undergoing maintenance.",
        "EventSource": "Platform",
        "DurationInSeconds": duration_s,
        **other,
    }


class AzurePages:
    """A fake of Azure's Scheduled Events and instance metadata APIs.

    :ivar approved: the IDs of the events that the VM has approved.
    :ivar starts: whether an approved event starts immediately.
    """

    def __init__(self, name: str = "vm1") -> None:
        self.name = name
        self.incarnation = 1
        self.events: list[dict[str, object]] = []
        self.approved: list[str] = []
        self.starts = True

    def publish(self, *events: dict[str, object], incarnation: int | None = None) -> None:
        """Replace the events. The document's incarnation is incremented unless it is given."""
        self.events = list(events)
        self.incarnation = self.incarnation + 1 if incarnation is None else incarnation

    def start(self) -> None:
        """Mark all events as started."""
        self.publish(*({**event, "EventStatus": "Started", "NotBefore": ""} for event in self.events))

    def answer(self, asked: RecordedRequest, request: Request) -> None:
        if asked.header("Metadata") != "true" or not asked.query.get("api-version"):
            reply(request, {"error": "Bad request. Required metadata header not specified"}, 400)
        elif asked.path == "/metadata/instance":
            reply(request, {"compute": {"name": self.name, "vmId": "5c08b38e"}, "network": {}})
        elif asked.path != "/metadata/scheduledevents":
            reply(request, {"error": "Not found"}, 404)
        elif asked.method == "POST":
            self._approve(asked, request)
        else:
            reply(request, {"DocumentIncarnation": self.incarnation, "Events": self.events})

    def _approve(self, asked: RecordedRequest, request: Request) -> None:
        ids = [start["EventId"] for start in json.loads(asked.body)["StartRequests"]]
        if not set(ids) <= {event["EventId"] for event in self.events}:
            reply(request, {"error": "unknown event"}, 400)
            return
        self.approved += ids
        if self.starts:
            self.start()
        reply(request, "")


# --- Google ---------------------------------------------------------------------------------------


class GcePages:
    """A fake of Google's ``maintenance-event`` and ``preempted`` long polls, and of ``upcoming-maintenance``.

    :ivar upcoming: the value of ``upcoming-maintenance``, or None for a 404, as on most machine types.
    """

    def __init__(self, value: str = "NONE") -> None:
        self.value = value
        self.version = 1
        self.preempted = "FALSE"
        self.upcoming: object = None
        self._polls: dict[Request, IDelayedCall] = {}

    @property
    def etag(self) -> str:
        """The current value's ETag: 16 hexadecimal digits, as on the real service."""
        return f"{self.version:016x}"

    def set(self, value: str) -> None:
        """Set ``maintenance-event`` and complete its long polls."""
        self.value = value
        self.version += 1
        self.wake()

    def preempt(self, preempted: str = "TRUE") -> None:
        """Set ``preempted`` and complete its long polls."""
        self.preempted = preempted
        self.wake("preempted")

    def wake(self, key: str = "maintenance-event") -> None:
        """Complete all long polls for a key, as if they had timed out."""
        for request in list(self._polls):
            if request.path.decode().endswith(key):
                self._respond(request)

    def answer(self, asked: RecordedRequest, request: Request) -> None:
        key = asked.path.removeprefix("/computeMetadata/v1/instance/")
        if asked.header("Metadata-Flavor") != "Google":
            reply(request, "Missing Metadata-Flavor:Google header.", 403)
        elif key == "upcoming-maintenance" and self.upcoming is not None:
            reply(request, self.upcoming, Metadata_Flavor="Google")
        elif key not in ("maintenance-event", "preempted"):
            reply(request, "not found", 404)
        elif asked.query.get("wait_for_change") == "true" and asked.query.get("last_etag") == self._state(request)[1]:
            self._polls[request] = reactor.callLater(float(asked.query["timeout_sec"]), self._respond, request)
            request.notifyFinish().addErrback(lambda _gone: self._forget(request))
        else:
            self._respond(request)

    def _state(self, request: Request) -> tuple[str, str]:
        """Return the requested value and its ETag."""
        if request.path.endswith(b"preempted"):
            return self.preempted, f"{len(self.preempted):016x}"
        return self.value, self.etag

    def _respond(self, request: Request) -> None:
        self._forget(request)
        value, etag = self._state(request)
        reply(request, value, ETag=etag, Metadata_Flavor="Google", Content_Type="application/text")

    def _forget(self, request: Request) -> None:
        call = self._polls.pop(request, None)
        if call is not None and call.active():
            call.cancel()


# --- Amazon ---------------------------------------------------------------------------------------


class AwsPages:
    """A fake of EC2's IMDSv2, which requires a token for every request.

    :ivar events: the items of ``events/maintenance/scheduled``.
    :ivar history: the items of ``events/maintenance/history``.
    :ivar spot: the value of ``spot/instance-action``, if any.
    :ivar rebalance: the rebalance recommendation, if any.
    """

    def __init__(self) -> None:
        self.events: list[Any] | None = []
        self.history: list[Any] | None = None
        self.spot: dict[str, Any] | None = None
        self.rebalance: dict[str, str] | None = None
        self._tokens = 0
        self._valid = ""

    def expire(self) -> None:
        """Invalidate the current token."""
        self._valid = ""

    def answer(self, asked: RecordedRequest, request: Request) -> None:
        if asked.path == "/latest/api/token":
            self._give_token(asked, request)
        elif not self._valid or asked.header("X-aws-ec2-metadata-token") != self._valid:
            reply(request, "", 401)
        else:
            pages = {
                "/latest/meta-data/events/maintenance/scheduled": self.events,
                "/latest/meta-data/events/maintenance/history": self.history,
                "/latest/meta-data/spot/instance-action": self.spot,
                "/latest/meta-data/events/recommendations/rebalance": self.rebalance,
            }
            page = pages.get(asked.path)
            reply(request, "" if page is None else page, 404 if page is None else 200)

    def _give_token(self, asked: RecordedRequest, request: Request) -> None:
        seconds = asked.header("X-aws-ec2-metadata-token-ttl-seconds")
        if asked.method != "PUT" or not seconds.isdecimal() or not 1 <= int(seconds) <= 21600:
            reply(request, "", 400)
            return
        self._tokens += 1
        self._valid = f"AQAEA{self._tokens}=="
        reply(request, self._valid, X_aws_ec2_metadata_token_ttl_seconds=seconds)
