"""The ``gce`` adapter: long-polls Compute Engine metadata for live migrations, terminations and preemptions.

The protocol follows Google's pages "Query metadata server for maintenance event notices", "Handle GPU host maintenance
events", "Monitor and plan for a host maintenance event", "Create and use Spot VMs" and "View and query VM metadata".

Google does not report how long maintenance takes, so the adapter reports the configured length. A long poll's
connection can die silently, so ``wait`` and ``timeout`` must leave time to detect a preemption within its notice.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.cloud_metadata import MetadataClient, MetadataResponse, NamedTimers, parse_time
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import PlatformAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

ENDPOINT: Final = "http://169.254.169.254"
_INSTANCE: Final = "/computeMetadata/v1/instance"
PATH: Final = f"{_INSTANCE}/maintenance-event"
PREEMPTED_PATH: Final = f"{_INSTANCE}/preempted"
UPCOMING_PATH: Final = f"{_INSTANCE}/upcoming-maintenance"
_HEADERS: Final = {"Metadata-Flavor": "Google"}
#: An ETag that never matches, so that the service returns the current value immediately.
NO_ETAG: Final = "0"
ETAG_CHARS_MAX: Final = 200
#: Retry delay after a 503, which the service returns during maintenance.
UNAVAILABLE_S: Final = 1.0
#: Delay between long polls. It matters only if the service responds without waiting.
PAUSE_S: Final = 0.1

NONE: Final = "NONE"
#: The kind of VM change for each value of ``maintenance-event``.
KINDS: Final[Mapping[str, str]] = {
    "MIGRATE_ON_HOST_MAINTENANCE": "migrate_out",
    "TERMINATE_ON_HOST_MAINTENANCE": "redeploy",
    "SHUTDOWN_ON_HOST_MAINTENANCE": "redeploy",  # its name in older documentation
}

#: The values of ``preempted``. A preempted VM is stopped within 30 seconds.
PREEMPTED: Final = "TRUE"
NOT_PREEMPTED: Final = "FALSE"
PREEMPTION_NOTICE_S: Final = 30.0

#: Seconds of notice that a VM with a GPU gets before it is terminated. Other VMs get one minute, and the metadata does
#: not say which period applies.
TERMINATION_NOTICE_S: Final = 3600.0


class UpcomingMaintenance(msgspec.Struct, frozen=True):
    """The content of the ``upcoming-maintenance`` metadata key, which only some machine types provide.

    :ivar window_start_time: the earliest time at which the maintenance can start.
    :ivar maintenance_status: ``PENDING``, or ``ONGOING`` once it has started, which can be long before its window.
    """

    window_start_time: str = ""
    maintenance_status: str = ""


@attrs.frozen
class _Timing:
    """The timing of one kind of Compute Engine host maintenance.

    :ivar notice_s: the maximum time from Google's notice to the start of the maintenance.
    :ivar length_s: the maximum duration of the maintenance.
    :ivar wait_s: the time from Google's notice until the node announces its absence. If it is not positive, the node
        announces the absence immediately.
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
    timings: Mapping[str, _Timing]


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    endpoint = given.url("endpoint", ENDPOINT)
    wait_s = round(given.duration_s("wait", "10s", least_s=1.0))
    timeout_s = given.duration_s("timeout", "5s")
    lead_s = given.duration_s("lead", "60s")
    migration_s = given.duration_s("migration_notice", "60s")
    termination_s = given.duration_s("termination_notice", f"{TERMINATION_NOTICE_S:g}s")
    # Delay the announcement only if the operator has configured the notice period, which may otherwise be just a
    # minute.
    known_s = termination_s if "termination_notice" in options else 0.0
    timings = {
        "migrate_out": _Timing(migration_s, given.duration_s("migration_length", "60s"), migration_s - lead_s),
        "redeploy": _Timing(termination_s, given.duration_s("termination_length", "5m"), known_s - lead_s),
    }
    given.finish()
    return GceAdapter(_Settings(endpoint, wait_s, timeout_s, lead_s, timings), context)


