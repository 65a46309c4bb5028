"""Compute Engine's metadata: a machine hears of its migration, its termination or its preemption by long polls.

Wire facts: Google's pages "Query metadata server for maintenance event notices", "Handle GPU host maintenance events",
"Monitor and plan for a host maintenance event", "Create and use Spot VMs" and "View and query VM metadata".
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.cloud_metadata import Appointments, MetadataClient, MetadataResponse, parse_time
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

ENDPOINT: Final = "http://169.254.169.254"
_INSTANCE: Final = "/computeMetadata/v1/instance"
PATH: Final = f"{_INSTANCE}/maintenance-event"
PREEMPTED_PATH: Final = f"{_INSTANCE}/preempted"
UPCOMING_PATH: Final = f"{_INSTANCE}/upcoming-maintenance"
_HEADERS: Final = {"Metadata-Flavor": "Google"}
#: No ETag is equal to it, so that the present value is told at once.
NO_ETAG: Final = "0"
ETAG_CHARS_MAX: Final = 200
#: During maintenance the service answers 503, and is asked again after this long.
UNAVAILABLE_S: Final = 1.0
#: Between two long polls; only a service that does not wait makes it felt.
PAUSE_S: Final = 0.1

NONE: Final = "NONE"
#: What each value of ``maintenance-event`` is to the cluster.
KINDS: Final[Mapping[str, str]] = {
    "MIGRATE_ON_HOST_MAINTENANCE": "migrate_out",
    "TERMINATE_ON_HOST_MAINTENANCE": "redeploy",
    "SHUTDOWN_ON_HOST_MAINTENANCE": "redeploy",  # its name in older documentation
}

#: The values of ``preempted``: a machine that is preempted is stopped within half a minute.
PREEMPTED: Final = "TRUE"
NOT_PREEMPTED: Final = "FALSE"
PREEMPTION_NOTICE_S: Final = 30.0

#: A machine with a GPU hears of its termination so long ahead, others a minute; the notice does not say which.
TERMINATION_NOTICE_S: Final = 3600.0


class UpcomingMaintenance(msgspec.Struct, frozen=True):
    """``upcoming-maintenance``, which some types of machine have: no maintenance begins before its window."""

    window_start_time: str = ""


@attrs.frozen
class _Course:
    """How a kind of maintenance goes.

    :ivar notice_s: from the platform's word to the maintenance, at most; length_s: from there to its end, at most.
    :ivar wait_s: from the platform's word to the announcement; at once if it is not positive.
    """

    notice_s: float
    length_s: float
    wait_s: float


@attrs.frozen
class _Settings:
    endpoint: str
    wait_s: int
    timeout_s: float
    lead_s: float
    courses: Mapping[str, _Course]


def make(options: Mapping[str, object], surroundings: AdapterContext) -> IChangeAdapter:
    """The factory's ``make``.

    :raises ValueError: an option that is unknown or makes no sense.
    """
    given = AdapterOptions(options)
    endpoint = given.url("endpoint", ENDPOINT)
    wait_s = round(given.duration_s("wait", "10s", least_s=1.0))
    timeout_s = given.duration_s("timeout", "5s")
    lead_s = given.duration_s("lead", "60s")
    migration_s = given.duration_s("migration_notice", "60s")
    termination_s = given.duration_s("termination_notice", f"{TERMINATION_NOTICE_S:g}s")
    # Only an operator knows that the notice is as long as that; nobody having said so, it may be a minute.
    known_s = termination_s if "termination_notice" in options else 0.0
    courses = {
        "migrate_out": _Course(migration_s, given.duration_s("migration_length", "60s"), migration_s - lead_s),
        "redeploy": _Course(termination_s, given.duration_s("termination_length", "5m"), known_s - lead_s),
    }
    given.finish()
    return GceAdapter(_Settings(endpoint, wait_s, timeout_s, lead_s, courses), surroundings)


class _Watch:
    """Long polls of one value.

    :param heard: awaited with each answer, 404 among them, and its ETag.
    :param unavailable: called when the service says that it is being maintained itself.
    :param told: called with the path and what is wrong, or nothing when all is well.
    """

    def __init__(
        self,
        reactor: Any,
        metadata: MetadataClient,
        settings: _Settings,
        path: str,
        heard: Callable[[MetadataResponse, str], Awaitable[None]],
        unavailable: Callable[[], None],
        told: Callable[[str, str], None],
    ) -> None:
        self._metadata = metadata
        self._settings = settings
        self._path = path
        self._heard = heard
        self._unavailable = unavailable
        self._told = told
        self._etag = NO_ETAG
        # Each question has its own time limit, which is met first.
        poll_s = settings.wait_s + 2 * settings.timeout_s + 1.0
        self._poller = Poller(reactor, self._poll, PAUSE_S, poll_s, partial(told, path))

    def start(self) -> None:
        """Ask for the present value, now."""
        self._poller.start()

    def stop(self) -> None:
        """Ask no more."""
        self._poller.stop()

    async def _poll(self) -> None:
        try:
            answer = await self._ask()
        except PlatformUnreachable:
            self._etag = NO_ETAG  # after silence the present value is asked for, whatever it was
            raise
        etag = answer.header("ETag")[:ETAG_CHARS_MAX] or NO_ETAG
        await self._heard(answer, etag)
        self._etag = etag
        self._told(self._path, "")

    async def _ask(self) -> MetadataResponse:
        wait_s = self._settings.wait_s
        query = {"wait_for_change": "true", "last_etag": self._etag, "timeout_sec": str(wait_s)}
        timeout_s = self._settings.timeout_s if self._etag == NO_ETAG else wait_s + self._settings.timeout_s
        answer = await self._metadata.ask("GET", self._path, _HEADERS, query, timeout_s=timeout_s, also=(404, 503))
        if answer.status == 503:
            self._unavailable()
            refused = answer.refused()
            raise PlatformUnreachable(str(refused), refused.retry_after_s or UNAVAILABLE_S)
        if answer.status == 200 and answer.header("Metadata-Flavor") != "Google":
            raise answer.misunderstood("it is not Google's metadata server")
        return answer


@implementer(IChangeAdapter)
class GceAdapter:
    """Tells of maintenance from (about) the platform's word until the platform takes it back, and of a preemption."""

    kinds = ("migrate_out", "redeploy")

    def __init__(self, settings: _Settings, surroundings: AdapterContext) -> None:
        self._settings = settings
        self._reactor = surroundings.reactor
        self._metadata = MetadataClient(surroundings.reactor, settings.endpoint, settings.timeout_s, "Google Cloud")
        self._appointments = Appointments(surroundings.reactor)
        self._watches: list[_Watch] = []
        self._problems: dict[str, str] = {}
        self._value = NONE
        self._source_id = ""
        self._said_s = 0.0
        self._window_s = 0.0

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        for path, heard in ((PATH, self._on_maintenance), (PREEMPTED_PATH, self._on_preempted)):
            watch = _Watch(self._reactor, self._metadata, self._settings, path, heard, self._announce, self._tell)
            self._watches.append(watch)
            watch.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        for watch in self._watches:
            watch.stop()
        self._appointments.close()

    def _tell(self, path: str, problem: str) -> None:
        """The platform is heard when both values are."""
        if problem:
            self._problems[path] = problem
            self._sink.lost(problem)
            return
        self._problems.pop(path, None)
        if not self._problems:
            self._sink.connected(f"maintenance-event at {self._metadata.endpoint}")

    # --- maintenance -------------------------------------------------------------------------

    async def _on_maintenance(self, answer: MetadataResponse, etag: str) -> None:
        if answer.status == 404:
            raise answer.refused()
        value = answer.text()
        if value != NONE and value not in KINDS:
            raise answer.misunderstood("no value of maintenance-event")
        is_termination = value != NONE and KINDS[value] == "redeploy"
        self._window_s = await self._ask_window() if is_termination else 0.0
        if value != self._value:
            self._on_value(value, etag)
        self._announce()

    async def _ask_window(self) -> float:
        """When the window of an announced maintenance opens, by the reactor's clock; 0 if that is not known."""
        try:
            answer = await self._metadata.ask("GET", UPCOMING_PATH, _HEADERS, {"alt": "json"})
            opens_s = parse_time(answer.to_json(UpcomingMaintenance).window_start_time)
        except PlatformUnreachable:  # most machines have no such notice
            return 0.0
        return 0.0 if opens_s is None else self._reactor.seconds() + opens_s - time.time()

    def _on_value(self, value: str, etag: str) -> None:
        """Maintenance comes, is over, or becomes another: a migration that failed ends as a termination."""
        self._appointments.drop("begin")
        if self._source_id in self._sink.in_progress():
            self._sink.end(self._source_id, "done" if value == NONE else "failed")
        log.info("Google's maintenance-event is {value}", value=value)
        self._value, self._source_id, self._said_s = value, f"{value} {etag}", self._reactor.seconds()

    def _announce(self) -> None:
        """When it is time, and again with every word of the platform: it may last as long as the value stands."""
        if self._value == NONE:
            return
        course = self._settings.courses[KINDS[self._value]]
        due_s = max(self._said_s + course.wait_s, self._window_s - self._settings.lead_s)
        self._appointments.make("begin", due_s - self._reactor.seconds(), self._begin)

    def _begin(self) -> None:
        kind = KINDS[self._value]
        course = self._settings.courses[kind]
        starts_s = max(self._said_s + course.notice_s, self._window_s)
        expected_s = round(max(0.0, starts_s - self._reactor.seconds()) + course.length_s, 1)
        self._sink.begin(kind, {"expected_s": expected_s, "maintenance_event": self._value}, self._source_id, False)

    # --- preemption --------------------------------------------------------------------------

    async def _on_preempted(self, answer: MetadataResponse, _etag: str) -> None:
        """At once: half a minute is left."""
        if answer.status == 404:  # by a service that has no such value, and does not wait for it either
            await deferLater(self._reactor, self._settings.wait_s)
            return
        value = answer.text()
        if value == PREEMPTED:
            expected_s = PREEMPTION_NOTICE_S + self._settings.courses["redeploy"].length_s
            self._sink.begin("redeploy", {"expected_s": expected_s, "preempted": True}, "preempted", False)
        elif value != NOT_PREEMPTED:
            raise answer.misunderstood("no value of preempted")
        elif "preempted" in self._sink.in_progress():
            self._sink.end("preempted", "done")
