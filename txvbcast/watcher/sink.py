"""The sink of one guest. It turns an adapter's reports into the absences of the guest's member."""

from collections.abc import Container, Mapping, Sequence
from typing import Final, Protocol

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.guest_sink import GuestPresence, IGuestSink
from txvbcast.adapters.platform_adapter import PROXY_KINDS, REVERT
from txvbcast.adapters.sink import CHANGES_MAX
from txvbcast.config import CHANGE_KINDS, CHANGE_OUTCOMES
from txvbcast.events import ChangeOutcome
from txvbcast.interfaces import Clearance
from txvbcast.watcher.absence import GuestAbsence
from txvbcast.watcher.cluster import Endpoint, WatchedCluster
from txvbcast.watcher.life_cycle import GuestOperation
from txvbcast.watcher.reverts import report_revert
from txvbcast.watcher.sources import LIBVIRT, PLATFORM_KINDS, SUSPEND, source_of
from txvbcast.wire.status import MemberStatus

log = Logger("txvbcast.watcher")

#: The kinds of VM change that last until the guest runs again, even if the platform does not list it meanwhile.
_SUSPENSIONS: Final = (SUSPEND, REVERT)


class GuestGroup(Protocol):
    """The guests of one watcher. Implemented by :class:`txvbcast.watcher.guests.WatchedGuests`."""

    cluster: WatchedCluster
    platform: str
    host: str

    def paused_members(self) -> Container[int]:
        """Return the IDs of the members whose guests have a VM change in progress."""

    def step_soon(self) -> None:
        """Call :meth:`GuestSink.step` for each guest in the next reactor turn."""

    def log_connection(self, reporter: GuestSink) -> None:
        """Log the new state of a guest's connection to the platform."""


@attrs.define
class _Report:
    """The latest report about a VM change. It outlasts the change, so that duplicates are recognized."""

    kind: str
    sequence: int | None
    is_over: bool = False


