"""The sink of the watcher's adapter. It turns the reports about each guest into that guest's absences."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Final

from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger

from txvbcast.adapters.platform_adapter import PROXY_KINDS
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import Clearance
from txvbcast.watcher.absence import LATE_S, GuestAbsence, Operation
from txvbcast.watcher.cluster import Endpoint, WatchedCluster
from txvbcast.watcher.sources import SUSPEND, given_source, source_of
from txvbcast.wire.status import MemberStatus

log = Logger("txvbcast.watcher")

#: An end is repeated after this long if the status still shows the absence. A member that has not returned keeps its
#: source until it is marked failed, so a shorter time would repeat many ends that have arrived.
END_AGAIN_S: Final = 5.0


class WatchedGuest:
    """A guest that runs a member.

    :ivar absences: the guest's absences, by kind.
    """

    def __init__(self, sink: WatcherSink, cluster: WatchedCluster, host: str, guest: str, member: str) -> None:
        self.label = f"guest {guest!r} (member {member})"
        self.absences = {
            kind: GuestAbsence(cluster, self, kind, source_of(kind, host)) for kind in (*PROXY_KINDS, SUSPEND)
        }
        self._sink = sink
        self._cluster = cluster
        self._member_name = member
        self._is_here: bool | None = None
        self._is_stale = False  # whether an operation may have ended while libvirt was unreachable
        self._is_polled = False  # whether this process has seen the guest's state, or that it is not on this host
        self._runs_here = False
        self._is_member = True

    @property
    def member(self) -> MemberStatus | None:
        """The guest's member, or None if the cluster has no such member."""
        return self._cluster.member(self._member_name)

    @property
    def is_visible(self) -> bool:
        """Whether the watcher would see the end of an operation. A saved guest may be running on another host."""
        return bool(self._is_here) and not self._is_stale

    @property
    def is_announcing(self) -> bool:
        """Whether one of the guest's operations is waiting for the response to its announcement."""
        return any(each.is_announcing for each in self.absences.values())

    @property
    def may_be_paused(self) -> bool:
        """Whether an operation is in progress on this host."""
        return bool(self._is_here) and any(each.operation for each in self.absences.values())

    def announcers(self) -> Sequence[Endpoint]:
        """Return the nodes that can announce for the guest's member, best first."""
        member = self.member
        return self._cluster.announcers(member["node_id"], self._sink.paused_members()) if member else ()

    def step(self) -> None:
        """Send the requests that are due. Announcements go first, so that an end can wait for them."""
        if (is_member := self.member is not None) != self._is_member:
            self._is_member = is_member
            if not is_member:
                log.error("cannot announce for {guest}: the cluster has no such member any more", guest=self.label)
        for absence in sorted(self.absences.values(), key=lambda each: each.operation is None):
            absence.step()

    def begin(self, kind: str, source_id: str, facts: Mapping[str, object]) -> None:
        """Record that an operation has begun, or was in progress when the watcher started."""
        member, self._is_here, self._is_stale = self.member, True, False
        operation = Operation(source_id, facts, self._cluster.clock.seconds())
        standing = member["standing"] if member else "failed"
        if standing != "failed":
            operation.late_until_s = operation.began_s + LATE_S
        if not self._is_polled and member is not None and standing in ("inactive", "failed"):
            # An earlier process may have announced the operation, and a restart must not move its limit.
            operation.began_s -= (member["absent_ms"] or 0) / 1000
            operation.is_closed = kind == SUSPEND
        self.absences[kind].begin(operation)
        if operation.is_closed or standing == "failed":
            text = "not announcing {kind} of {guest}: the member is already {standing}"
            log.info(text, kind=kind, guest=self.label, standing=standing)
            self._cluster.poll()  # the member may have returned since the last poll

    def on_listed(self, is_here: bool) -> None:
        """Record whether the guest is on this host."""
        if self._is_here is None and not is_here:
            log.info("waiting for {guest}, which is not running on this host", guest=self.label)
        self._is_here = is_here
        if not is_here:
            self._end_leftovers(runs_here=False)

    def on_inspected(self, is_paused: bool) -> None:
        """Record that all of the guest's operations are known."""
        self._is_stale = False
        self._end_leftovers(runs_here=not is_paused)

    def on_lost(self) -> None:
        """Record that libvirt is unreachable."""
        self._is_stale = True

    def _end_leftovers(self, runs_here: bool) -> None:
        """End the absences whose operation is over, although this process has not seen it end.

        An earlier process may have announced them. A suspension may also come from another host, and is known to be
        over only if the guest runs here.
        """
        member, now_s = self.member, self._cluster.clock.seconds()
        listed = given_source(member["source"] or "") if member else ""
        for kind, absence in self.absences.items():
            if absence.operation is not None or (kind == SUSPEND and not runs_here):
                continue
            is_news = not self._runs_here if kind == SUSPEND else not self._is_polled
            is_listed = listed == absence.source and not absence.needs_end and now_s - absence.ended_s >= END_AGAIN_S
            if is_news or is_listed:
                absence.end("done")
        self._is_polled, self._runs_here = True, runs_here

    def end(self, kind: str, outcome: ChangeOutcome) -> None:
        """Record that an operation is over."""
        self._runs_here |= kind == SUSPEND  # the next poll need not end the suspension again
        self.absences[kind].end(outcome)


