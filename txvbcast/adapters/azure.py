"""The ``azure`` adapter: polls Azure Scheduled Events, and approves an event once the cluster confirms the absence.

The protocol follows Microsoft's page "Scheduled Events for Linux VMs", API version 2020-07-01.
"""

import time
from collections.abc import Iterator, Mapping
from functools import partial
from math import inf
from typing import Annotated, Final

import attrs
import msgspec
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters import polling
from txvbcast.adapters.cloud_metadata import ItemParser, MetadataClient, NamedTimers, parse_time, read_item
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.platform_adapter import PlatformAdapter
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.core.base.notice import Notice
from txvbcast.interfaces import AdapterContext, Clearance, IChangeAdapter, IChangeSink
from txvbcast.node.absence.extension import Extension

log = Logger()

ENDPOINT: Final = "http://169.254.169.254"
API_VERSION: Final = "2020-07-01"
INSTANCE_API_VERSION: Final = "2021-02-01"
_HEADERS: Final = {"Metadata": "true"}
_EVENTS_PATH: Final = "/metadata/scheduledevents"
_INSTANCE_PATH: Final = "/metadata/instance"

#: The kind of VM change for each event type. Preempt and Terminate remove the VM, possibly for good.
KINDS: Final[Mapping[str, str]] = {
    "Freeze": "freeze",
    "Reboot": "reboot",
    "Redeploy": "redeploy",
    "Preempt": "redeploy",
    "Terminate": "redeploy",
}
#: The kind of VM change for unknown event types, which are still treated as interruptions.
UNKNOWN_KIND: Final = "custom"
#: Event types that may be approved. Approving any other type would only remove the VM sooner.
APPROVABLE: Final = ("Freeze", "Reboot", "Redeploy")
#: Event types that restart the VM. Such an event stays listed as Started for minutes after the restart.
RESTARTING: Final = ("Reboot", "Redeploy")

#: Azure disables Scheduled Events after this many seconds without a request. The next request enables the service
#: again, which can take two minutes.
SLEEPS_AFTER_S: Final = 86400.0
#: Maximum length of the platform's strings that are kept for display.
TEXT_CHARS_MAX: Final = 200