@implementer(IGuestSink)
class GuestSink:
    """The :class:`IChangeSink` of a guest that runs a member. Every report is about that member.

    :ivar absences: the guest's absences, by kind.
    :ivar where: the platform's endpoint, while the adapter is connected.
    :ivar problem: why the platform is unreachable, or an empty string.
    """

    kinds = (*CHANGE_KINDS, REVERT)

    def __init__(self, group: GuestGroup, guest: str, member: str) -> None:
        self.label = f"guest {guest!r} (member {member})"
        self.absences: dict[str, GuestAbsence] = {}
        self.where = self.problem = ""
        self._group = group
        self._cluster = group.cluster
        self._member_name = member
        self._reports: dict[str, _Report] = {}
        self._presence: GuestPresence | None = None  # None until this process has seen all of the guest's VM changes
        self._is_stale = False  # whether an operation may have ended while the platform was unreachable
        self._is_member = True
        for kind in PLATFORM_KINDS[group.platform]:
            self._absence(kind)

    def _absence(self, kind: str) -> GuestAbsence:
        if kind not in self.absences:
            source = source_of(self._group.platform, kind, self._group.host)
            self.absences[kind] = GuestAbsence(self._cluster, self, kind, source)
        return self.absences[kind]

    @property
    def member(self) -> MemberStatus | None:
        """The guest's member, or None if the cluster has no such member."""
        return self._cluster.member(self._member_name)

    @property
    def is_visible(self) -> bool:
        """Whether the watcher would see the end of an operation. A saved guest may be running on another host."""
        return self._presence != "gone" and not self._is_stale

    @property
    def is_announcing(self) -> bool:
        """Whether one of the guest's operations is waiting for the response to its announcement."""
        return any(each.is_announcing for each in self.absences.values())

    @property
    def may_be_paused(self) -> bool:
        """Whether an operation is in progress on this host."""
        return self._presence != "gone" and any(each.operation for each in self.absences.values())

    def announcers(self) -> Sequence[Endpoint]:
        """Return the nodes that can announce for the guest's member, best first."""
        member = self.member
        return self._cluster.announcers(member["node_id"], self._group.paused_members()) if member else ()

    def step(self) -> None:
        """Send the requests that are due. Announcements go first, so that an end can wait for them."""
        self._log_membership()
        for absence in sorted(self.absences.values(), key=lambda each: each.operation is None):
            absence.step()

    def _log_membership(self) -> None:
        members = self._cluster.members()
        if not members or (self.member is not None) == self._is_member:
            return
        self._is_member = not self._is_member
        if self._is_member:
            log.info("watching {guest}, because the cluster now has that member", guest=self.label)
        else:
            text = "cannot announce for {guest}: the cluster has no such member; the members are: {known}"
            log.error(text, guest=self.label, known=", ".join(each["name"] for each in members))

    # --- IChangeSink ---

    def begin(
        self,
        kind: str,
        facts: Mapping[str, object],
        source_id: str,
        holdable: bool,
        sequence: int | None = None,
        hold_s: float | None = None,
        member: int | None = None,
        *,
        keep_vote: bool = False,
        copying: bool = False,
        during_copies: bool = False,
        extend: bool = False,
    ) -> Deferred[Clearance]:
        """See :meth:`txvbcast.interfaces.IChangeSink.begin`. The result fires at once: a watcher delays no guest."""
        known = self._reports.get(source_id)
        if known is not None and not known.is_over:
            self.update(source_id, facts, sequence)
        elif kind in self.kinds and (self._reserve_slot() if known is None else _advance(known, sequence)):
            self._reports.pop(source_id, None)
            self._reports[source_id] = _Report(kind, sequence)
            self._begin(kind, facts, copying, extend)
        return succeed(Clearance(confirmed=False))

    def _reserve_slot(self) -> bool:
        if len(self._reports) >= CHANGES_MAX:
            self._reports.pop(next((key for key, each in self._reports.items() if each.is_over), ""), None)
        return len(self._reports) < CHANGES_MAX

    def _begin(self, kind: str, facts: Mapping[str, object], copying: bool, extend: bool) -> None:
        if kind == REVERT:
            report_revert(self._cluster, self)
        # A management API shows only operations that copy a running guest.
        is_copy = copying or self._group.platform != LIBVIRT or kind in ("migrate_out", "migrate_in")
        is_gone = self._presence == "gone" and not self._is_stale
        before: Final = "nothing" if self._presence is None else "gone" if is_gone else "here"
        is_extended = extend or is_copy or kind in PROXY_KINDS
        self._absence(kind).begin(GuestOperation(facts, self._cluster.clock.seconds(), is_copy, is_extended, before))
        self._is_stale = False
        if self._presence == "gone":
            self._presence = "paused"
        self._group.step_soon()

    def update(self, source_id: str, facts: Mapping[str, object], sequence: int | None = None) -> None:
        """See :meth:`txvbcast.interfaces.IChangeSink.update`. Only the next announcement carries the new facts."""
        if (report := self._current(source_id, sequence)) and (operation := self.absences[report.kind].operation):
            operation.facts = {**operation.facts, **facts}

    def end(self, source_id: str, outcome: ChangeOutcome, sequence: int | None = None) -> None:
        """See :meth:`txvbcast.interfaces.IChangeSink.end`. The changes of one kind share a source, and end together."""
        report = self._current(source_id, sequence)
        if report is None or outcome not in CHANGE_OUTCOMES:
            return
        report.is_over = True
        if report.kind == SUSPEND and outcome == "done" and self._presence is not None:
            self._presence = "running"  # the next poll need not end the suspension again
        elif report.kind == REVERT and self._presence == "gone":
            self._presence = "paused"  # the guest is back, and may stay paused
        if all(each.is_over for each in self._reports.values() if each.kind == report.kind):
            self.absences[report.kind].end(outcome)
            self._group.step_soon()

    def _current(self, source_id: str, sequence: int | None) -> _Report | None:
        """Return the change that a report refers to, or None if the report is a duplicate or comes too late."""
        known = self._reports.get(source_id)
        return known if known is not None and _advance(known, sequence) and not known.is_over else None

    def in_progress(self) -> tuple[str, ...]:
        """See :meth:`txvbcast.interfaces.IChangeSink.in_progress`. An overdue change stays, and is not begun again."""
        return tuple(source_id for source_id, each in self._reports.items() if not each.is_over)

    def reconciled(self, guest: GuestPresence) -> None:
        """End the absences whose operation is over, although this process has not seen it end.

        An earlier process may have announced them. A suspension may also come from another host, so it ends only when
        the guest begins to run here, or at the first report. A guest that merely keeps running may be a restored copy.
        """
        before, self._presence, self._is_stale = self._presence, guest, False
        if before is None and guest == "gone":
            log.info("waiting for {guest}, which is not running on this host", guest=self.label)
        for kind, absence in self.absences.items():
            if absence.operation is not None or (kind in _SUSPENSIONS and guest != "running"):
                continue
            if before is None or (kind in _SUSPENSIONS and before != "running"):
                absence.end("done")
            else:
                absence.check_end(is_shared=kind == SUSPEND or not self._group.host)
        self._group.step_soon()

    def connected(self, where: str) -> None:
        """See :meth:`txvbcast.interfaces.IChangeSink.connected`."""
        self._set_connection(where, "")

    def lost(self, problem: str) -> None:
        """See :meth:`txvbcast.interfaces.IChangeSink.lost`. Nothing is extended until :meth:`reconciled`."""
        self._is_stale = True
        self._set_connection("", problem)

    def _set_connection(self, where: str, problem: str) -> None:
        if (where, problem) != (self.where, self.problem):
            self.where, self.problem = where, problem
            self._group.log_connection(self)

    def paused(self, pause_s: float, evidence: str, loaded: bool = False) -> Deferred[None] | None:
        """Ignore a pause of the adapter's own machine, which runs no member."""
        return succeed(None) if loaded else None

    def doubted(self, evidence: str) -> None:
        """Ignore a cloning of the adapter's own machine, which runs no member."""

    def stop_node(self, reason: str) -> None:
        """Log the request, because a watcher cannot stop a node."""
        log.error("cannot stop the node in {guest}: {reason}", guest=self.label, reason=reason)


def _advance(known: _Report, sequence: int | None) -> bool:
    """Record a report's sequence number. Return False if the report is a duplicate."""
    if sequence is not None:
        if known.sequence is not None and sequence <= known.sequence:
            return False
        known.sequence = sequence
    return True