class WatcherSink:
    """The part of :class:`txvbcast.interfaces.IChangeSink` that the libvirt adapter uses, and its poll observer.

    The adapter knows each member by its guest's position in ``pairs``, from 1, because a member that is removed and
    joins again gets a new ID.

    :param host: the host's label in the sources.
    :param pairs: the member that runs in each guest.
    """

    def __init__(self, cluster: WatchedCluster, host: str, pairs: Mapping[str, str]) -> None:
        self.numbers = {guest: number for number, guest in enumerate(pairs, 1)}
        self._guests = {self.numbers[guest]: WatchedGuest(self, cluster, host, guest, pairs[guest]) for guest in pairs}
        self._clock = cluster.clock
        self._problem = ""
        self._is_step_due = False

    def paused_members(self) -> Container[int]:
        """Return the IDs of the members whose guests have an operation in progress on this host."""
        members = (guest.member for guest in self._guests.values() if guest.may_be_paused)
        return {member["node_id"] for member in members if member}

    def step_soon(self) -> None:
        """Send the requests that are due in the next reactor turn, when the adapter has made all of its reports."""
        if not self._is_step_due:
            self._is_step_due = True
            self._clock.callLater(0, self._step)

    def _step(self) -> None:
        self._is_step_due = False
        for guest in self._guests.values():
            guest.step()

    def _operations(self) -> dict[str, tuple[WatchedGuest, str, Operation]]:
        return {
            absence.operation.source_id: (guest, kind, absence.operation)
            for guest in self._guests.values()
            for kind, absence in guest.absences.items()
            if absence.operation is not None
        }

    # --- IChangeSink ---

    def begin(
        self, kind: str, facts: Mapping[str, object], source_id: str, holdable: bool, *, member: int
    ) -> Deferred[Clearance]:
        """Record a new VM change. The result fires at once, because the watcher never delays a guest."""
        self._guests[member].begin(kind, source_id, facts)
        self.step_soon()
        return succeed(Clearance(confirmed=False))

    def update(self, source_id: str, facts: Mapping[str, object]) -> None:
        """Record new facts. The HTTP API accepts them only with a new announcement."""
        _, _, operation = self._operations()[source_id]
        operation.facts = facts

    def end(self, source_id: str, outcome: ChangeOutcome) -> None:
        """Record the end of a VM change."""
        guest, kind, _ = self._operations()[source_id]
        guest.end(kind, outcome)
        self.step_soon()

    def in_progress(self) -> tuple[str, ...]:
        """Return the IDs of the VM changes that have not ended. An overdue one stays, so that it is not begun again."""
        return tuple(self._operations())

    def connected(self, where: str) -> None:
        """Log that the adapter is connected."""
        self._problem = ""
        log.info("connected to libvirt at {where}", where=where)

    def lost(self, problem: str) -> None:
        """Log that the adapter cannot reach libvirt, unless the problem is the same as before."""
        if problem != self._problem:
            log.warn("cannot watch libvirt: {problem}", problem=problem)
        self._problem = problem
        for guest in self._guests.values():
            guest.on_lost()

    # --- PollObserver ---

    def on_listed(self, members: Container[int | None]) -> None:
        """Note the members whose guests are on this host."""
        for number, guest in self._guests.items():
            guest.on_listed(number in members)
        self.step_soon()

    def on_inspected(self, member: int, is_paused: bool) -> None:
        """Note that all VM changes in progress on a member's guest are known."""
        self._guests[member].on_inspected(is_paused)
        self.step_soon()
