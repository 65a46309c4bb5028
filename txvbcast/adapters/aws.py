"""The ``aws`` adapter: polls EC2 instance metadata for scheduled events, spot interruptions and rebalance notices.

The protocol follows Amazon's pages "Scheduled events for your instances", "Spot Instance interruption notices", "EC2
instance rebalance recommendations" and "Use the Instance Metadata Service" (IMDSv2).

A boot after ``NotBefore`` ends an event's absence. That includes network maintenance, which the adapter cannot
distinguish from power maintenance. While requests fail, the adapter still announces known events on time.
"""

import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Annotated, Any, Final

import attrs
import msgspec
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.cloud_metadata import (
    ItemParser,
    MetadataClient,
    MetadataResponse,
    NamedTimers,
    parse_time,
    read_item,
)
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import GuessingAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink

log = Logger()

ENDPOINT: Final = "http://169.254.169.254"
TOKEN_PATH: Final = "/latest/api/token"
SCHEDULED_PATH: Final = "/latest/meta-data/events/maintenance/scheduled"
HISTORY_PATH: Final = "/latest/meta-data/events/maintenance/history"
SPOT_PATH: Final = "/latest/meta-data/spot/instance-action"
REBALANCE_PATH: Final = "/latest/meta-data/events/recommendations/rebalance"
TOKEN_HEADER: Final = "X-aws-ec2-metadata-token"
TOKEN_TTL_HEADER: Final = "X-aws-ec2-metadata-token-ttl-seconds"
#: Lifetime requested for a token: six hours, the maximum.
TOKEN_TTL_S: Final = 21600
#: Accept any HTTP status, so that an error on one path can be handled without aborting the poll.
ANY_STATUS: Final = range(100, 600)
_TOKEN: Final = re.compile(r"[\x21-\x7e]{1,1024}", re.ASCII)

#: The kind of VM change for each scheduled event code. EC2's ``system-maintenance`` is either network maintenance,
#: during which the instance keeps running, or power maintenance, which reboots it.
KINDS: Final[Mapping[str, str]] = {
    "instance-reboot": "reboot",
    "system-reboot": "reboot",
    "system-maintenance": "network",
    "instance-stop": "redeploy",
    "instance-retirement": "redeploy",
}
#: The kind of VM change for unknown event codes, which are still treated as interruptions.
UNKNOWN_KIND: Final = "custom"
#: States of a scheduled event. EC2's only other state is ``completed``.
ACTIVE: Final = "active"
CANCELED: Final = "canceled"
#: The kind of VM change for each spot interruption action. Any other action stops or terminates the instance.
SPOT_KINDS: Final[Mapping[str, str]] = {"hibernate": "suspend"}
SPOT_KIND: Final = "redeploy"

#: Maximum length of the platform's strings that are kept for display.
TEXT_CHARS_MAX: Final = 200

_Name = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
#: A list of events, left undecoded so that each can be parsed separately.
_List = tuple[msgspec.Raw, ...]