class _Watch:
    """A long-polling loop for one metadata value.

    :param on_response: awaited with each response (including a 404) and its ETag.
    :param unavailable: called when the service returns 503 because it is under maintenance itself.
    :param on_result: called after each poll with the path and the problem, which is empty on success.
    """

    def __init__(
        self,
        reactor: Any,
        metadata: MetadataClient,
        settings: _Settings,
        path: str,
        on_response: Callable[[MetadataResponse, str], Awaitable[None]],
        unavailable: Callable[[], None],
        on_result: Callable[[str, str], None],
    ) -> None:
        self._metadata = metadata
        self._settings = settings
        self._path = path
        self._on_response = on_response
        self._unavailable = unavailable
        self._on_result = on_result
        self._etag = NO_ETAG
        # Each request has its own timeout, which expires before this timeout for the whole poll.
        poll_s = settings.wait_s + 2 * settings.timeout_s + 1.0
        self._poller = Poller(reactor, self._poll, PAUSE_S, poll_s, partial(on_result, path))

    def start(self) -> None:
        """Start polling, beginning with the current value."""
        self._poller.start()

    def stop(self) -> None:
        self._poller.stop()

    async def _poll(self) -> None:
        try:
            response = await self._fetch()
        except PlatformUnreachable:
            self._etag = NO_ETAG  # after a failure, fetch the current value without waiting for a change
            raise
        etag = response.header("ETag")[:ETAG_CHARS_MAX] or NO_ETAG
        await self._on_response(response, etag)
        self._etag = etag
        self._on_result(self._path, "")

    async def _fetch(self) -> MetadataResponse:
        wait_s = self._settings.wait_s
        query = {"wait_for_change": "true", "last_etag": self._etag, "timeout_sec": str(wait_s)}
        timeout_s = self._settings.timeout_s if self._etag == NO_ETAG else wait_s + self._settings.timeout_s
        response = await self._metadata.request(
            "GET", self._path, _HEADERS, query, timeout_s=timeout_s, also=(404, 503)
        )
        if response.status == 503:
            self._unavailable()
            refused = response.status_error()
            raise PlatformUnreachable(str(refused), refused.retry_after_s or UNAVAILABLE_S)
        if response.status == 200 and response.header("Metadata-Flavor") != "Google":
            raise response.invalid_error("the 'Metadata-Flavor: Google' header is missing")
        return response


