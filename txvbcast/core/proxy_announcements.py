"""What a third party says of a member: an operator or host agent on another node, or another member's cloud.

Section 5: it has the same effect as the member's own announcement and is marked with its source; it ends
by that party's word, by the member's own, or by its time.  The member itself takes it for its own change
as soon as it hears of it, if it can: then everything goes its usual way, and its own word counts from there on.
"""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import ChangeAnswered, ChangeClosed, ChangeOpened
from txvbcast.core.inputs import MemberAbsent
from txvbcast.core.journal import Journal
from txvbcast.core.membership_table import unsafe_now
from txvbcast.core.standing import Peer
from txvbcast.core.vm_changes import estimate_of
from txvbcast.wire.messages import AbsenceOver, Inactive, Standing, StandingEntry

#: The ``revision`` of an announcement by a third party; a member's own begin at 1, so its own word counts more.
REVISION = 0


@attrs.define(eq=False)
class ProxyAnnouncement:
    """What this node has said of another member.

    :ivar key: (incarnation, change_id) of the absence that it has announced.
    :ivar overdue_s: when it is past, if nobody ends it before.
    """

    change_id: int
    member: int
    key: tuple[int, int]
    overdue_s: float
    answered: bool = False


@attrs.define(eq=False)
class ProxyAnnouncements:
    """The words that this node has given for others.

    :ivar words: those that still hold, by the number that the driver knows them by.
    """

    context: ReplicaContext
    journal: Journal
    peers: Mapping[int, Peer]
    announcements: dict[int, ProxyAnnouncement] = attrs.field(factory=dict)

    def begin(self, event: MemberAbsent, change_id: int) -> None:
        """Tell everybody that a member is about to be away, or is."""
        found = estimate_of(self.context, event.kind, event.source, event.facts, event.expected_s)
        overdue_s = self.context.now_s + found.expected_s * self.context.config.inactivity.margin
        source = f"node {self.context.me}: {event.source}"
        opened = ChangeOpened(
            event.ticket, change_id, event.member, event.kind, event.source, found.expected_s, found.basis
        )
        self.context.out.append(opened)
        core = self.peers[event.member].core
        if core.deadline_s is not None:
            self.context.reach(CoverageProbe.WORD_ABOUT_MEMBER_THAT_IS_AWAY)
            reason = f"node {event.member} is away already ({core.kind}, by {core.source}), and nothing was added"
            self.context.out.append(ChangeAnswered(change_id, False, reason))
            self.context.out.append(ChangeClosed(change_id, "failed"))
            return
        announcement = ProxyAnnouncement(change_id, event.member, self._next_key(event.member), overdue_s)
        self.announcements[change_id] = announcement
        message = Inactive(
            member=event.member,
            incarnation=announcement.key[0],
            change_id=announcement.key[1],
            revision=REVISION,
            kind=event.kind,
            expected_ms=round(found.expected_s * 1000),
            epoch=self.journal.log_epoch,
            stored=0,
            source=source,
        )
        self.context.send_datagrams(message)
        self.context.send_all(message)

    def _next_key(self, node_id: int) -> tuple[int, int]:
        """The number that the member itself would give to its next absence, as far as is known here."""
        core, member = self.peers[node_id].core, self.journal.table[node_id]
        incarnation, change_id = max(core.absence, core.over, member.absence)
        link = self.context.links.get(node_id)
        if link is not None and link.incarnation > incarnation:
            return (link.incarnation, 1)
        return (max(incarnation, 1), change_id + 1)

    def end(self, change_id: int, outcome: str) -> None:
        """It is over, by the word of whoever gave it."""
        announcement = self.announcements.get(change_id)
        if announcement is not None:
            self._close(announcement, outcome)
            self.context.send_all(AbsenceOver(announcement.member, *announcement.key))

    def on_tick(self) -> None:
        """Forget what is past; the others have the same time limit."""
        for announcement in tuple(self.announcements.values()):
            if announcement.overdue_s <= self.context.now_s:
                self.context.reach(CoverageProbe.WORD_OVERDUE)
                self._close(announcement, "overdue")

    def on_applied(self, entry: StandingEntry) -> None:
        """What the cluster has made of it, as the log says."""
        for announcement in tuple(self.announcements.values()):
            if announcement.member != entry.node_id or (entry.incarnation, entry.change_id) < announcement.key:
                continue
            if entry.standing is Standing.INACTIVE:
                self._answer(announcement)
            elif entry.standing is not Standing.FAILED:
                self.context.reach(CoverageProbe.WORD_ENDED_BY_MEMBER)
                self._close(announcement, "done")

    def _answer(self, announcement: ProxyAnnouncement) -> None:
        if announcement.answered:
            return
        announcement.answered = True
        unsafe = unsafe_now(self.journal.committed_table)
        self.context.out.append(ChangeAnswered(announcement.change_id, not unsafe, unsafe))

    def _close(self, announcement: ProxyAnnouncement, outcome: str) -> None:
        del self.announcements[announcement.change_id]
        if not announcement.answered:
            self.context.out.append(ChangeAnswered(announcement.change_id, confirmed=False))
        self.context.out.append(ChangeClosed(announcement.change_id, outcome))