class MaintenanceEvent(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """An item of ``events/maintenance/scheduled`` or ``events/maintenance/history``.

    :ivar not_before: the earliest start time, such as ``21 Jan 2019 09:00:43 GMT``.
    :ivar not_after: the latest end time.
    """

    not_before: _Name
    not_after: str = ""
    event_id: _Name = ""
    code: _Name = ""
    state: str = ACTIVE
    description: str = ""

    @property
    def name(self) -> str:
        """The event's ID, or its code and start time if it has no ID."""
        return self.event_id or f"{self.code} {self.not_before}"

    @property
    def history_key(self) -> tuple[str, str]:
        """The event's key in EC2's maintenance history: its name and start time.

        The start time is included because a rescheduled event may keep its ID.
        """
        return (self.name, self.not_before)


class SpotAction(msgspec.Struct, frozen=True):
    """The content of ``spot/instance-action``, published about two minutes before a spot interruption.

    The interruption happens even if ``time`` is missing or invalid.
    """

    action: _Name
    time: object = None


class Rebalance(msgspec.Struct, frozen=True, rename="camel"):
    """The content of ``events/recommendations/rebalance``, a warning that a spot interruption is more likely."""

    notice_time: _Name


@attrs.define(eq=False)
class _Change:
    """An interruption that EC2 has scheduled. All times are Unix timestamps.

    :ivar announce_s: when to announce the node's absence to the cluster.
    :ivar starts_s: the earliest start time, or None if unknown.
    :ivar ends_s: the latest end time, or None if unknown.
    :ivar history_key: the key under which a scheduled event appears in EC2's maintenance history.
    :ivar begun: whether the interruption has been reported to the node.
    """

    source_id: str
    kind: str
    announce_s: float
    starts_s: float | None
    ends_s: float | None
    facts: Mapping[str, object]
    history_key: tuple[str, str] = ("", "")
    begun: bool = False


@attrs.frozen
class _Settings:
    endpoint: str
    interval_s: float
    timeout_s: float
    lead_s: float
    rebalance: bool


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    settings = _Settings(
        endpoint=given.url("endpoint", ENDPOINT),
        interval_s=given.duration_s("interval", "5s"),
        timeout_s=given.duration_s("timeout", "5s"),
        lead_s=given.duration_s("lead", "30s"),
        rebalance=given.flag("rebalance", True),
    )
    given.finish()
    return AwsAdapter(settings, context)


@implementer(IChangeAdapter)
class AwsAdapter(GuessingAdapter):
    """An adapter that reports EC2 scheduled events shortly before they start, and spot interruptions immediately."""

    kinds = ("reboot", "redeploy", "network", "suspend", "custom")

    def __init__(self, settings: _Settings, context: AdapterContext) -> None:
        self._settings = settings
        self._timeouts = context.timeouts
        self._metadata = MetadataClient(context.timeouts, settings.endpoint, settings.timeout_s, "Amazon EC2")
        self._timers = NamedTimers(context.reactor)
        self._changes: dict[str, dict[str, _Change]] = {SPOT_PATH: {}, SCHEDULED_PATH: {}}
        self._handlers: dict[str, tuple[Any, Callable[[Any], None]]] = {
            SPOT_PATH: (SpotAction, self._on_interruption),
            HISTORY_PATH: (_List, self._on_history),
            SCHEDULED_PATH: (_List, self._on_scheduled),
        }
        if settings.rebalance:
            self._handlers[REBALANCE_PATH] = (Rebalance, self._on_rebalance)
        self._order = [*self._handlers]
        self._token = ""
        self._token_is_fresh = False
        self._noticed = ""
        self._past: dict[tuple[str, str], str] = {}
        self._scheduled = ItemParser(_event, "EC2 event")
        self._history = ItemParser(_event, "past EC2 event")

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        # Each request has its own timeout. This timeout covers a whole poll, including token requests.
        poll_s = 10 * self._settings.timeout_s
        self._poller = Poller(self._timeouts, self._poll, self._settings.interval_s, poll_s, sink.lost)
        self._poller.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        self._poller.stop()
        self._timers.close()

    # --- requests --------------------------------------------------------------------------

    async def _poll(self) -> None:
        """Fetch each metadata path separately, so that an error on one does not hide the others."""
        self._token_is_fresh = False
        contents: dict[str, Any] = {}
        problems = []
        for path in tuple(self._order):
            try:
                response = await self._fetch(path)
            except PlatformUnreachable as error:
                # No response at all. The other paths may be just as slow, so end this poll. Fetch this path last from
                # now on, in case it is the only slow one.
                problems.append(error)
                self._order.remove(path)
                self._order.append(path)
                break
            try:
                contents[path] = _read(response, self._handlers[path][0])
            except PlatformUnreachable as error:
                problems.append(error)
        for path, (_, handle) in self._handlers.items():
            if path in contents:
                handle(contents[path])
        if problems:
            raise problems[0]
        self._sink.connected(f"EC2's instance metadata at {self._metadata.endpoint}")

    async def _fetch(self, path: str) -> MetadataResponse:
        """Fetch a path with the current token. If the token is rejected, renew it, at most once per poll."""
        if self._token:
            response = await self._metadata.request("GET", path, {TOKEN_HEADER: self._token}, also=ANY_STATUS)
            if response.status != 401 or self._token_is_fresh:
                return response
        self._token = await self._fetch_token()
        self._token_is_fresh = True
        return await self._metadata.request("GET", path, {TOKEN_HEADER: self._token}, also=ANY_STATUS)

    async def _fetch_token(self) -> str:
        response = await self._metadata.request("PUT", TOKEN_PATH, {TOKEN_TTL_HEADER: str(TOKEN_TTL_S)})
        token = response.text()
        if not _TOKEN.fullmatch(token):
            raise response.invalid_error("the body is not a valid session token")
        return token

    # --- responses -------------------------------------------------------------------------

    def _on_interruption(self, spot: SpotAction | None) -> None:
        """Announce a spot interruption immediately, because only two minutes remain."""
        announced = []
        if spot is not None:
            kind = SPOT_KINDS.get(spot.action, SPOT_KIND)
            at = str(spot.time or "")[:TEXT_CHARS_MAX]
            facts = {"spot_action": spot.action, "spot_time": at}
            announced.append(_Change(f"spot {spot.action}", kind, 0.0, parse_time(at), None, facts))
        self._reconcile(SPOT_PATH, announced)

    def _on_history(self, items: _List | None) -> None:
        """Record the final state of each event in EC2's maintenance history."""
        self._past = {event.history_key: event.state for event in self._history.read(items or ())}

    def _on_scheduled(self, items: _List | None) -> None:
        """Process the scheduled events that are upcoming or in progress."""
        events = self._scheduled.read(items or ())
        self._past |= {event.history_key: event.state for event in events if event.state != ACTIVE}
        now_s = time.time()
        self._reconcile(SCHEDULED_PATH, [change for event in events for change in self._planned(event, now_s)])

    def _planned(self, event: MaintenanceEvent, now_s: float) -> Iterator[_Change]:
        starts_s, ends_s = _seconds(event.not_before), parse_time(event.not_after)
        if event.history_key in self._past or (ends_s is not None and ends_s <= now_s):
            return
        if starts_s < _booted_s(now_s):
            return  # the event predates the last boot; EC2 may keep listing it for hours
        facts = {"code": event.code, "description": event.description[:TEXT_CHARS_MAX]}
        kind = KINDS.get(event.code, UNKNOWN_KIND)
        announce_s = starts_s - self._settings.lead_s
        yield _Change(event.name, kind, announce_s, starts_s, ends_s, facts, event.history_key)

    def _reconcile(self, path: str, announced: Iterable[_Change]) -> None:
        """Update the tracked interruptions to match the latest response from the metadata path ``path``."""
        known, now_s = self._changes[path], time.time()
        listed = {change.source_id: change for change in announced}
        for source_id in sorted(known.keys() - listed.keys()):
            self._timers.cancel(source_id)
            self._end(known.pop(source_id), now_s)
        for source_id, change in listed.items():
            before, free_s = known.get(source_id), change.announce_s - now_s
            if before is not None and before.begun and free_s <= 0 and before.ends_s == change.ends_s:
                continue
            if before is not None and free_s > 0:
                self._end(before, now_s)  # the event was postponed
            known[source_id] = change
            self._timers.schedule(source_id, free_s, partial(self._begin, change))

    def _begin(self, change: _Change) -> None:
        change.begun = True
        facts = dict(change.facts)
        if change.ends_s is not None:
            facts["expected_s"] = max(0.0, change.ends_s - time.time())
        self._sink.begin(change.kind, facts, change.source_id, False)

    def _end(self, change: _Change, now_s: float) -> None:
        if change.begun and change.source_id in self._sink.in_progress():
            early = change.starts_s is not None and now_s < change.starts_s
            cancelled = early or self._past.get(change.history_key) == CANCELED
            self._sink.end(change.source_id, "cancelled" if cancelled else "done")

    def _on_rebalance(self, notice: Rebalance | None) -> None:
        """Log a rebalance recommendation. No absence is announced, because no interruption is scheduled yet."""
        noticed = "" if notice is None else notice.notice_time
        if noticed and noticed != self._noticed:
            log.warn("EC2 reported at {since} that this spot instance is likely to be interrupted", since=noticed)
        self._noticed = noticed


def _read(response: MetadataResponse, schema: Any) -> Any:
    """Decode a metadata response. Return None for a 404, which is how EC2 reports that nothing is planned.

    :raises PlatformUnreachable: the response has an error status or an invalid body.
    """
    if response.status == 404:
        return None
    if response.status != 200:
        raise response.status_error()
    return response.decode_json(schema)


def _event(item: msgspec.Raw) -> MaintenanceEvent:
    """Parse one item of an event list.

    :raises ValueError: the item is not an event, or its start time is invalid.
    """
    event = read_item(item, MaintenanceEvent)
    _seconds(event.not_before)
    return event


def _seconds(not_before: str) -> float:
    """Convert an event's ``NotBefore`` to a Unix timestamp, or raise ValueError."""
    seconds = parse_time(not_before)
    if seconds is None:
        raise ValueError(f"NotBefore {not_before!r} is not a valid time")
    return seconds


def _booted_s(now_s: float) -> float:
    """Return the Unix time at which this machine booted."""
    return now_s - time.clock_gettime(time.CLOCK_BOOTTIME)