@implementer(IChangeAdapter)
class GceAdapter(PlatformAdapter):
    """An adapter that reports Compute Engine preemptions and host maintenance to the node.

    The absence for host maintenance begins shortly before the maintenance may start, and ends when
    ``maintenance-event`` returns to ``NONE``.
    """

    kinds = ("migrate_out", "redeploy")

    def __init__(self, settings: _Settings, context: AdapterContext) -> None:
        self._settings = settings
        self._reactor = context.reactor
        self._timeouts = context.timeouts
        self._metadata = MetadataClient(context.timeouts, settings.endpoint, settings.timeout_s, "Google Cloud")
        self._timers = NamedTimers(context.reactor)
        self._watches: list[_Watch] = []
        self._problems: dict[str, str] = {}
        self._value = NONE
        self._source_id = ""
        self._noticed_s = 0.0
        self._window_s = 0.0
        self._is_ongoing = False

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        for path, on_response in ((PATH, self._on_maintenance), (PREEMPTED_PATH, self._on_preempted)):
            watch = _Watch(
                self._timeouts, self._metadata, self._settings, path, on_response, self._announce, self._report_result
            )
            self._watches.append(watch)
            watch.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        for watch in self._watches:
            watch.stop()
        self._timers.close()

    def _report_result(self, path: str, problem: str) -> None:
        """Report the result of a long poll to the node.

        The adapter counts as connected only while the polls of both ``maintenance-event`` and ``preempted`` succeed.
        """
        if problem:
            self._problems[path] = problem
            self._sink.lost(problem)
            return
        self._problems.pop(path, None)
        if not self._problems:
            self._sink.connected(f"maintenance-event at {self._metadata.endpoint}")

    # --- maintenance -------------------------------------------------------------------------

    async def _on_maintenance(self, response: MetadataResponse, etag: str) -> None:
        if response.status == 404:
            raise response.status_error()
        value = response.text()
        if value != NONE and value not in KINDS:
            raise response.invalid_error("the 'maintenance-event' key has an unknown value")
        is_termination = value != NONE and KINDS[value] == "redeploy"
        upcoming = await self._fetch_upcoming() if is_termination else UpcomingMaintenance()
        opens_s = parse_time(upcoming.window_start_time)
        self._window_s = 0.0 if opens_s is None else self._reactor.seconds() + opens_s - time.time()
        self._is_ongoing = upcoming.maintenance_status == "ONGOING"
        if value != self._value:
            self._on_value(value, etag)
        self._announce()

    async def _fetch_upcoming(self) -> UpcomingMaintenance:
        """Return the upcoming maintenance, with empty fields if it is unknown."""
        try:
            response = await self._metadata.request("GET", UPCOMING_PATH, _HEADERS, {"alt": "json"})
            return response.decode_json(UpcomingMaintenance)
        except PlatformUnreachable:  # most machine types do not have this value
            return UpcomingMaintenance()

    def _on_value(self, value: str, etag: str) -> None:
        """Handle a change in the ``maintenance-event`` metadata value, and end any maintenance in progress.

        For example, the value changes from migration to termination if a live migration fails.
        """
        self._timers.cancel("begin")
        if self._source_id in self._sink.in_progress():
            self._sink.end(self._source_id, "done" if value == NONE else "failed")
        log.info("Google Cloud maintenance-event changed to {value}", value=value)
        self._value, self._source_id, self._noticed_s = value, f"{value} {etag}", self._reactor.seconds()

    def _announce(self) -> None:
        """Schedule an absence announcement if host maintenance is pending.

        This runs after every poll, which extends the absence for as long as ``maintenance-event`` is set.
        """
        if self._value == NONE:
            return
        timing = self._settings.timings[KINDS[self._value]]
        due_s = max(self._noticed_s + timing.wait_s, self._window_s - self._settings.lead_s)
        self._timers.schedule("begin", 0.0 if self._is_ongoing else due_s - self._reactor.seconds(), self._begin)

    def _begin(self) -> None:
        kind = KINDS[self._value]
        timing = self._settings.timings[kind]
        starts_s = self._noticed_s + timing.notice_s
        if not self._is_ongoing:
            starts_s = max(starts_s, self._window_s)
        expected_s = round(max(0.0, starts_s - self._reactor.seconds()) + timing.length_s, 1)
        self._sink.begin(kind, {"expected_s": expected_s, "maintenance_event": self._value}, self._source_id, False)

    # --- preemption --------------------------------------------------------------------------

    async def _on_preempted(self, response: MetadataResponse, _etag: str) -> None:
        """Announce a preemption immediately, because only 30 seconds remain."""
        if response.status == 404:  # the service lacks this value, and returns 404 without waiting
            await deferLater(self._reactor, self._settings.wait_s)
            return
        value = response.text()
        if value == PREEMPTED:
            expected_s = PREEMPTION_NOTICE_S + self._settings.timings["redeploy"].length_s
            self._sink.begin("redeploy", {"expected_s": expected_s, "preempted": True}, "preempted", False)
        elif value != NOT_PREEMPTED:
            raise response.invalid_error("the 'preempted' key has an unknown value")
        elif "preempted" in self._sink.in_progress():
            self._sink.end("preempted", "done")
