"""Track VM changes from libvirt events and polled guest states, and report them to the node.

On the source host, libvirt sends no event for a cancelled or failed job, and does not retain its result. The next poll
finds that the job is gone, and ends the change as ``cancelled``.

A poll finds a new CPU count or memory size by comparison with the previous poll. A change before a guest's first poll
is therefore reported only if libvirt sends an event for it.

Only a poll can distinguish a save from a pause. libvirt has no statistics for a revert to a VM snapshot, so reverts are
reported only for guests in ``members``.
"""

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import attrs
import libvirt
from twisted.internet.interfaces import IDelayedCall

from txvbcast.adapters.guest_sink import GuestPresence, report_reconciled
from txvbcast.adapters.libvirt.connection import DomainEvent, GuestState
from txvbcast.adapters.libvirt.settings import LibvirtSettings, Subject
from txvbcast.adapters.libvirt.translation import (
    HOTPLUG_KINDS,
    JOB_KINDS,
    PAUSES,
    REVERT_EVENTS,
    changes_of,
    device_kind,
    job_kind,
    outcome_of,
    tunable_kinds,
)
from txvbcast.adapters.platform_adapter import REVERT
from txvbcast.adapters.qmp.machine import RESIZED_EVERY_S
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import IChangeSink

#: Maximum number of idle guests inspected per poll. The remaining guests are inspected in later polls.
GUESTS_PER_POLL_MAX = 16

#: Suspend reasons which mean that the guest runs, or is about to run, on another host.
_MOVING = (
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_MIGRATED,
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_POSTCOPY,
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_POSTCOPY_FAILED,
)

#: Suspend reasons after which the guest stays paused until somebody repairs it.
_FAULTS = (
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_IOERROR,
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_WATCHDOG,
    libvirt.VIR_DOMAIN_EVENT_SUSPENDED_API_ERROR,
)

#: Stop reasons after which the guest may resume: later, or immediately when a snapshot is reverted.
_STOPPED_FOR_NOW = (libvirt.VIR_DOMAIN_EVENT_STOPPED_SAVED, libvirt.VIR_DOMAIN_EVENT_STOPPED_FROM_SNAPSHOT)

#: The resume reason for an incoming guest whose post-copy failed: it runs, but the rest of its memory will not arrive.
#: Added in libvirt 8.5.0.
_RESUMED_POSTCOPY_FAILED = getattr(libvirt, "VIR_DOMAIN_EVENT_RESUMED_POSTCOPY_FAILED", 4)


@attrs.frozen(eq=False)
class GuestQuery:
    """An outstanding query to libvirt.

    :ivar about: the name of the queried guest.
    :ivar superseded: IDs of the VM changes that were updated after the query began. The query's response is out of date
        for these changes.
    """

    about: str
    since_s: float
    superseded: set[str] = attrs.field(factory=set)