_Name = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class ScheduledEvent(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """An item of the ``Events`` list in a Scheduled Events response.

    :ivar not_before: the earliest start time in RFC 1123 format. Empty once the event has started.
    :ivar duration_in_seconds: the length of the interruption; -1 if unknown, 0 if there is no interruption.
    """

    event_id: _Name
    event_type: _Name
    event_status: str
    resources: tuple[str, ...] = ()
    not_before: str = ""
    duration_in_seconds: int = -1
    description: str = ""
    event_source: str = ""

    @property
    def started(self) -> bool:
        """Whether Azure has started the event."""
        return self.event_status == "Started"

    @property
    def is_active(self) -> bool:
        """Whether the event is upcoming or in progress. Azure has no status for finished events; it removes them."""
        return self.event_status in ("Scheduled", "Started")

    @property
    def kind(self) -> str:
        """The kind of VM change that the event causes."""
        return KINDS.get(self.event_type, UNKNOWN_KIND)


class ScheduledEvents(msgspec.Struct, frozen=True, rename="pascal"):
    """A Scheduled Events response. The events are left undecoded so that each can be parsed separately."""

    document_incarnation: int
    events: tuple[msgspec.Raw, ...]


class _Compute(msgspec.Struct, frozen=True):
    name: _Name


class _Instance(msgspec.Struct, frozen=True):
    compute: _Compute


@attrs.define(eq=False)
class _Change:
    """The interruption that one Azure scheduled event causes for one cluster member.

    :ivar source_id: the ID under which the interruption is reported to the node. It stays the same even if Azure gives
        the event a new ID when it starts.
    :ivar member: the affected member's node ID, or None for this node.
    :ivar approvable: whether the cluster has confirmed the absence, or never can, so that the event may be approved.
    :ivar approved: whether Azure has accepted the approval.
    :ivar approval_failures: the number of failed approval requests.
    :ivar retry_at_s: the reactor time at which to retry the approval.
    :ivar over: whether the interruption has ended, or had already ended when it was first seen.
    """

    source_id: str
    member: int | None
    event: ScheduledEvent
    approvable: bool = False
    approved: bool = False
    approval_failures: int = 0
    retry_at_s: float = 0.0
    extended_until_s: float = -inf
    over: bool = False

    def continues_as(self, event: ScheduledEvent, member: int | None) -> bool:
        """Return whether ``event`` is the same scheduled event as the tracked one, but with a new ID.

        The type and the VMs must match, and the tracked event must not have started.
        """
        before = self.event
        same = (before.event_type, set(before.resources)) == (event.event_type, set(event.resources))
        return same and member == self.member and not before.started


@attrs.frozen
class _Settings:
    endpoint: str
    api_version: str
    name: str | None
    approve: bool
    third_party: bool
    interval_s: float
    timeout_s: float
    first_timeout_s: float
    lead_s: float
    start_within_s: float
    unknown_length_s: float


def make(options: Mapping[str, object], context: AdapterContext) -> IChangeAdapter:
    """Create the adapter.

    :raises ValueError: an option is unknown or invalid.
    """
    given = AdapterOptions(options)
    settings = _Settings(
        endpoint=given.url("endpoint", ENDPOINT),
        api_version=given.text("api_version", API_VERSION),
        name=given.text_or_none("name"),
        approve=given.flag("approve", True),
        third_party=given.flag("third_party", True),
        interval_s=given.duration_s("interval", "1s"),
        timeout_s=given.duration_s("timeout", "5s"),
        first_timeout_s=given.duration_s("first_timeout", "130s"),
        lead_s=given.duration_s("lead", "10s"),
        start_within_s=given.duration_s("start_within", "10m"),
        unknown_length_s=given.duration_s("unknown_length", "5m"),
    )
    given.finish()
    return AzureAdapter(settings, context)


@implementer(IChangeAdapter)
class AzureAdapter(PlatformAdapter):
    """An adapter that reports Azure's scheduled maintenance events to the node.

    Events for this VM are reported in advance. Events for other members' VMs are reported once they have started.
    """

    kinds = ("freeze", "reboot", "redeploy", "custom")

    def __init__(self, settings: _Settings, context: AdapterContext) -> None:
        self._settings = settings
        self._metadata = MetadataClient(context.timeouts, settings.endpoint, settings.timeout_s, "Azure")
        self._reactor = context.reactor
        self._timeouts = context.timeouts
        self._others = {
            name.casefold(): node_id for name, node_id in context.members.items() if node_id != context.node_id
        }
        self._name = settings.name
        self._changes: dict[str, _Change] = {}
        self._timers = NamedTimers(context.reactor)
        self._events = ItemParser(partial(read_item, schema=ScheduledEvent), "Azure event")
        self._last_poll_s: float | None = None
        self._last_poll_unix_s = 0.0
        self._incarnation = 0
        self._incarnations_before = 0
        self._warned_backwards = False

    def start(self, sink: IChangeSink) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.start`."""
        self._sink = sink
        settings = self._settings
        # Each request has its own timeout. This timeout covers all requests of a poll.
        poll_s = settings.first_timeout_s + 2 * settings.timeout_s + 1.0
        self._poller = Poller(self._timeouts, self._poll, settings.interval_s, poll_s, sink.lost)
        self._poller.start()

    def stop(self) -> None:
        """See :meth:`txvbcast.interfaces.IChangeAdapter.stop`."""
        self._poller.stop()
        self._timers.close()

    # --- requests --------------------------------------------------------------------------

    async def _poll(self) -> None:
        name = self._name = self._name or await self._fetch_name()
        document = await self._fetch_events()
        self._sink.connected(f"the scheduled events of {name} at {self._metadata.endpoint}")
        self._reconcile(document, name.casefold())
        self._last_poll_s, self._last_poll_unix_s = self._reactor.seconds(), time.time()
        await self._approve_next()

    async def _fetch_name(self) -> str:
        query = {"api-version": INSTANCE_API_VERSION}
        response = await self._metadata.request("GET", _INSTANCE_PATH, _HEADERS, query)
        name = response.decode_json(_Instance).compute.name
        if not name:
            raise response.invalid_error("compute.name is empty; set the 'name' option")
        return name

    async def _fetch_events(self) -> ScheduledEvents:
        # The very first request enables the service, which can take two minutes. So does the first request after a day
        # without any. Such a gap means that this VM was stopped, so it must be measured by the wall clock.
        is_on = time.time() - self._last_poll_unix_s < SLEEPS_AFTER_S
        timeout_s = self._settings.timeout_s if is_on else self._settings.first_timeout_s
        query = {"api-version": self._settings.api_version}
        response = await self._metadata.request("GET", _EVENTS_PATH, _HEADERS, query, timeout_s=timeout_s)
        return response.decode_json(ScheduledEvents)

    async def _approve_next(self) -> None:
        """Approve one event that has not started yet, if the node's absence for it is cleared."""
        in_progress, now_s = self._sink.in_progress(), self._reactor.seconds()
        for change in self._changes.values():
            waits = (
                change.approvable and not change.approved and not change.event.started and change.retry_at_s <= now_s
            )
            if waits and change.source_id in in_progress:
                await self._approve(change)
                return

    async def _approve(self, change: _Change) -> None:
        query = {"api-version": self._settings.api_version}
        start = {"StartRequests": [{"EventId": change.event.event_id}]}
        try:
            await self._metadata.request("POST", _EVENTS_PATH, _HEADERS, query, start)
        except PlatformUnreachable as error:
            # The service can be down for up to 70 seconds during an update. If the event is never approved, Azure
            # starts it at NotBefore.
            change.retry_at_s = self._reactor.seconds() + polling.back_off_s(change.approval_failures)
            change.approval_failures += 1
            if change.approval_failures == 1:
                problem, source_id = str(error), change.source_id
                log.warn("failed to approve Azure event {id}; retrying: {why}", id=source_id, why=problem)
            return
        change.approved = True
        log.info("approved Azure {type} event {id}", type=change.event.event_type, id=change.source_id)

    # --- responses -------------------------------------------------------------------------

    def _reconcile(self, document: ScheduledEvents, name: str) -> None:
        """Begin, update and end the tracked changes to match a Scheduled Events response."""
        sequence = self._sequence(document.document_incarnation)
        listed = {
            source_id: (event, member)
            for event in self._events.read(document.events)
            for source_id, member in self._affected(event, name)
        }
        for name_before in sorted(self._changes.keys() - listed.keys()):
            change = self._changes.pop(name_before)
            new = (each for each, now in listed.items() if each not in self._changes and change.continues_as(*now))
            name_now = next(new, None)
            if name_now is None:
                self._on_gone(change, sequence)
            else:
                self._changes[name_now], change.approved = change, False
        for source_id, (event, member) in listed.items():
            self._on_listed(source_id, event, member, sequence)

    def _sequence(self, incarnation: int) -> int:
        """Derive an increasing sequence number from ``DocumentIncarnation``, which resets after a day of inactivity."""
        if incarnation < self._incarnation:
            self._incarnations_before += self._incarnation
            if not self._warned_backwards:
                self._warned_backwards = True
                log.warn(
                    "Azure's DocumentIncarnation went back from {old} to {new}; rereading all events",
                    old=self._incarnation,
                    new=incarnation,
                )
        self._incarnation = incarnation
        return self._incarnations_before + incarnation

    def _affected(self, event: ScheduledEvent, name: str) -> Iterator[tuple[str, int | None]]:
        """Yield a (VM change ID, node ID) pair for each member that an event affects. None stands for this node."""
        if not event.is_active or event.duration_in_seconds == 0:
            return
        resources = {resource.casefold() for resource in event.resources}
        if name in resources:
            yield event.event_id, None
        if self._settings.third_party:
            for other, node_id in self._others.items():
                if other in resources and other != name:
                    yield f"{event.event_id} {other}", node_id

    def _on_listed(self, source_id: str, event: ScheduledEvent, member: int | None, sequence: int) -> None:
        change = self._changes.get(source_id)
        if change is None:
            change = self._changes[source_id] = _Change(source_id, member, event)
            change.over = event.started and self._is_already_over(change)
        elif change.event == event:
            return
        change.event = event
        if change.over:
            return
        if event.started:
            self._on_started(change, sequence)
        elif member is None:
            self._on_scheduled(change, sequence)

    def _is_already_over(self, change: _Change) -> bool:
        """Return whether to assume that a newly seen event with the status ``Started`` has already finished.

        Azure keeps reporting that status for several minutes after the interruption.
        """
        if change.member is None:
            # The event is the reason why this VM has just restarted.
            before = self._last_poll_s is None and change.event.event_type in RESTARTING
        else:
            # The other member may have returned long ago; this node cannot tell.
            fresh_s = self._settings.start_within_s
            before = self._last_poll_s is None or self._reactor.seconds() - self._last_poll_s > fresh_s
        if before:
            log.info(
                "assuming that Azure {type} event {id} is already over",
                type=change.event.event_type,
                id=change.source_id,
            )
        return before

    def _on_scheduled(self, change: _Change, sequence: int) -> None:
        """Handle an event that Azure has scheduled for this VM but not yet started.

        If this node may approve the event, the node asks the cluster to confirm its absence now. In any case, the
        absence is announced at least ``lead`` seconds before the event's ``NotBefore`` time.
        """
        not_before = parse_time(change.event.not_before)
        lead_s = self._settings.lead_s
        free_s = 0.0 if not_before is None else max(0.0, not_before - time.time() - lead_s)
        if free_s and self._may_approve(change.event):
            change.extended_until_s = self._reactor.seconds() + free_s + self._settings.start_within_s / 2
            facts = self._facts(change.event, 0.0)
            clearance = self._sink.begin(change.event.kind, facts, change.source_id, True, sequence, hold_s=free_s)
            clearance.addCallback(partial(self._on_clearance, change))
        self._timers.schedule(change.source_id, free_s, partial(self._begin, change, lead_s))

    def extension(self, source_id: str, notice: Notice, is_connected: bool) -> Extension | None:
        """Extend the absence for an event that this node may approve, until the event starts or is overdue.

        Azure may delay an approved event until its ``NotBefore`` time, because it also waits for other VMs' approvals.
        """
        change = next((each for each in self._changes.values() if each.source_id == source_id), None)
        if change is None or change.event.started or self._reactor.seconds() > change.extended_until_s:
            return None
        return Extension.ahead(self._length_s(change.event))

    def _may_approve(self, event: ScheduledEvent) -> bool:
        """Return whether this node may approve an event, which lets Azure start it early.

        An approval applies to every VM that the event lists, so only events for a single VM are approved.
        """
        return self._settings.approve and event.event_type in APPROVABLE and len(event.resources) == 1

    def _on_clearance(self, change: _Change, clearance: Clearance) -> None:
        change.approvable = clearance.confirmed or clearance.is_indispensable

    def _begin(self, change: _Change, wait_s: float) -> None:
        if change.source_id not in self._sink.in_progress():
            facts = self._facts(change.event, wait_s)
            self._sink.begin(change.event.kind, facts, change.source_id, False, member=change.member)

    def _on_started(self, change: _Change, sequence: int) -> None:
        facts = self._facts(change.event, 0.0)
        self._sink.begin(change.event.kind, facts, change.source_id, False, sequence, member=change.member)
        self._timers.cancel(change.source_id)
        if change.event.duration_in_seconds > 0:
            # The event stays listed for minutes, even if the interruption takes only seconds.
            over_s = self._length_s(change.event)
            self._timers.schedule(change.source_id, over_s, partial(self._on_over, change))

    def _on_over(self, change: _Change) -> None:
        change.over = True
        self._sink.end(change.source_id, "done")

    def _on_gone(self, change: _Change, sequence: int) -> None:
        self._timers.cancel(change.source_id)
        if change.source_id in self._sink.in_progress():
            happened = change.event.started or change.approved
            self._sink.end(change.source_id, "done" if happened else "cancelled", sequence)

    def _facts(self, event: ScheduledEvent, wait_s: float) -> dict[str, object]:
        """Return the values from which the node estimates the duration of its absence for an event.

        :param wait_s: the maximum time until the event starts.
        """
        return {
            "expected_s": wait_s + self._length_s(event),
            "event_type": event.event_type,
            "event_source": event.event_source[:TEXT_CHARS_MAX],
            "description": event.description[:TEXT_CHARS_MAX],
        }

    def _length_s(self, event: ScheduledEvent) -> float:
        """Return the maximum duration of an event in seconds, measured from when Azure marks it as started."""
        known_s = event.duration_in_seconds
        return self._settings.start_within_s + (known_s if known_s > 0 else self._settings.unknown_length_s)
