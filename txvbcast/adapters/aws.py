"""EC2's instance metadata: scheduled maintenance, the interruption of spot instances, and advice to rebalance.

Wire facts: Amazon's pages "Scheduled events for your instances", "Spot Instance interruption notices", "EC2 instance
rebalance recommendations" and "Use the Instance Metadata Service", version 2.
"""

from __future__ import annotations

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
    Appointments,
    ItemParser,
    MetadataClient,
    MetadataResponse,
    parse_time,
    read_item,
)
from txvbcast.adapters.options import AdapterOptions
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
TOKEN_LIFE_HEADER: Final = "X-aws-ec2-metadata-token-ttl-seconds"
#: Six hours, the longest that there is.
TOKEN_LIFE_S: Final = 21600
#: A page that is refused is looked at by itself.
ANY_STATUS: Final = range(100, 600)
_TOKEN: Final = re.compile(r"[\x21-\x7e]{1,1024}", re.ASCII)

#: What each code of a scheduled event is to the cluster.  A system maintenance is one of the network, which the machine
#: runs through, or of the power, which reboots it.
KINDS: Final[Mapping[str, str]] = {
    "instance-reboot": "reboot",
    "system-reboot": "reboot",
    "system-maintenance": "network",
    "instance-stop": "redeploy",
    "instance-retirement": "redeploy",
}
#: A code that is not known yet is an interruption all the same.
UNKNOWN_KIND: Final = "custom"
#: States of an event; there is also ``completed``.
ACTIVE: Final = "active"
CANCELED: Final = "canceled"
#: What each action is that interrupts a spot instance; any other takes the machine away.
SPOT_KINDS: Final[Mapping[str, str]] = {"hibernate": "suspend"}
SPOT_KIND: Final = "redeploy"

#: Texts of the platform that are kept for people are cut at this length.
TEXT_CHARS_MAX: Final = 200

_Name = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
#: A list of events, each to be understood by itself.
_List = tuple[msgspec.Raw, ...]


