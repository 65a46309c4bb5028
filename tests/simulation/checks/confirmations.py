"""Invariants 16, 24 and 56: recount the responses on which a read, a confirmed absence or a cleared vote depends.

A missing response does harm only in a rare failover, so these checks do not wait for the harm.
"""

from collections import defaultdict
from collections.abc import Mapping

import attrs

from tests.simulation.checks.facts import MembersView, Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Persist, ReadFailed, ReadReady, Send, SendDatagram
from txvbcast.core.base.inputs import ChangeBegan, ReadRequested, Received
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.messages import (
    Confirmed,
    Inactive,
    QuorumCheck,
    QuorumCheckReply,
    Read,
    ReadAt,
    Role,
    Standing,
    StandingEntry,
)


@attrs.define
class Exchanges:
    """The requests and responses of one process. Times are simulation steps.

    :ivar checks: when each QUORUM_CHECK was first sent, by nonce.
    :ivar confirmed: by peer and disk ID, when the latest check that it has confirmed was sent.
    :ivar asked: when each peer's READ first arrived, by peer and nonce.
    :ivar promises: the promised epoch and the disk in the latest copy of each such READ.
    :ivar requests: when each of its own READs was first sent, by nonce.
    :ivar answered: when the latest of them that has a response was sent.
    :ivar reads: when each client's read began, and the length of the committed log at that time, by ticket.
    :ivar change_began: when the first of its current VM changes began.
    """

    checks: dict[int, int] = attrs.field(factory=dict)
    confirmed: dict[tuple[int, str], int] = attrs.field(factory=dict)
    asked: dict[tuple[int, int], int] = attrs.field(factory=dict)
    promises: dict[tuple[int, int], tuple[int, str]] = attrs.field(factory=dict)
    requests: dict[int, int] = attrs.field(factory=dict)
    answered: int = 0
    reads: dict[int, tuple[int, int]] = attrs.field(factory=dict)
    change_began: int = 0

    def confirmers(self, step: int) -> set[tuple[int, str]]:
        """Return the peers that have confirmed a check from ``step`` or later, each with its disk ID."""
        return {sender for sender, sent in self.confirmed.items() if sent >= step}


