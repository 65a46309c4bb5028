"""The clock of leases: the master counts their time, and has the log say when one has run out.

Keeping one alive is no entry of the log.  A new master gives every lease its full time anew, and so does one that was
itself stopped.  So a lease lasts longer than its time now and then, and never shorter.

While a member is away by announcement, leases stand still that nobody has renewed since: their holders may be on its
machine.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from heapq import nsmallest
from itertools import chain, islice
from typing import Any, Final, Protocol

import attrs
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.errors import Committed, NoQuorum, OutcomeUnknown, SubmissionError
from txvbcast.runtime.clock import Clock
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_operations import ExpireLeases, encode_command
from txvbcast.wire.messages import KeepLeases, LeasesKept, LeaseTime, Mode, Standing

log = Logger()

#: How often it is looked whether one has run out.
POLL_INTERVAL_S: Final = 0.25
#: So long it is tried to be sure that this node is still master, and to end a lease.
CONFIRM_S: Final = 2.0
#: The most leases that one command expires.
EXPIRE_BATCH_MAX: Final = 1000
#: The most bytes that a lease ID takes in a command.
LEASE_ID_BYTES: Final = 9
#: So many keys are named of leases that stand still.
KEYS_NAMED: Final = 10
#: Kinds of absences after which others are to take over: no lease stands still.
GIVEN_UP: Final = frozenset({"reboot", "redeploy"})


class LeaseStore(Protocol):
    """Where leases are kept, by the log."""

    @property
    def name(self) -> str:
        """By which transactions address it."""

    def lease_times(self) -> Mapping[int, int]:
        """The full time of each, in seconds, by its id."""

    def lease_count(self) -> int:
        """How many there are."""

    def keys_of(self, lease: int, /) -> Collection[str]:
        """The names of the keys that go with one."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Have it called after every entry that was performed."""


class LeaseHost(Protocol):
    """The driver of this node."""

    replica: Any

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Fires when this node is sure of the cluster."""

    def submit(self, rm: str, payload: bytes, mode: Mode = ..., timeout_s: float = 5.0) -> Deferred[Committed]:
        """Have a transaction performed."""

    def tell(self, kind: str, reason: str, facts: Mapping[str, object]) -> None:
        """Raise an event."""


@attrs.define
class AnnouncedAbsence:
    """A member that is away by announcement.

    :ivar since_s: since when this master knows; held: leases that would have run out by now without it.
    """

    member: int
    since_s: float
    kind: str
    held: set[int] = attrs.field(factory=set)


@attrs.define(eq=False)
class Term:
    """What a master knows of the time of leases, as long as it is one.

    :ivar ends_s: when each runs out; renewed_s: when it was renewed last, by somebody who was heard.
    :ivar looked_s: when it was looked last.
    :ivar ending: those that the log is to end, for all that is known; is_asked: whether that is under way.
    """

    epoch: int
    looked_s: float
    ends_s: dict[int, float] = attrs.field(factory=dict)
    renewed_s: dict[int, float] = attrs.field(factory=dict)
    absences: dict[int, AnnouncedAbsence] = attrs.field(factory=dict)
    ending: frozenset[int] = frozenset()
    has_looked: bool = False
    is_asked: bool = False

    def renew(self, lease: int, full_s: float, now_s: float) -> None:
        """Somebody keeps it."""
        self.ends_s[lease], self.renewed_s[lease] = now_s + full_s, now_s

    def follow(self, times: Mapping[int, int], now_s: float, grace_s: float) -> None:
        """Begin to count those that are new to this master, and forget those that are gone."""
        for lease in times.keys() - self.ends_s.keys():
            if self.has_looked:
                self.renew(lease, times[lease], now_s)  # somebody has just asked for it
            else:
                self.ends_s[lease] = now_s + times[lease] + grace_s
        self.forget(self.ends_s.keys() - times.keys())
        self.has_looked = True

    def forget(self, leases: Iterable[int]) -> None:
        """Stop tracking leases that have ended."""
        for lease in leases:
            self.ends_s.pop(lease, None)
            self.renewed_s.pop(lease, None)

    def unheard_since(self, since_s: float) -> list[int]:
        """Those that nobody has renewed since: a master's fresh time is no renewal."""
        return [lease for lease in self.ends_s if self.renewed_s.get(lease, since_s) <= since_s]


@attrs.define(eq=False)
class LeaseRequest:
    """A lease that somebody on this node wants to keep, or to know of."""

    lease: int
    renews: bool
    answer: Deferred[LeaseTime]


