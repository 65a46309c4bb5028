"""A coordinator's side: transactions become flights, flights become answers."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from itertools import accumulate
from operator import attrgetter

import attrs
import msgspec

from txvbcast.core import slices as shares
from txvbcast.core.admission import Admission
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import ForgetResults, ReplyAborted, ReplyOverloaded, SubmissionSlice
from txvbcast.core.flight_machines import CoordinatedFlight, CoordinatorCore
from txvbcast.core.forwarding import Forwarding, PendingFlight
from txvbcast.core.inputs import Submitted
from txvbcast.core.journal import Journal
from txvbcast.wire.labels import cut
from txvbcast.wire.messages import Flight, FlightId, ForwardRefused, Label, Mode, Suspect, Vote, Withdraw

#: What an item costs in a flight besides its own bytes.
ITEM_OVERHEAD_BYTES = 16
#: What a label costs there besides its names.
LABEL_OVERHEAD_BYTES = 64

_deadline_s = attrgetter("deadline_s")


class QueuedSubmission(msgspec.Struct, frozen=True):
    """Transactions that are in no flight yet.

    :ivar flight_bytes: what they take in a flight.
    """

    share: SubmissionSlice
    items: tuple[bytes, ...]
    labels: tuple[Label, ...]
    deadline_s: float
    flight_bytes: int

    @classmethod
    def make(
        cls, share: SubmissionSlice, items: tuple[bytes, ...], labels: tuple[Label, ...], deadline_s: float
    ) -> QueuedSubmission:
        """One for each of ``items``."""
        items_bytes = sum(map(len, items)) + ITEM_OVERHEAD_BYTES * len(items)
        return cls(share, items, labels, deadline_s, items_bytes + sum(map(_label_bytes, labels)))

    def split(self, room_bytes: int, least: int) -> tuple[QueuedSubmission | None, QueuedSubmission]:
        """The first ones, as many as fit in ``room_bytes`` and at least ``least`` of them, and the others."""
        begins = accumulate((label.count for label in self.labels), initial=0)
        label_bytes = dict(zip(begins, map(_label_bytes, self.labels), strict=False))
        count = 0
        while (
            needed := len(self.items[count]) + ITEM_OVERHEAD_BYTES + label_bytes.get(count, 0)
        ) <= room_bytes or count < least:
            room_bytes -= needed
            count += 1
        share = self.share
        head, rest = cut(self.labels, (range(count), range(count, share.count)))
        others = QueuedSubmission.make(share.part(count, share.count), self.items[count:], rest, self.deadline_s)
        if not count:
            return None, others
        return QueuedSubmission.make(share.part(0, count), self.items[:count], head, self.deadline_s), others


def _label_bytes(label: Label) -> int:
    return LABEL_OVERHEAD_BYTES + len(f"{label.rm}{label.session or ''}".encode())


@attrs.define(eq=False)
class Coordinator:
    """Flights in the making and flights under way of this node.

    Transactions share a flight if they have the same mode and the same timeout, so that
    everything after this is per flight.

    :ivar absent_s: members that are not normal: since when they are away by announcement, None without one.
    :ivar refusing: why submissions are refused at the door, empty when they are not.
    :ivar master: who orders now, 0 when flights have to wait.
    :ivar gathered: the transactions in ``making``.
    :ivar forwarding: what other members submit, while this node is away.
    """

    context: ReplicaContext
    journal: Journal
    refusing: str = ""
    master: int = 0
    absent_s: dict[int, float | None] = attrs.field(factory=dict)
    making: dict[tuple[Mode, float], deque[QueuedSubmission]] = attrs.field(factory=dict)
    gathered: int = 0
    gathered_bytes: int = 0
    in_progress: dict[int, CoordinatedFlight] = attrs.field(factory=dict)
    next_number: int = 1
    forwarding: Forwarding = attrs.field(default=attrs.Factory(lambda self: Forwarding(self.context), takes_self=True))
    admission: Admission = attrs.field(
        default=attrs.Factory(lambda self: Admission(self.context.config.limits.wait_s), takes_self=True)
    )

    @property
    def pending(self) -> int:
        """Transactions that are not answered."""
        pending = self.gathered
        for flight in self.in_progress.values():
            pending += flight.core.waiting_clients
        return pending + self.forwarding.waiting_clients if self.forwarding.in_progress else pending

    def submit(self, submitted: Submitted) -> None:
        """Take transactions, or refuse them at the door."""
        share = SubmissionSlice(submitted.ticket, 0, len(submitted.items))
        if self.refusing:
            self._abort((share,), self.refusing, no_quorum=True)
            return
        deadline_s = self.context.now_s + submitted.timeout_s
        waiting = QueuedSubmission.make(share, submitted.items, submitted.labels, deadline_s)
        full = self._full(waiting)
        if full:
            self.context.out.append(ReplyOverloaded((share,), full))
            return
        if not self.in_progress and not self.making:
            self.admission.on_first(self.context.now_s)
        self._gather((submitted.mode, submitted.timeout_s), waiting)
        self.context.need_turn()

    def _full(self, waiting: QueuedSubmission) -> str:
        """Why ``waiting`` cannot be taken, empty when it can."""
        limits = self.context.config.limits
        pending = self.pending
        if pending + waiting.share.count > limits.pending:
            return f"{pending} transactions are pending on this node, the limit is {limits.pending} (limits.pending)"
        if self.gathered_bytes and self.gathered_bytes + waiting.flight_bytes > limits.pending_bytes:
            return (
                f"{self.gathered_bytes} bytes of transactions wait on this node, "
                f"the limit is {limits.pending_bytes} (limits.pending_bytes)"
            )
        if pending and self.master and self.admission.is_flooded(self.context.now_s, pending, self._oldest_s()):
            return (
                f"more comes than the cluster can take: {pending} transactions are pending on this node, the oldest "
                f"for more than {limits.wait_s * 1000:g} ms (limits.wait); send fewer at a time, or try again later"
            )
        return ""

    def _oldest_s(self) -> float:
        """When the first transaction that is not answered was handed in; now, if there is none."""
        for flight in self.in_progress.values():
            if flight.core.unanswered:
                return flight.core.deadline_s - flight.core.timeout_s
        heads = (queue[0].deadline_s - timeout_s for (_, timeout_s), queue in self.making.items())
        return min(heads, default=self.context.now_s)

    def _gather(self, key: tuple[Mode, float], waiting: QueuedSubmission) -> None:
        self.making.setdefault(key, deque()).append(waiting)
        self._count(waiting, 1)

    def _count(self, waiting: QueuedSubmission, sign: int) -> None:
        self.gathered += sign * waiting.share.count
        self.gathered_bytes += sign * waiting.flight_bytes

    def dispatch(self) -> None:
        """Send what has gathered, as far as flights may be under way."""
        while self.master and self._may_send:
            self._propose(self._next_batch())

    def forward(self, master: int) -> None:
        """This node is away: another member is to submit what has gathered; if none can, it waits."""
        to = self.forwarding.choose(self.absent_s, master)
        while to and self._may_send:
            self.forwarding.forward(to, self._next_name(), self._next_batch())

    @property
    def _may_send(self) -> bool:
        in_progress = len(self.in_progress) + len(self.forwarding.in_progress)
        return bool(self.making) and in_progress < self.context.config.limits.flights

    def _next_name(self) -> FlightId:
        number = self.next_number
        self.next_number += 1
        return FlightId(self.context.me, self.context.incarnation, number)

    def _next_batch(self) -> PendingFlight:
        mode, timeout_s = key = next(iter(self.making))
        queue = self.making.pop(key)
        taken = self._take(queue)
        if queue:
            self.context.reach(CoverageProbe.FLIGHT_IS_FULL)
            self.making[key] = queue  # to the end: the other modes have their turn
        items: list[bytes] = []
        labels: list[Label] = []
        for waiting in taken:
            items += waiting.items
            labels += waiting.labels
        unanswered = shares.placed([waiting.share for waiting in taken])
        return PendingFlight(mode, timeout_s, min(map(_deadline_s, taken)), tuple(items), tuple(labels), unanswered)

    def _take(self, queue: deque[QueuedSubmission]) -> list[QueuedSubmission]:
        batch: list[QueuedSubmission] = []
        room_bytes = self.context.config.limits.flight_bytes
        while queue and room_bytes > 0:
            waiting = queue.popleft()
            self._count(waiting, -1)
            if waiting.flight_bytes > room_bytes and waiting.share.count + len(batch) > 1:
                head, rest = waiting.split(room_bytes, least=0 if batch else 1)
                queue.appendleft(rest)
                self._count(rest, 1)
                return batch if head is None else [*batch, head]
            batch.append(waiting)
            room_bytes -= waiting.flight_bytes
        return batch

    def _propose(self, batch: PendingFlight) -> None:
        name = self._next_name()
        flight = Flight(
            id=name,
            mode=batch.mode,
            born=self.journal.applied_table[self.context.me].since,
            oldest=min(self.in_progress, default=name.number),
            items=batch.items,
            seen=self.journal.applied,
            labels=batch.labels,
        )
        core = CoordinatorCore(
            self.context,
            flight,
            unanswered=batch.unanswered,
            timeout_s=batch.timeout_s,
            deadline_s=batch.deadline_s,
            proposed_s=self.context.now_s,
            master=self.master,
        )
        waited = self._waited() if batch.mode.voted else frozenset()
        self.in_progress[name.number] = CoordinatedFlight.propose(core, waited)

    def on_link_lost(self, peer: int) -> None:
        """What a member was to submit for this node and has not answered has its next turn, where it may have one."""
        for batch in self.forwarding.lose(peer):
            self._put_back(batch)
            self.context.need_turn()

    def on_forward_refused(self, peer: int, message: ForwardRefused) -> None:
        """A member cannot submit for this node: somebody else may, or this node itself."""
        batch = self.forwarding.on_refused(peer, message.id)
        if batch is not None:
            self._put_back(batch)
            self.context.need_turn()

    # --- what happens to flights under way -----------------------------------------

    def _find(self, flight: FlightId) -> CoordinatedFlight | None:
        found = self.in_progress.get(flight.number)
        return found if found is not None and found.core.flight.id == flight else None

    def on_vote(self, peer: int, vote: Vote) -> None:
        """A member's vote; one about a flight that is settled changes nothing."""
        flight = self._find(vote.flight)
        if flight is not None:
            flight.machine.voted(peer, vote.refused)
            self._sweep()
        else:
            self.context.reach(CoverageProbe.VOTE_AFTER_THE_END)

    def _waited(self) -> frozenset[int]:
        """Whose votes a new flight needs: never the failed ones', the inactive ones' only if a timeout is set."""
        are_waited_for = self.context.config.response_timeout.inactive_s > 0
        members = (member.id for member in self.context.members)
        return frozenset(
            member
            for member in members
            if member not in self.absent_s or (are_waited_for and self.absent_s[member] is not None)
        )

    def on_peer_present(self, peer: int) -> None:
        """A member is normal: its votes are needed again."""
        self.absent_s.pop(peer, None)

    def on_peer_absent(self, peer: int, announced: bool) -> None:
        """Stop to wait for a member, in-flight flights included: at once, or after ``response_timeout.inactive``."""
        self.absent_s[peer] = self.context.now_s if announced else None
        self._excuse_absent()
        self._sweep()

    def forget(self, peer: int) -> None:
        """It is no member any more."""
        self.absent_s.pop(peer, None)

    def _excuse_absent(self) -> None:
        for flight in tuple(self.in_progress.values()):
            for peer in sorted(flight.core.waiting & self.absent_s.keys()):
                since_s = self.absent_s[peer]
                timeout_s = self.context.config.response_timeout.inactive_s
                if since_s is None or self.context.now_s >= max(since_s, flight.core.proposed_s) + timeout_s:
                    flight.machine.excused(peer)
                else:
                    self.context.reach(CoverageProbe.ABSENT_STILL_WAITED_FOR)

    def on_master(self, master: int) -> None:
        """Somebody orders now (0: nobody does); flights that are not in the log are sent again."""
        self.master = master
        if not master:
            return
        for flight in self._unordered():
            flight.core.master = master
            flight.machine.sent_again(master)
        if self.making:
            self.context.need_turn()

    def on_link(self, peer: int) -> None:
        """What a peer was sent over its last link may be lost."""
        for flight in self._unordered():
            if flight.core.phase == "voting" or peer == self.master:
                flight.machine.sent_again(peer)

    def _unordered(self) -> list[CoordinatedFlight]:
        return [
            flight
            for flight in self.in_progress.values()
            if flight.core.phase in ("voting", "decided") and self.journal.where(flight.core.flight.id) is None
        ]

    def on_applied(self, flight: FlightId, seq: int) -> None:
        """An own flight has taken effect on this node."""
        mine = self._find(flight)
        if mine is None:
            if flight.origin == self.context.me:
                self.context.out.append(ForgetResults(flight))
            return
        if mine.core.flight.mode is Mode.THREE_PHASE:
            mine.machine.applied_here(seq)
        else:
            mine.machine.applied(seq)
        self._sweep()

    def on_installed(self) -> None:
        """The log goes on from a state: nobody here knows what came of the flights that are in it."""
        for flight in tuple(self.in_progress.values()):
            if flight.core.phase == "decided" and self.journal.finished(flight.core.flight.id):
                self.context.reach(CoverageProbe.FLIGHT_PASSED_OVER)
                flight.machine.passed_over("this node was away, and got the state that it has led to from another one")
        self._sweep()

    def on_everywhere(self, seq: int) -> None:
        """Every normal member holds the log up to ``seq``."""
        for flight in tuple(self.in_progress.values()):
            if flight.core.phase == "applied" and flight.core.seq <= seq:
                flight.machine.everywhere()
        self._sweep()

    def on_own_standing(self, seq: int) -> None:
        """The log speaks of this node at ``seq``: its flights from before that are dead.

        Their transactions are proposed anew, under new numbers, while their clients wait.
        """
        for flight in tuple(self.in_progress.values()):
            if flight.core.phase in ("voting", "decided") and flight.core.flight.born < seq:
                flight.machine.died()
        self._sweep()

    def on_ask(self, peer: int, flight: FlightId) -> None:
        """A participant wonders what became of a flight: the log up to here says it, and no later part will."""
        known = self._find(flight) is not None or self.journal.where(flight) is not None
        if not known and self.context.is_own(flight):
            self.context.reach(CoverageProbe.ASKED_ABOUT_FLIGHT_GIVEN_UP)
            self.context.send(peer, Withdraw(flight, self.journal.applied))

    def on_tick(self) -> None:
        """Look at every deadline."""
        now_s = self.context.now_s
        self._excuse_absent()
        timeout_s = self.context.config.response_timeout.normal_s
        for flight in tuple(self.in_progress.values()):
            core = flight.core
            if core.phase == "voting" and not core.reported and now_s >= core.proposed_s + timeout_s:
                core.reported = True
                self.context.reach(CoverageProbe.MISSING_VOTE_REPORTED)
                for peer in sorted(core.waiting):
                    self.context.send(self.master or self.context.me, Suspect(peer, core.flight.id))
            if now_s >= core.deadline_s and core.unanswered:
                flight.machine.expired(self._why_late())
        self.forwarding.on_tick()
        self._expire_making(now_s)
        self._sweep()

    def _why_late(self) -> str:
        if not self.master:
            return "no answer in time: this node knows of no master"
        return "no answer in time"

    def _expire_making(self, now_s: float) -> None:
        for key, queue in tuple(self.making.items()):
            late = [waiting for waiting in queue if waiting.deadline_s <= now_s]
            if late:
                reason = f"the transaction was never sent: {self._why_unsent()}"
                self._give_up(late, reason, no_quorum=not self.master)
                self.making[key] = deque(waiting for waiting in queue if waiting.deadline_s > now_s)
            if not self.making[key]:
                del self.making[key]

    def _why_unsent(self) -> str:
        if not self.master:
            return "there was no master, or this node was away"
        if not self._may_send:
            return "too many flights are under way"
        return "this node was away, and no other member could submit it"

    def refuse_all(self, reason: str) -> None:
        """The quorum is lost: what was never sent is refused, and so is what comes."""
        self.refusing = reason
        for queue in self.making.values():
            self._give_up(queue, reason, no_quorum=True)
        self.making.clear()

    def _give_up(self, late: Collection[QueuedSubmission], reason: str, no_quorum: bool) -> None:
        for waiting in late:
            self._count(waiting, -1)
        self._abort(tuple(waiting.share for waiting in late), reason, no_quorum)

    def _abort(self, shares: tuple[SubmissionSlice, ...], reason: str, no_quorum: bool) -> None:
        if shares:
            self.context.out.append(ReplyAborted(shares, reason, no_quorum=no_quorum))

    @property
    def idle(self) -> bool:
        """Whether every flight of this node is decided and applied here."""
        return not any(flight.core.phase in ("voting", "decided") for flight in self.in_progress.values())

    def _sweep(self) -> None:
        """Forget finished flights; put the transactions of dead ones back."""
        for number, flight in tuple(self.in_progress.items()):
            if not flight.core.done:
                continue
            del self.in_progress[number]
            if flight.core.returned:
                self.context.reach(
                    CoverageProbe.FLIGHT_PROPOSED_ANEW
                    if flight.core.unanswered
                    else CoverageProbe.DEAD_FLIGHT_OF_NOBODY
                )
                core = flight.core
                items, labels = core.flight.items, core.flight.labels
                batch = PendingFlight(core.flight.mode, core.timeout_s, core.deadline_s, items, labels, core.unanswered)
                self._put_back(batch)
            else:
                self.admission.on_answered(self.context.now_s)
        if self.making:
            self.context.need_turn()

    def _put_back(self, batch: PendingFlight) -> None:
        if not batch.unanswered:
            return
        queue = self.making.setdefault((batch.mode, batch.timeout_s), deque())
        pieces = [range(first, first + share.count) for first, share in batch.unanswered]
        found = zip(batch.unanswered, cut(batch.labels, pieces), strict=True)
        for (first, share), labels in reversed(tuple(found)):
            items = batch.items[first : first + share.count]
            queue.appendleft(QueuedSubmission.make(share, items, labels, batch.deadline_s))
            self._count(queue[0], 1)