class Confirmations(Check):
    """A check that a master has the responses that it needs to serve a read, confirm an absence or take a vote."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._exchanges: dict[int, Exchanges] = defaultdict(Exchanges)
        self._announced: dict[tuple[int, int, int], int] = {}  # the first step, by member, incarnation and change ID

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {
            QuorumCheckReply: self._on_check_reply,
            Read: self._on_read_received,
            ReadAt: self._on_read_answered,
            ReadRequested: self._on_read_requested,
            ChangeBegan: self._on_change_began,
        }

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            QuorumCheck: self._on_check_sent,
            Read: self._on_read_sent,
            ReadAt: self._check_read_index,
            ReadReady: self._check_read,
            ReadFailed: self._on_read_failed,
            Inactive: self._on_announcement,
            Confirmed: self._check_absence,
            Persist: self._on_persist,
        }

    def on_life(self, node: SimNode) -> None:
        self._exchanges.pop(node.node_id, None)

    def _on_check_sent(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, QuorumCheck)
        self._exchanges[node.node_id].checks.setdefault(effect.message.nonce, self.facts.step)

    def _on_check_reply(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, QuorumCheckReply)
        exchanges = self._exchanges[node.node_id]
        sent = exchanges.checks.get(event.message.nonce, 0)
        sender = event.peer, event.message.disk_id or ""
        if sent > exchanges.confirmed.get(sender, 0):
            exchanges.confirmed[sender] = sent

    # --- reads -------------------------------------------------------------------------------

    def _on_read_requested(self, node: SimNode, event: ReadRequested) -> None:
        self._exchanges[node.node_id].reads[event.ticket] = self.facts.step, last_seq(self.facts.log)

    def _on_read_failed(self, node: SimNode, effect: ReadFailed) -> None:
        self._exchanges[node.node_id].reads.pop(effect.ticket, None)

    def _on_read_sent(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Read)
        self._exchanges[node.node_id].requests.setdefault(effect.message.nonce, self.facts.step)

    def _on_read_received(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Read)
        exchanges, key = self._exchanges[node.node_id], (event.peer, event.message.nonce)
        exchanges.asked.setdefault(key, self.facts.step)
        exchanges.promises[key] = event.message.epoch or 0, event.message.disk_id or ""

    def _on_read_answered(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, ReadAt)
        exchanges = self._exchanges[node.node_id]
        exchanges.answered = max(exchanges.answered, exchanges.requests.get(event.message.nonce, 0))

    def _check_read_index(self, node: SimNode, effect: Send) -> None:
        """Check the response to a peer's READ. That request confirms the master if its sender is in the same epoch."""
        assert isinstance(effect.message, ReadAt)
        exchanges, key = self._exchanges[node.node_id], (effect.to, effect.message.nonce)
        confirmers = exchanges.confirmers(exchanges.asked[key])
        promised, disk_id = exchanges.promises[key]
        if promised == self.facts.views[node.node_id].log_epoch:
            confirmers.add((effect.to, disk_id))
        self._require_quorum(node, confirmers, exchanges.asked[key])

    def _check_read(self, node: SimNode, ready: ReadReady) -> None:
        exchanges = self._exchanges[node.node_id]
        step, committed = exchanges.reads.pop(ready.ticket)
        if exchanges.answered < step:
            self._require_quorum(node, exchanges.confirmers(step), step)
        self.world.count_check("current read", bool(self.world.given_up))
        if ready.seq < committed and not self.world.given_up:
            raise Violation(
                f"invariant 16: node {node.node_id} serves a read at seq {ready.seq}, but seq {committed} was "
                "committed before the read began"
            )

    def _require_quorum(self, node: SimNode, confirmers: set[tuple[int, str]], step: int) -> None:
        view = self.facts.views[node.node_id]
        for members in view.members_in(step):
            counted = {peer for peer, disk_id in confirmers if members.is_registered(peer, disk_id)}
            if 2 * len(members.voters & {node.node_id, *counted}) > len(members.voters):
                return
        raise Violation(
            f"invariant 16: node {node.node_id} serves a read that only disks {sorted(confirmers)} have confirmed "
            f"since it arrived (voters: {sorted(view.members.voters)})"
        )

    # --- absences ----------------------------------------------------------------------------

    def _on_change_began(self, node: SimNode, event: ChangeBegan) -> None:
        if len(node.driver.replica.changes.in_progress) == 1:
            self._exchanges[node.node_id].change_began = self.facts.step

    def _on_announcement(self, node: SimNode, effect: Send | SendDatagram) -> None:
        message = effect.message
        assert isinstance(message, Inactive)
        self._announced.setdefault((message.member, message.incarnation, message.change_id), self.facts.step)

    def _check_absence(self, node: SimNode, effect: Send) -> None:
        """Check that the log which the master has committed leaves a normal majority without the absent member."""
        committed = node.driver.replica.journal.committed
        own = next(each.members for each in reversed(self.facts.views[node.node_id].changes) if each.seq <= committed)
        if not any(not each.normal(effect.to) and _has_normal_majority(each) for each in (own, self.facts.members)):
            raise Violation(
                f"invariant 24: node {node.node_id} confirms the absence of node {effect.to}, but its committed log "
                f"does not list that absence beside a normal majority: {own}"
            )

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        view = self.facts.views[node.node_id]
        if persist.promised_epoch is None and epochs.master_of(view.log_epoch) == node.node_id:
            for entry in persist.entries:
                if not entry.standing or entry.standing.voter or entry.standing.node_id not in view.members.voters:
                    continue
                if problem := self._why_vote_stays(node, entry.standing, view.members):
                    raise Violation(f"invariant 56: node {node.node_id} takes a vote, although {problem}: {entry}")

    def _why_vote_stays(self, node: SimNode, standing: StandingEntry, before: MembersView) -> str:
        """Return why the master may not clear this member's voter flag, or an empty string if it may."""
        quorum = node.driver.config.quorum
        if standing.standing is not Standing.INACTIVE:
            is_allowed = standing.standing is Standing.FAILED and quorum.last_man_standing
            return "" if is_allowed else f"the member is {standing.standing.value}"
        if len(before.voters) <= quorum.planned_floor:
            return f"quorum.planned_floor is {quorum.planned_floor}"
        is_pair = sum(member.role is not Role.LEARNER for member in node.driver.view.table.members) <= 2
        problem = "no member is about to leave"
        for leaving, step in self._leaving(node).items():
            staying = set(filter(before.normal, before.voters)) - {leaving}
            silent = staying - {node.node_id, *(peer for peer, _ in self._exchanges[node.node_id].confirmers(step))}
            if 2 * len(staying) > len(before.voters):
                problem = f"nodes {sorted(staying)} remain a majority"
            elif silent and not is_pair:
                problem = f"nodes {sorted(silent)} have not responded since node {leaving} announced its absence"
            else:
                return ""
        return problem

    def _leaving(self, node: SimNode) -> dict[int, int]:
        """Return the members whose announcement a master has yet to commit, each with the step at which it began."""
        replica = node.driver.replica
        keys = {peer: replica.peers[peer].core.absence for peer in replica.context.others}
        table = replica.journal.dispatched_table
        leaving = {k: self._announced.get((k, *key), 0) for k, key in keys.items() if key > table[k].absence}
        if replica.own.is_away:
            leaving[node.node_id] = self._exchanges[node.node_id].change_began
        return leaving


def _has_normal_majority(members: MembersView) -> bool:
    return 2 * sum(map(members.normal, members.voters)) > len(members.voters)