class Lessor:
    """Counts the time of leases while this node is master, and asks the master for those of this node's clients.

    :param send: to a peer; hold_max_s: no lease stands still for longer because somebody is away.
    """

    def __init__(
        self,
        node: LeaseHost,
        store: LeaseStore,
        clock: Clock,
        send: Callable[[int, KeepLeases | LeasesKept], None],
        node_id: int,
        hold_max_s: float,
    ) -> None:
        self._node = node
        self._store = store
        self._clock = clock
        self._send = send
        self._node_id = node_id
        self._hold_max_s = hold_max_s
        self._term: Term | None = None
        self._asked: dict[int, LeaseRequest] = {}
        self._number = 0
        self._questions: dict[tuple[int, bool], KeepLeases] = {}  # the latest of each node
        self._is_confirming = False
        self._is_due = False
        self._timer: Any = None
        self._unsubscribe: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Look again and again."""
        self._unsubscribe = self._store.subscribe(self._on_performed)
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._look)

    def stop(self) -> None:
        """Look no more; whoever waits hears that the node stops."""
        self._unsubscribe()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None
        asked, self._asked = self._asked, {}
        for each in asked.values():
            each.answer.errback(NoQuorum("this node stops"))

    # --- for this node's clients -------------------------------------------------------------

    def keep(self, lease: int) -> Deferred[LeaseTime]:
        """Give a lease its full time anew; fires with a time of 0 if there is none of that id.

        It waits for as long as nobody can say: without a master no lease runs out, either.
        """
        return self._ask(lease, renews=True)

    def look_up(self, lease: int) -> Deferred[LeaseTime]:
        """How long a lease has still to run."""
        return self._ask(lease, renews=False)

    def _ask(self, lease: int, renews: bool) -> Deferred[LeaseTime]:
        self._number += 1
        number = self._number
        answer: Deferred[LeaseTime] = Deferred(lambda _: self._forget(number))
        self._asked[number] = LeaseRequest(lease, renews, answer)
        if not self._is_due:
            self._is_due = True
            self._clock.callLater(0.0, self._ask_master)
        return answer

    def _forget(self, number: int) -> None:
        self._asked.pop(number, None)

    def _ask_master(self) -> None:
        """Send all questions that are open: what was asked before may be lost."""
        self._is_due = False
        master = self._node.replica.master
        for renews in (True, False):
            numbers = [number for number, asked in self._asked.items() if asked.renews is renews]
            if master and numbers:
                leases = tuple(self._asked[number].lease for number in numbers)
                question = KeepLeases(tuple(numbers), leases, renews)
                self._tell(master, question)

    def _tell(self, to: int, message: KeepLeases | LeasesKept) -> None:
        if to == self._node_id:
            self.received(to, message)
        else:
            self._send(to, message)

    def received(self, peer: int, message: KeepLeases | LeasesKept) -> None:
        """Another node asks, or answers."""
        if isinstance(message, KeepLeases):
            self._questions[peer, message.renews] = message  # which has all that was asked before and is open
            self._confirm()
            return
        for number, time in zip(message.numbers, message.times, strict=False):
            asked = self._asked.pop(number, None)
            if asked is not None:
                asked.answer.callback(time)

    # --- on the master --------------------------------------------------------------------------

    def _confirm(self) -> None:
        """See that this node is still master, then answer: another one may have given all leases their time already."""
        term = self._term_now()
        if self._is_confirming or not self._questions or term is None:
            return
        questions, self._questions = self._questions, {}
        self._is_confirming = True

        def confirmed(result: int | Failure) -> None:
            self._is_confirming = False
            if not isinstance(result, Failure) and self._term_now() is term:
                for (peer, _), question in questions.items():
                    self._tell(peer, self._answer(term, question))
            self._confirm()

        self._node.read_barrier(CONFIRM_S).addBoth(confirmed)

    def _answer(self, term: Term, question: KeepLeases) -> LeasesKept:
        """Of those that are just being ended nothing is said: it shows when that is decided."""
        times, now_s = self._store.lease_times(), self._clock.seconds()
        numbers, found = [], []
        for number, lease in zip(question.numbers, question.leases, strict=False):
            if lease in term.ending:
                continue
            full_s = times.get(lease, 0)
            if full_s and question.renews:
                term.renew(lease, full_s, now_s)
            left_s = max(0.0, term.ends_s.get(lease, now_s + full_s) - now_s) if full_s else 0.0
            numbers.append(number)
            found.append(LeaseTime(full_s, round(left_s * 1000)))
        return LeasesKept(tuple(numbers), tuple(found))

    def _term_now(self) -> Term | None:
        """What is known in the present term; None if this node is not master."""
        office = self._node.replica.term
        if office is None or not office.opened:
            self._term = None
        elif self._term is None or self._term.epoch != office.epoch:
            self._term = Term(office.epoch, self._clock.seconds())
        return self._term

    def _on_performed(self) -> None:
        """The time of a lease begins when it is granted."""
        term = self._term
        if term is None or not term.has_looked:
            return
        missing = len(term.ends_s) - self._store.lease_count()
        if missing not in (0, len(term.ending)):  # _end forgets an expired batch without scanning all leases
            term.follow(self._store.lease_times(), self._clock.seconds(), 0.0)

    def _look(self) -> None:
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._look)
        if self._asked:
            self._ask_master()
        term, now_s = self._term_now(), self._clock.seconds()
        if term is None:
            return
        times = self._store.lease_times()
        if now_s - term.looked_s > self._node.replica.context.config.heartbeat.timeout_s + POLL_INTERVAL_S:
            self._term = Term(term.epoch, now_s)  # this node stood still, and has heard nobody
            return
        term.follow(times, now_s, self._node.replica.context.config.heartbeat.timeout_s)
        self._heed_absences(term, times, now_s)
        term.looked_s = now_s
        self._end(term)

    def _heed_absences(self, term: Term, times: Mapping[int, int], now_s: float) -> None:
        """Have leases stand still whose holders may be away; give them their full time when those are back."""
        standings = {member: peer.core for member, peer in self._node.replica.peers.items()}
        for member, core in standings.items():
            is_away = core.standing is Standing.INACTIVE and core.kind not in GIVEN_UP
            if is_away and member not in term.absences:
                term.absences[member] = AnnouncedAbsence(member, now_s, core.kind)
        still: set[int] = set()
        for member, absence in tuple(term.absences.items()):
            standing = standings[member].standing if member in standings else Standing.FAILED
            if standing is Standing.NORMAL:
                for lease in term.unheard_since(absence.since_s):
                    term.ends_s[lease] = max(term.ends_s[lease], now_s + times[lease])
            if standing in (Standing.NORMAL, Standing.FAILED):
                del term.absences[member]
            else:
                still.update(self._held(term, absence, now_s))
        for lease in still:
            term.ends_s[lease] += now_s - term.looked_s

    def _held(self, term: Term, absence: AnnouncedAbsence, now_s: float) -> Sequence[int]:
        """Which leases stand still because of an absence; tells of those that would have run out by now without it."""
        if now_s >= absence.since_s + self._hold_max_s:
            absence.held.clear()
            return ()
        unheard = term.unheard_since(absence.since_s)
        stood_s = term.looked_s - absence.since_s
        held = {lease for lease in unheard if term.ends_s[lease] - stood_s <= now_s}
        if new := held - absence.held:
            keys = ", ".join(self._keys(new)) or "they have no keys"
            reason = f"leases stand still while node {absence.member} is away ({absence.kind}): {keys}"
            self._node.tell("lease_held", reason, {"member": absence.member, "leases": len(new)})
        absence.held = held
        return unheard

    def _keys(self, leases: Iterable[int]) -> list[str]:
        """The first keys that go with any of these leases, for people."""
        names = nsmallest(KEYS_NAMED, chain.from_iterable(map(self._store.keys_of, leases)))
        return [key_of(name).decode(errors="backslashreplace") for name in names]

    def _end(self, term: Term) -> None:
        """Expire the leases that were overdue at the last check, one batch at a time.

        A batch whose outcome is unknown is submitted again. Until it commits, none of its leases can be renewed.
        """
        if term.is_asked or self._timer is None or self._term_now() is not term:
            return
        undecided = term.ending
        overdue = (lease for lease, end_s in term.ends_s.items() if end_s <= term.looked_s and lease not in undecided)
        batch = tuple(sorted(islice(chain(undecided, overdue), self._batch_size(term))))
        if not batch:
            return
        command = encode_command(ExpireLeases(term.epoch, batch))
        term.ending, term.is_asked = undecided.union(batch), True

        def committed(_: Committed) -> None:
            term.is_asked = False
            term.ending = term.ending.difference(batch)
            term.forget(batch)
            self._clock.callLater(0.0, self._end, term)

        def failed(failure: Failure) -> None:
            term.is_asked = False
            if not failure.check(OutcomeUnknown):
                term.ending = undecided
            if not failure.check(SubmissionError):
                log.failure("cannot expire {count} leases; retrying", failure, count=len(batch))

        submitted = maybeDeferred(self._node.submit, self._store.name, command, Mode.BROADCAST, CONFIRM_S)
        submitted.addCallbacks(committed, failed)

    def _batch_size(self, term: Term) -> int:
        """Return how many leases fit into one command under the current ``limits.payload``."""
        header_bytes = (
            len(encode_command(ExpireLeases(term.epoch, ()))) + 2
        )  # the length of a long array takes two more
        fitting: int = (self._node.replica.context.config.limits.payload - header_bytes) // LEASE_ID_BYTES
        return max(1, min(fitting, EXPIRE_BATCH_MAX))

    def to_json(self) -> dict[str, Any]:
        """What ``status`` says: how many there are, and which stand still because of whom, if it is master."""
        absences = self._term.absences.values() if self._term is not None else ()
        return {
            "count": self._store.lease_count(),
            "held": [
                {
                    "member": absence.member,
                    "kind": absence.kind,
                    "leases": len(absence.held),
                    "keys": self._keys(absence.held),
                }
                for absence in absences
                if absence.held
            ],
        }
