"""A simulated member of the cluster, which can be a follower or the master."""

import time
from collections.abc import Mapping
from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.conformance.follower import Follower
from txvbcast.conformance.log import Content, Row, accepted_part, master_of, next_epoch
from txvbcast.conformance.setting import HEARTBEAT_INTERVAL_S, Setting
from txvbcast.wire import messages as m


class Member(Follower):
    """A simulated member. This class adds the master role to the follower role and the transport.

    As master, it assumes that the other simulated members store every entry at once.

    :param members: all simulated members by ID, including this one.
    :ivar node_stored: the last seq that the node has acknowledged in this member's epoch, or -1.
    :ivar beat: the number of the last heartbeat.
    """

    def __init__(self, setting: Setting, node_id: int, members: Mapping[int, Member]) -> None:
        super().__init__(setting, node_id)
        self.node_stored = -1
        self.beat = 0
        self._members = members
        self._beat_s = 0.0
        self._everywhere = 0
        self._unconfirmed: tuple[int, int] | None = None

    @property
    def epoch(self) -> int:
        """The epoch of the master whose log this member has."""
        return self.log.epoch

    @property
    def is_master(self) -> bool:
        """Whether this member is the master, and has promised no later epoch."""
        return master_of(self.epoch) == self.id and self.epoch >= self.promised

    # --- changes of master -------------------------------------------------------------

    def claim(self, why: m.ClaimWhy = m.ClaimWhy.HANDOVER) -> int:
        """Claim the next epoch, and return it. Any simulated master steps down.

        The default reason is a handover, which the node grants without waiting for the master to time out.
        """
        epoch = next_epoch(max(member.promised for member in self._members.values()), self.id)
        for member in self._members.values():
            member.promised = epoch
        self.send(m.Claim(epoch, why, self.epoch))
        return epoch

    def lead(self, epoch: int, founding: m.MembersEntry | None = None) -> None:
        """Become the master of ``epoch`` with this member's log, which the other simulated members adopt.

        :param founding: a bootstrap entry that opens the epoch.
        """
        log = self.log.copy()
        log.epoch = epoch
        if founding is not None:
            log.append(founding)
        for member in self._members.values():
            member.log, member.promised = log, epoch
        self.node_stored, self._everywhere, self._unconfirmed = -1, 0, None
        if self.auto.starts:
            self.send(self.start())

    def take_over(self) -> None:
        """Claim the next epoch, become its master, and wait until the node has adopted this member's log."""
        epoch = self.claim()
        self.expect(m.Grant, epoch=epoch)
        self.lead(epoch)
        self.wait_stored()

    def hand_over(self, *, sticky: bool = False, probation_ms: int = 0, chosen: int = 0) -> int:
        """Stop being master and send Handoff to the node. Return the epoch that the node may start."""
        epoch = next_epoch(self.promised, self._setting.node_id)
        self.send(m.Handoff(epoch, self.grant(epoch), sticky, probation_ms or UNSET, chosen or UNSET))
        return epoch

    # --- the master's messages -----------------------------------------------------------

    def start(self) -> m.Start:
        """Return the Start that describes this master's log."""
        return m.Start(self.epoch, 0, self.log.runs, self.log.last, self.log.founding or UNSET)

    def heartbeat(self, **changes: Any) -> m.Heartbeat:
        """Return this master's next heartbeat, with the given fields replaced."""
        self.beat += 1
        log, row = self.log, self._node_row
        heartbeat = m.Heartbeat(
            epoch=self.epoch,
            beat=self.beat,
            committed=log.committed,
            everywhere=self._everywhere,
            ordered=log.last,
            standing=row.standing,
            incarnation=row.incarnation,
            change_id=row.change_id,
            table_digest=log.table_at(log.committed).digest,
            chain=log.hash_at(log.committed) or UNSET,
        )
        return replace(heartbeat, **changes)

    def append(self, content: Content | None = None, accepted: tuple[int, ...] | None = None) -> m.Order:
        """Append an entry to this master's log, and return its Order without sending it.

        :param content: a flight, a standing entry or a members entry; by default a new :meth:`flight`.
        :param accepted: the indices of the flight's accepted transactions; by default all.
        """
        content = content or self.flight()
        entry = self.log.append(accepted_part(content, accepted) if isinstance(content, m.Flight) else content)
        fields: dict[str, Any] = {"standing": entry.standing, "members": entry.members, "parent": entry.parent}
        if isinstance(content, m.Flight):
            is_inline = content.id.origin == self.id and not content.mode.voted
            fields |= {"proposal": content} if is_inline else {"flight": content.id, "accepted": accepted}
        return m.Order(self.epoch, entry.seq, self.log.committed, self._everywhere, **fields)

    def order(self, content: Content | None = None, accepted: tuple[int, ...] | None = None) -> m.Order:
        """Append an entry as :meth:`append` does, and send and return its Order."""
        order = self.append(content, accepted)
        self.send(order)
        return order

    def commit(self, seq: int | None = None) -> None:
        """Commit the log up to ``seq``, by default all of it, and send Committed."""
        self.log.committed = max(self.log.committed, self.log.last if seq is None else seq)
        self._everywhere = self._stored_everywhere()
        self.send(m.Committed(self.epoch, self.log.committed, self._everywhere))

    def replicate(self, content: Content | None = None, accepted: tuple[int, ...] | None = None) -> m.Order:
        """Order an entry, wait until the node has stored it, and commit it. Return its Order."""
        order = self.order(content, accepted)
        self.wait_stored()
        if self.log.committed < order.seq:
            self.commit(order.seq)
        return order

    def wait_stored(self) -> None:
        """Wait until the node has acknowledged this master's whole log."""
        last = self.log.last
        self._loop.wait_until(
            f"Stored(epoch={self.epoch}, seq={last}) at {self.name}", lambda: self.node_stored >= last
        )

    def standing_entry(self, node_id: int, standing: m.Standing, **changes: Any) -> m.StandingEntry:
        """Return an entry that sets a member's standing, and keeps the rest of its row unless ``changes`` differ."""
        row = self.log.table.rows[node_id]
        return replace(m.StandingEntry(node_id, standing, row.voter, *row.absence, source="master"), **changes)

    def member_row(self, node_id: int, /, **changes: Any) -> m.MemberRow:
        """Return a member's current row for a members entry, with the given fields replaced."""
        row = self.log.table.rows[node_id]
        listed = m.MemberRow(node_id, row.disk_id, row.voter, row.standing, *row.absence, row.level)
        address = {"name": row.name, "peer": row.peer, "role": row.role} if row.peer else {}
        return replace(listed, **(address | changes))

    # --- automatic behaviour -----------------------------------------------------------

    @property
    def _node_row(self) -> Row:
        return self.log.table.rows.get(self._setting.node_id) or Row(m.Standing.FAILED, voter=False)

    def _hears_master(self) -> bool:
        return any(member.is_master and member.auto.heartbeats for member in self._members.values())

    def _on_link(self) -> None:
        super()._on_link()
        if self.is_master and self.auto.starts:
            self.send(self.start())

    def _on_tick(self) -> None:
        super()._on_tick()
        if not self.is_master:
            return
        if self.auto.commits:
            self._advance_commit()
        if self.auto.standings:
            self._advance_standing()
        if self.auto.heartbeats and time.monotonic() >= self._beat_s + HEARTBEAT_INTERVAL_S:
            self._beat_s = time.monotonic()
            self.send_datagram(self.heartbeat())

    def _stored_everywhere(self) -> int:
        node_id, log = self._setting.node_id, self.log
        rows = (table.rows.get(node_id) for table in (log.table, log.table_at(log.committed)))
        counts_node = any(row is not None and row.standing is m.Standing.NORMAL for row in rows)
        return max(self._everywhere, min(log.committed, self.node_stored) if counts_node else log.committed)

    def _has_quorum_without_node(self) -> bool:
        voters = self.log.table.voters
        return len(set(voters) - {self._setting.node_id}) > len(voters) // 2

    def _advance_commit(self) -> None:
        is_away = not self.is_linked or self._node_row.standing is not m.Standing.NORMAL
        may_skip_node = is_away and self._has_quorum_without_node() and not self.log.founding
        reached = self.log.last if may_skip_node else min(self.node_stored, self.log.last)
        if reached > self.log.committed or self._stored_everywhere() > self._everywhere:
            self.commit(reached)

    def _advance_standing(self) -> None:
        node_id, row = self._setting.node_id, self._node_row
        if row.since > self.log.committed:
            return
        if row.standing is m.Standing.INACTIVE and row.absence == self._unconfirmed:
            self._unconfirmed = None
            self.send(m.Confirmed(*row.absence))
        elif row.standing is m.Standing.CATCHING_UP and self.node_stored >= row.since:
            self.order(self.standing_entry(node_id, m.Standing.NORMAL, voter=row.role is not m.Role.LEARNER))

    def _on_message(self, message: m.Message) -> None:
        super()._on_message(message)
        if not self.is_master:
            return
        match message:
            case m.Stored() if message.epoch == self.epoch:
                self.node_stored = max(self.node_stored, message.seq)
            case m.HeartbeatReply() if message.log_epoch == self.epoch:
                self.node_stored = max(self.node_stored, message.stored)
            case m.WantStart() if self.auto.starts:
                self.send(self.start())
            case m.Read() if self.auto.reads:
                self.send(m.ReadAt(message.nonce, self.log.committed))
            case m.Propose(flight) if self.auto.orders and not flight.mode.voted:
                self._order_flight(flight, None)
            case m.Decide() if self.auto.orders and message.flight in self._setting.proposals:
                self._order_flight(self._setting.proposals[message.flight], message.accepted)
            case m.Inactive() if self.auto.standings and message.member == self._setting.node_id:
                self._on_inactive(message)
            case m.Resumed() if self.auto.standings and message.member == self._setting.node_id:
                self._on_resumed(message)

    def _order_flight(self, flight: m.Flight, accepted: tuple[int, ...] | None) -> None:
        row = self._node_row
        is_fenced = flight.born < row.since or flight.id.incarnation < row.incarnation
        if not is_fenced and not self.log.seq_of(flight.id):
            self.order(flight, accepted)

    def _on_inactive(self, message: m.Inactive) -> None:
        self._unconfirmed = absence = (message.incarnation, message.change_id)
        if absence > self._node_row.absence:
            voter = self._node_row.voter and self._has_quorum_without_node()
            entry = m.StandingEntry(message.member, m.Standing.INACTIVE, voter, *absence)
            self.order(replace(entry, kind=message.kind, expected_ms=message.expected_ms, source=message.source))

    def _on_resumed(self, message: m.Resumed) -> None:
        row, absence = self._node_row, (message.incarnation, message.change_id)
        has_ended = row.standing is m.Standing.INACTIVE and absence == row.absence
        is_member = message.member in self.log.table.rows
        if is_member and (has_ended or absence > row.absence or row.standing is m.Standing.FAILED):
            absence = max(absence, row.absence)
            self.order(m.StandingEntry(message.member, m.Standing.CATCHING_UP, row.voter, *absence, source="master"))