class MaintenanceEvent(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """An item of ``events/maintenance/scheduled`` or ``history``.

    :ivar not_before: as ``21 Jan 2019 09:00:43 GMT``; not_after: the latest end.
    """

    not_before: _Name
    not_after: str = ""
    event_id: _Name = ""
    code: _Name = ""
    state: str = ACTIVE
    description: str = ""

    @property
    def name(self) -> str:
        """What it is called here."""
        return self.event_id or f"{self.code} {self.not_before}"

    @property
    def occasion(self) -> tuple[str, str]:
        """Which it is in the history, where one that was put off may stand under the same id."""
        return (self.name, self.not_before)


class SpotAction(msgspec.Struct, frozen=True):
    """``spot/instance-action``: the action comes at about that time, two minutes ahead; whatever it says, it comes."""

    action: _Name
    time: object = None


class Rebalance(msgspec.Struct, frozen=True, rename="camel"):
    """``events/recommendations/rebalance``: an interruption has become more likely."""

    notice_time: _Name


@attrs.define(eq=False)
class _Change:
    """An interruption that the platform has announced; times are seconds since 1970.

    :ivar announce_s: when the cluster is told.
    :ivar starts_s: when it starts at the earliest, ends_s: when it ends at the latest; None if that is not said.
    :ivar occasion: which event it is, if it is a scheduled one.
    :ivar begun: the cluster was told.
    """

    source_id: str
    kind: str
    announce_s: float
    starts_s: float | None
    ends_s: float | None
    facts: Mapping[str, object]
    occasion: tuple[str, str] = ("", "")
    begun: bool = False


@attrs.frozen
class _Settings:
    endpoint: str
    interval_s: float
    timeout_s: float
    lead_s: float
    rebalance: bool


def make(options: Mapping[str, object], surroundings: AdapterContext) -> IChangeAdapter:
    """The factory's ``make``.

    :raises ValueError: an option that is unknown or makes no sense.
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
    return AwsAdapter(settings, surroundings)


@implementer(IChangeAdapter)
class AwsAdapter:
    """Tells of scheduled events shortly before they may start, and of a spot interruption at once."""

    kinds = ("reboot", "redeploy", "network", "suspend", "custom")

    def __init__(self, settings: _Settings, surroundings: AdapterContext) -> None:
        self._settings = settings
        self._reactor = surroundings.reactor
        self._metadata = MetadataClient(surroundings.reactor, settings.endpoint, settings.timeout_s, "Amazon EC2")
        self._appointments = Appointments(surroundings.reactor)
        self._changes: dict[str, dict[str, _Change]] = {SPOT_PATH: {}, SCHEDULED_PATH: {}}
        self._pages: dict[str, tuple[Any, Callable[[Any], None]]] = {
            SPOT_PATH: (SpotAction, self._on_interruption),
            HISTORY_PATH: (_List, self._on_history),
            SCHEDULED_PATH: (_List, self._on_scheduled),
        }
        if settings.rebalance:
            self._pages[REBALANCE_PATH] = (Rebalance, self._on_advice)
        self._order = [*self._pages]
        self._token = ""
        self._is_fresh = False
        self._noticed = ""
        self._past: dict[tuple[str, str], str] = {}
        self._scheduled = ItemParser(_event, "EC2's event")
        self._history = ItemParser(_event, "EC2's past event")

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        # Every question has its own time limit; this one is for all questions of one poll, tokens among them.
        poll_s = 10 * self._settings.timeout_s
        self._poller = Poller(self._reactor, self._poll, self._settings.interval_s, poll_s, sink.lost)
        self._poller.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        self._poller.stop()
        self._appointments.close()

    # --- questions -------------------------------------------------------------------------

    async def _poll(self) -> None:
        """Each page by itself: what is wrong with one does not hide what another says."""
        self._is_fresh = False
        heard: dict[str, Any] = {}
        problems = []
        for path in tuple(self._order):
            try:
                answer = await self._ask(path)
            except PlatformUnreachable as error:
                # There is no answer at all.  The others may be as slow; if only this one is, it comes last from now on.
                problems.append(error)
                self._order.remove(path)
                self._order.append(path)
                break
            try:
                heard[path] = _read(answer, self._pages[path][0])
            except PlatformUnreachable as error:
                problems.append(error)
        for path, (_, heed) in self._pages.items():
            if path in heard:
                heed(heard[path])
        if problems:
            raise problems[0]
        self._sink.connected(f"EC2's instance metadata at {self._metadata.endpoint}")

    async def _ask(self, path: str) -> MetadataResponse:
        """Ask with the token at hand, and once in a poll with a new one."""
        if self._token:
            answer = await self._metadata.ask("GET", path, {TOKEN_HEADER: self._token}, also=ANY_STATUS)
            if answer.status != 401 or self._is_fresh:
                return answer
        self._token = await self._ask_token()
        self._is_fresh = True
        return await self._metadata.ask("GET", path, {TOKEN_HEADER: self._token}, also=ANY_STATUS)

    async def _ask_token(self) -> str:
        answer = await self._metadata.ask("PUT", TOKEN_PATH, {TOKEN_LIFE_HEADER: str(TOKEN_LIFE_S)})
        token = answer.text()
        if not _TOKEN.fullmatch(token):
            raise answer.misunderstood("no token")
        return token

    # --- answers ---------------------------------------------------------------------------

    def _on_interruption(self, spot: SpotAction | None) -> None:
        """At most one, announced at once: two minutes are left, and nothing is gained by waiting."""
        announced = []
        if spot is not None:
            kind = SPOT_KINDS.get(spot.action, SPOT_KIND)
            at = str(spot.time or "")[:TEXT_CHARS_MAX]
            facts = {"spot_action": spot.action, "spot_time": at}
            announced.append(_Change(f"spot {spot.action}", kind, 0.0, parse_time(at), None, facts))
        self._heed(SPOT_PATH, announced)

    def _on_history(self, items: _List | None) -> None:
        """What has become of events that were scheduled."""
        self._past = {event.occasion: event.state for event in self._history.read(items or ())}

    def _on_scheduled(self, items: _List | None) -> None:
        """Scheduled events that are still to come, or under way."""
        events = self._scheduled.read(items or ())
        self._past |= {event.occasion: event.state for event in events if event.state != ACTIVE}
        now_s = time.time()
        self._heed(SCHEDULED_PATH, [change for event in events for change in self._planned(event, now_s)])

    def _planned(self, event: MaintenanceEvent, now_s: float) -> Iterator[_Change]:
        """The interruption by an event, unless it is over."""
        starts_s, ends_s = _seconds(event.not_before), parse_time(event.not_after)
        if event.occasion in self._past or (ends_s is not None and ends_s <= now_s):
            return
        if starts_s < _booted_s(now_s):
            return  # it has restarted this machine, though it may be listed for hours
        facts = {"code": event.code, "description": event.description[:TEXT_CHARS_MAX]}
        kind = KINDS.get(event.code, UNKNOWN_KIND)
        announce_s = starts_s - self._settings.lead_s
        yield _Change(event.name, kind, announce_s, starts_s, ends_s, facts, event.occasion)

    def _heed(self, page: str, announced: Iterable[_Change]) -> None:
        """Bring what was said before of a page in line with what it says now."""
        known, now_s = self._changes[page], time.time()
        listed = {change.source_id: change for change in announced}
        for source_id in sorted(known.keys() - listed.keys()):
            self._appointments.drop(source_id)
            self._end(known.pop(source_id), now_s)
        for source_id, change in listed.items():
            before, free_s = known.get(source_id), change.announce_s - now_s
            if before is not None and before.begun and free_s <= 0 and before.ends_s == change.ends_s:
                continue
            if before is not None and free_s > 0:
                self._end(before, now_s)  # it was put off
            known[source_id] = change
            self._appointments.make(source_id, free_s, partial(self._begin, change))

    def _begin(self, change: _Change) -> None:
        change.begun = True
        facts = dict(change.facts)
        if change.ends_s is not None:
            facts["expected_s"] = max(0.0, change.ends_s - time.time())
        self._sink.begin(change.kind, facts, change.source_id, False)

    def _end(self, change: _Change, now_s: float) -> None:
        if change.begun and change.source_id in self._sink.in_progress():
            early = change.starts_s is not None and now_s < change.starts_s
            called_off = early or self._past.get(change.occasion) == CANCELED
            self._sink.end(change.source_id, "cancelled" if called_off else "done")

    def _on_advice(self, advice: Rebalance | None) -> None:
        """Nothing happens to the machine yet, so nothing is announced; but people may want to know."""
        noticed = "" if advice is None else advice.notice_time
        if noticed and noticed != self._noticed:
            log.warn("Amazon says since {since} that this spot instance is likely to be interrupted", since=noticed)
        self._noticed = noticed


def _read(answer: MetadataResponse, form: Any) -> Any:
    """A page, or None if there is none, which is the usual case.

    :raises PlatformUnreachable: it is refused, or makes no sense.
    """
    if answer.status == 404:
        return None
    if answer.status != 200:
        raise answer.refused()
    return answer.to_json(form)


def _event(item: msgspec.Raw) -> MaintenanceEvent:
    """An item of a list.

    :raises ValueError: it is none, or nobody can say when it is.
    """
    event = read_item(item, MaintenanceEvent)
    _seconds(event.not_before)
    return event


def _seconds(not_before: str) -> float:
    """:raises ValueError: it is not a time."""
    seconds = parse_time(not_before)
    if seconds is None:
        raise ValueError(f"NotBefore {not_before!r} is not a time")
    return seconds


def _booted_s(now_s: float) -> float:
    """When this machine was started, in seconds since 1970."""
    return now_s - time.clock_gettime(time.CLOCK_BOOTTIME)