class ChangeTracker:
    """The VM changes in progress on one libvirt daemon's guests, kept up to date from events and polls.

    A change is identified by its kind and the guest's UUID, because a guest has at most one change of each kind at a
    time.
    """

    def __init__(self, settings: LibvirtSettings, reactor: Any, sink: IChangeSink) -> None:
        self._settings = settings
        self._reactor = reactor
        self._sink = sink
        self._guests: dict[str, GuestState] = {}
        self._crashed: dict[int, str] = {}  # by member, the UUID of a guest that a fault has stopped
        self._presence: GuestPresence | None = None
        self._revert_event: int | None = None  # the latest event of a revert of the watcher's guest, while that lasts
        self._rotation: list[str] = []
        self._hotplug_timers: dict[str, IDelayedCall] = {}
        self._facts: dict[str, Mapping[str, object]] = {}
        self._queries: dict[str, GuestQuery] = {}
        self._handlers: dict[str, Callable[[DomainEvent, Subject], None]] = {
            "LIFECYCLE": self._on_lifecycle,
            "MIGRATION_ITERATION": self._on_migration_iteration,
            "JOB_COMPLETED": self._on_job_completed,
            "BALLOON_CHANGE": self._on_balloon_change,
            "DEVICE_ADDED": self._on_device,
            "DEVICE_REMOVED": self._on_device,
            "TUNABLE": self._on_tunable,
            "MEMORY_DEVICE_SIZE_CHANGE": self._on_memory_device,
            "VCPU_REMOVED": self._on_vcpu_removed,
        }

    def stop(self) -> None:
        """Cancel the timers that end hot-plug operations."""
        for timer in self._hotplug_timers.values():
            timer.cancel()
        self._hotplug_timers.clear()

    # --- polls ---

    def begin_query(self, key: str, about: str) -> GuestQuery:
        """Record the start of a query, so that later events take precedence over its response."""
        query = self._queries[key] = GuestQuery(about, self._reactor.seconds())
        return query

    def finish_query(self, key: str, query: GuestQuery) -> bool:
        """Record the response to a query. Return False if the query was abandoned."""
        if self._queries.get(key) is not query:
            return False
        del self._queries[key]
        return True

    def abandon_queries(self) -> None:
        """Ignore the responses to all outstanding queries, because their connection is closed."""
        self._queries.clear()

    def overdue(self) -> list[str]:
        """Return the names of the guests whose queries have been outstanding for longer than the timeout."""
        until_s = self._reactor.seconds() - self._settings.timeout_s
        return [query.about for query in self._queries.values() if query.since_s < until_s]

    def choose(self, guests: Sequence[GuestState]) -> list[GuestState]:
        """Select the guests to inspect in this poll.

        Guests with a VM change in progress are inspected in every poll, and idle guests in rotation. Guests with an
        outstanding query are skipped.
        """
        mine = {guest.uuid: guest for guest in guests if self._settings.subject(guest.uuid, guest.name) is not None}
        rotation = [uuid for uuid in self._rotation if uuid in mine]
        rotation += [uuid for uuid in mine if uuid not in rotation]
        self._rotation = rotation[GUESTS_PER_POLL_MAX:] + rotation[:GUESTS_PER_POLL_MAX]
        changing = {source_id.partition(" ")[2] for source_id in self._sink.in_progress()}
        wanted = changing.union(rotation[:GUESTS_PER_POLL_MAX]).difference(self._queries)
        return [guest for uuid, guest in mine.items() if uuid in wanted]

    def on_guest_list(self, guests: Sequence[GuestState], superseded: Container[str]) -> None:
        """End the VM changes of guests that no longer run on this host.

        :param guests: all running guests.
        :param superseded: IDs of the changes to skip, because they were updated after the guest list was requested.
        """
        running = {guest.uuid: guest for guest in guests}
        for source_id in self._sink.in_progress():
            kind, _, uuid = source_id.partition(" ")
            if uuid not in running and kind not in HOTPLUG_KINDS and source_id not in superseded:
                self._end_gone(kind, uuid)
        before = self._guests
        self._guests = {uuid: before.get(uuid, guest) for uuid, guest in running.items()}
        if not superseded and not any(self._settings.subject(guest.uuid, guest.name) for guest in guests):
            self._report_presence("gone")

    def on_guest_state(self, guest: GuestState, superseded: Container[str]) -> None:
        """Update the tracked VM changes to match a guest's polled state.

        This reports changes whose start or end event was missed. A busy guest is skipped, because its state is unknown.
        """
        subject = self._settings.subject(guest.uuid, guest.name)
        if subject is None or (guest.job is None and not guest.incoming):
            return
        if subject.is_own_guest and guest.paused and not guest.incoming:
            return  # this node is running, so its guest has resumed, here or on another host
        is_current = not any(f"{kind} {guest.uuid}" in superseded for kind in PAUSES)
        if is_current:
            self._note_crashed(guest.uuid, subject, guest.crashed)
        self._reconcile(guest, subject, superseded)
        self._guests[guest.uuid] = self._compare_sizes(guest, subject, superseded)
        if is_current:
            self._report_presence("paused" if guest.paused else "running")

    def _report_presence(self, presence: GuestPresence) -> None:
        self._presence = presence
        report_reconciled(self._sink, presence)

    def _end_gone(self, kind: str, uuid: str) -> None:
        if kind != "suspend":  # a suspended guest may have been saved to a file, and may resume later
            self._end(kind, uuid, "done" if kind == "migrate_out" else "failed")

    def _reconcile(self, guest: GuestState, subject: Subject, superseded: Container[str]) -> None:
        now = changes_of(guest, subject)
        for kind in PAUSES:
            if f"{kind} {guest.uuid}" in superseded:
                continue
            if kind in now:
                self._begin(kind, guest.uuid, subject, now[kind])
            else:
                self._end(kind, guest.uuid, outcome_of(kind, guest))

    def _compare_sizes(self, guest: GuestState, subject: Subject, superseded: Container[str]) -> GuestState:
        """Report a changed CPU count or memory size, and return the state to compare the next poll with."""
        before = self._guests.get(guest.uuid)
        if before is None or not before.vcpus or before.incoming or guest.incoming:
            return guest
        if guest.vcpus != before.vcpus:
            self._begin_hotplug("vcpu", guest.uuid, subject, {"vcpu_delta": guest.vcpus - before.vcpus})
        if f"memory {guest.uuid}" in superseded:
            return attrs.evolve(guest, memory_bytes=before.memory_bytes)
        self._resized(guest.uuid, subject, guest.memory_bytes)
        return guest

    # --- events ---

    def on_event(self, event: DomainEvent) -> None:
        """Process a libvirt event, unless its guest is not configured."""
        subject = self._settings.subject(event.uuid, event.name)
        handle = self._handlers.get(event.event)
        if subject is not None and handle is not None:
            handle(event, subject)

    def _on_lifecycle(self, event: DomainEvent, subject: Subject) -> None:
        what, detail = event.facts
        if self._settings.is_watcher:
            self._follow_revert(event.uuid, what, detail)
        handle = {
            libvirt.VIR_DOMAIN_EVENT_STARTED: self._on_started,
            libvirt.VIR_DOMAIN_EVENT_RESUMED: self._on_resumed,
            libvirt.VIR_DOMAIN_EVENT_SUSPENDED: self._on_suspended,
            libvirt.VIR_DOMAIN_EVENT_PMSUSPENDED: self._on_pm_suspended,
            libvirt.VIR_DOMAIN_EVENT_STOPPED: self._on_stopped,
            libvirt.VIR_DOMAIN_EVENT_CRASHED: self._on_crashed,
        }.get(what)
        if handle is not None:
            handle(event.uuid, subject, detail)

    def _follow_revert(self, uuid: str, what: int, detail: int) -> None:
        """Report a revert at the first of its events. It takes the place of a suspension, and ends like one."""
        before, self._revert_event = self._revert_event, None
        if (what, detail) not in REVERT_EVENTS:
            return
        if before is None and what == libvirt.VIR_DOMAIN_EVENT_RESUMED:
            return  # libvirt gives the same detail when it resumes a saved state
        if before is None or what == libvirt.VIR_DOMAIN_EVENT_STOPPED:
            self._end("suspend", uuid, "done")
            self._sink.begin(REVERT, {}, f"suspend {uuid}", holdable=False)
        is_over = what == libvirt.VIR_DOMAIN_EVENT_DEFINED
        stays_off = is_over and before in (None, libvirt.VIR_DOMAIN_EVENT_STOPPED)
        if stays_off or uuid in self._crashed.values():
            self._end("suspend", uuid, "done")
        self._revert_event = None if is_over else what

    def _on_started(self, uuid: str, subject: Subject, detail: int) -> None:
        self._note_crashed(uuid, subject, False)
        if detail == libvirt.VIR_DOMAIN_EVENT_STARTED_MIGRATED:
            self._begin("migrate_in", uuid, subject)
        else:
            self._end("suspend", uuid, "done")

    def _on_resumed(self, uuid: str, subject: Subject, detail: int) -> None:
        self._note_paused(uuid, False)
        self._note_crashed(uuid, subject, False)
        self._end("suspend", uuid, "done")
        if detail == libvirt.VIR_DOMAIN_EVENT_RESUMED_POSTCOPY:
            self._begin("migrate_in", uuid, subject)  # post-copy has begun or resumed, so memory is still arriving
        else:
            self._end("migrate_in", uuid, "failed" if detail == _RESUMED_POSTCOPY_FAILED else "done")
        if self._presence == "gone":
            self._report_presence("running")  # the guest may be paused again before the next poll

    def _on_suspended(self, uuid: str, subject: Subject, detail: int) -> None:
        self._note_paused(uuid, True)
        if detail in _FAULTS:
            self._on_crashed(uuid, subject, detail)
        elif detail not in _MOVING:
            self._on_pm_suspended(uuid, subject, detail)
        elif detail == libvirt.VIR_DOMAIN_EVENT_SUSPENDED_POSTCOPY_FAILED:
            self._end("migrate_out", uuid, "failed")
        elif subject.is_own_guest:
            # This node runs in the guest, so the guest has resumed at the destination. The source's STOPPED
            # comes more than a second later.
            self._end("migrate_out", uuid, "done")

    def _on_pm_suspended(self, uuid: str, subject: Subject, detail: int) -> None:
        # Only for another member: the host is unaffected, and this node's own guest is already paused.
        if subject.member is not None:
            self._begin("suspend", uuid, subject)

    def _on_stopped(self, uuid: str, subject: Subject, detail: int) -> None:
        self._end("migrate_out", uuid, "done" if detail == libvirt.VIR_DOMAIN_EVENT_STOPPED_MIGRATED else "failed")
        self._end("migrate_in", uuid, "failed")
        if detail in _STOPPED_FOR_NOW:
            self._on_pm_suspended(uuid, subject, detail)
        else:
            self._end("suspend", uuid, "failed")
            self._end("snapshot", uuid, "failed")
            self._report_presence("gone")  # the guest may be started again before the next poll

    def _on_crashed(self, uuid: str, subject: Subject, detail: int) -> None:
        """End a member's VM changes, because its absence would only hold its leases.

        libvirt first reports a kernel panic as a pause.
        """
        self._note_crashed(uuid, subject, True)
        if subject.member is not None:
            for kind in PAUSES:
                self._end(kind, uuid, "failed")

    def _on_migration_iteration(self, event: DomainEvent, subject: Subject) -> None:
        """Report the start of an outgoing migration when libvirt begins its first pass over the guest's memory.

        libvirt sends the same event when it saves a paused guest to a file, so paused guests are left to the next poll.
        Events for later passes are ignored, because the last one can arrive after the migration has finished.
        """
        if event.facts[0] > 1:
            return
        guest = self._guests.get(event.uuid)
        job_is_known = any(f"{kind} {event.uuid}" in self._sink.in_progress() for kind in ("snapshot", "suspend"))
        if not job_is_known and not (guest is not None and guest.paused):
            self._begin("migrate_out", event.uuid, subject)

    def _on_job_completed(self, event: DomainEvent, subject: Subject) -> None:
        (job,) = event.facts
        completed = job_kind(job, subject)
        outcome: ChangeOutcome = "done" if job.get("success", True) else "failed"
        for kind in JOB_KINDS:
            self._end(kind, event.uuid, outcome if kind == completed else "cancelled")

    def _on_balloon_change(self, event: DomainEvent, subject: Subject) -> None:
        """Record the new memory size, which libvirt reports in KiB."""
        self._resized(event.uuid, subject, event.facts[0] * 1024)

    def _on_device(self, event: DomainEvent, subject: Subject) -> None:
        self._begin_hotplug(device_kind(event.facts[0]), event.uuid, subject, {})

    def _on_tunable(self, event: DomainEvent, subject: Subject) -> None:
        for kind in tunable_kinds(event.facts[0]):
            self._begin_hotplug(kind, event.uuid, subject, {})

    def _on_memory_device(self, event: DomainEvent, subject: Subject) -> None:
        self._begin_hotplug("memory", event.uuid, subject, {})

    def _on_vcpu_removed(self, event: DomainEvent, subject: Subject) -> None:
        self._begin_hotplug("vcpu", event.uuid, subject, {})

    # --- changes ---

    def _begin(self, kind: str, uuid: str, subject: Subject, facts: Mapping[str, object] | None = None) -> None:
        """Report a new VM change to the node, or update the details of a change that is already in progress."""
        if uuid in self._crashed.values():
            return
        source_id, known = f"{kind} {uuid}", dict(facts or {})
        self._supersede(source_id)
        if source_id not in self._sink.in_progress():
            self._sink.begin(kind, known, source_id, holdable=False, member=subject.member)
        elif known and known != self._facts.get(source_id):
            self._sink.update(source_id, known)
        self._facts[source_id] = known

    def _end(self, kind: str, uuid: str, outcome: ChangeOutcome) -> None:
        source_id = f"{kind} {uuid}"
        self._supersede(source_id)
        self._facts.pop(source_id, None)
        if source_id in self._sink.in_progress():
            self._sink.end(source_id, outcome)

    def _supersede(self, source_id: str) -> None:
        """Record that a VM change was just updated, so that the responses to outstanding queries do not override it."""
        for query in self._queries.values():
            query.superseded.add(source_id)

    def _begin_hotplug(self, kind: str, uuid: str, subject: Subject, facts: Mapping[str, object]) -> None:
        """Report or extend a hot-plug operation. It ends after the ``settle`` period passes without an event."""
        if not self._settings.hotplug:
            return
        self._begin(kind, uuid, subject, facts)
        timer = self._hotplug_timers.pop(f"{kind} {uuid}", None)
        if timer is not None:
            timer.cancel()
        settle_s = self._settings.settle_s + (RESIZED_EVERY_S if kind == "memory" else 0.0)
        self._hotplug_timers[f"{kind} {uuid}"] = self._reactor.callLater(settle_s, self._end_hotplug, kind, uuid)

    def _end_hotplug(self, kind: str, uuid: str) -> None:
        del self._hotplug_timers[f"{kind} {uuid}"]
        self._end(kind, uuid, "done")

    def _resized(self, uuid: str, subject: Subject, memory_bytes: int) -> None:
        """Report a guest's memory size, unless an event or a poll has already reported that size."""
        facts = {"memory_bytes": memory_bytes}
        guest = self._guests.get(uuid)
        if guest is not None and guest.vcpus:
            if memory_bytes == guest.memory_bytes:
                return
            facts["memory_delta_bytes"] = memory_bytes - guest.memory_bytes
            self._guests[uuid] = attrs.evolve(guest, memory_bytes=memory_bytes)
        self._begin_hotplug("memory", uuid, subject, facts)

    def _note_crashed(self, uuid: str, subject: Subject, crashed: bool) -> None:
        if subject.member is not None and crashed:
            self._crashed[subject.member] = uuid
        elif subject.member is not None:
            self._crashed.pop(subject.member, None)

    def _note_paused(self, uuid: str, paused: bool) -> None:
        if uuid in self._guests:
            self._guests[uuid] = attrs.evolve(self._guests[uuid], paused=paused)
