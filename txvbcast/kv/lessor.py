"""Lease timing: the master tracks the leases' deadlines, and expires overdue leases through the log.

Renewing a lease writes no log entry. A new master resets every lease to its full TTL, and so does a master that was
paused. A lease may therefore outlast its TTL, but never expires early.

During an announced absence, leases that have not been renewed since it began are suspended, because their holders may
run on the absent member's machine.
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
from txvbcast.wire.messages import KeepLeases, LeaseMessage, LeasesKept, LeaseTime, Mode, Standing

log = Logger()

#: Interval between checks for expired leases.
POLL_INTERVAL_S: Final = 0.25
#: Timeout for confirming that this node is still the master, and for committing an expiry.
CONFIRM_S: Final = 2.0
#: The most leases that one command expires.
EXPIRE_BATCH_MAX: Final = 1000
#: The most bytes that a lease ID takes in a command.
LEASE_ID_BYTES: Final = 9
#: Maximum number of keys listed when suspended leases are reported.
KEYS_NAMED: Final = 10
#: Kinds of absence that end the processes on the member's machine. Their leases should expire so that other clients can
#: take over, so none is suspended.
TAKEOVER_KINDS: Final = frozenset({"reboot", "redeploy"})


class LeaseStore(Protocol):
    """The replicated store that holds the leases."""

    @property
    def name(self) -> str:
        """The resource manager name by which transactions address the store."""

    def lease_times(self) -> Mapping[int, int]:
        """Return the TTL of each lease in seconds, by lease ID."""

    def lease_count(self) -> int:
        """Return the number of leases."""

    def keys_of(self, lease: int, /) -> Collection[str]:
        """Return the names of the keys that are attached to a lease."""

    def subscribe(self, listener: Callable[[], None], /) -> Callable[[], None]:
        """Call ``listener`` after each applied entry. Return a function that unsubscribes."""


class LeaseHost(Protocol):
    """The parts of the driver that :class:`Lessor` uses."""

    replica: Any

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Return a Deferred that fires once a quorum has confirmed that this node is up to date."""

    def submit(self, rm: str, payload: bytes, mode: Mode = ..., timeout_s: float = 5.0) -> Deferred[Committed]:
        """Submit a transaction."""

    def emit_event(self, kind: str, reason: str, facts: Mapping[str, object]) -> None:
        """Emit an event about this node."""


@attrs.define
class AnnouncedAbsence:
    """A member's announced absence, as it affects leases.

    :ivar since_s: the time at which this master learned of the absence.
    :ivar held: the leases that would have expired by now if the absence had not suspended them.
    """

    member: int
    since_s: float
    kind: str
    held: set[int] = attrs.field(factory=set)


@attrs.define(eq=False)
class Term:
    """The lease deadlines that a master tracks during one epoch.

    :ivar checked_s: the time of the last check for expired leases.
    :ivar ends_s: the deadline of each lease.
    :ivar renewed_s: the time at which this master last received a renewal of each lease.
    :ivar ending: the leases whose expiry has been submitted and may still commit.
    :ivar is_submitting: whether an expiry command is outstanding.
    """

    epoch: int
    checked_s: float
    ends_s: dict[int, float] = attrs.field(factory=dict)
    renewed_s: dict[int, float] = attrs.field(factory=dict)
    absences: dict[int, AnnouncedAbsence] = attrs.field(factory=dict)
    ending: frozenset[int] = frozenset()
    has_checked: bool = False
    is_submitting: bool = False

    def renew(self, lease: int, full_s: float, now_s: float) -> None:
        """Reset a lease's deadline to its full TTL."""
        self.ends_s[lease], self.renewed_s[lease] = now_s + full_s, now_s

    def sync(self, times: Mapping[int, int], now_s: float, grace_s: float) -> None:
        """Start tracking the leases that are new to this master, and forget those that have ended."""
        for lease in times.keys() - self.ends_s.keys():
            if self.has_checked:
                self.renew(lease, times[lease], now_s)  # it was just granted
            else:
                self.ends_s[lease] = now_s + times[lease] + grace_s
        self.forget(self.ends_s.keys() - times.keys())
        self.has_checked = True

    def forget(self, leases: Iterable[int]) -> None:
        """Stop tracking leases that have ended."""
        for lease in leases:
            self.ends_s.pop(lease, None)
            self.renewed_s.pop(lease, None)

    def not_renewed_since(self, since_s: float) -> list[int]:
        """Return the leases that no client has renewed after ``since_s``.

        A new master resets all TTLs, but that does not count as a renewal.
        """
        return [lease for lease in self.ends_s if self.renewed_s.get(lease, since_s) <= since_s]


@attrs.define(eq=False)
class LeaseRequest:
    """A local client's request to renew a lease or to look up its remaining time."""

    lease: int
    renews: bool
    response: Deferred[LeaseTime]


class Lessor:
    """Expires leases while this node is the master, and forwards local clients' lease requests to the master.

    :param send: sends a message to a peer.
    :param hold_max_s: the longest time for which an absence suspends a lease.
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
        self._outstanding: dict[int, LeaseRequest] = {}
        self._number = 0
        self._peer_requests: dict[tuple[int, bool], KeepLeases] = {}  # the latest request from each node
        self._is_confirming = False
        self._is_due = False
        self._timer: Any = None
        self._unsubscribe: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Start checking periodically for expired leases."""
        self._unsubscribe = self._store.subscribe(self._on_applied)
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)

    def stop(self) -> None:
        """Stop checking, and fail outstanding requests with NoQuorum."""
        self._unsubscribe()
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
        self._timer = None
        request, self._outstanding = self._outstanding, {}
        for each in request.values():
            each.response.errback(NoQuorum("this node is stopping"))

    # --- for this node's clients -------------------------------------------------------------

    def keep(self, lease: int) -> Deferred[LeaseTime]:
        """Renew a lease for its full TTL.

        The Deferred fires with the TTL and the remaining time, which are both 0 if the lease does not exist. If there
        is no master, the request waits for one. No lease expires in the meantime.
        """
        return self._request(lease, renews=True)

    def look_up(self, lease: int) -> Deferred[LeaseTime]:
        """Return a Deferred that fires with the TTL and the remaining time of a lease."""
        return self._request(lease, renews=False)

    def _request(self, lease: int, renews: bool) -> Deferred[LeaseTime]:
        self._number += 1
        number = self._number
        response: Deferred[LeaseTime] = Deferred(lambda _: self._forget(number))
        self._outstanding[number] = LeaseRequest(lease, renews, response)
        if not self._is_due:
            self._is_due = True
            self._clock.callLater(0.0, self._send_to_master)
        return response

    def _forget(self, number: int) -> None:
        self._outstanding.pop(number, None)

    def _send_to_master(self) -> None:
        """Send all outstanding requests to the master, including earlier ones, which may have been lost."""
        self._is_due = False
        master = self._node.replica.master
        for renews in (True, False):
            numbers = [number for number, request in self._outstanding.items() if request.renews is renews]
            if master and numbers:
                leases = tuple(self._outstanding[number].lease for number in numbers)
                message = KeepLeases(tuple(numbers), leases, renews)
                self._deliver(master, message)

    def _deliver(self, to: int, message: KeepLeases | LeasesKept) -> None:
        if to == self._node_id:
            self.received(to, message)
        else:
            self._send(to, message)

    def received(self, peer: int, message: LeaseMessage) -> None:
        """Handle a lease request or response from a node."""
        if isinstance(message, KeepLeases):
            self._peer_requests[peer, message.renews] = message  # it includes the peer's earlier outstanding requests
            self._confirm()
            return
        if not isinstance(message, LeasesKept):
            return
        for number, time in zip(message.numbers, message.times, strict=False):
            request = self._outstanding.pop(number, None)
            if request is not None:
                request.response.callback(time)

    # --- on the master --------------------------------------------------------------------------

    def _confirm(self) -> None:
        """Answer the queued lease requests once a quorum has confirmed that this node is still the master.

        Without that check, a deposed master could renew leases whose deadlines a new master already tracks.
        """
        term = self._term_now()
        if self._is_confirming or not self._peer_requests or term is None:
            return
        requests, self._peer_requests = self._peer_requests, {}
        self._is_confirming = True

        def confirmed(result: int | Failure) -> None:
            self._is_confirming = False
            if not isinstance(result, Failure) and self._term_now() is term:
                for (peer, _), request in requests.items():
                    self._deliver(peer, self._response(term, request))
            self._confirm()

        self._node.read_barrier(CONFIRM_S).addBoth(confirmed)

    def _response(self, term: Term, request: KeepLeases) -> LeasesKept:
        """Build the response to a request to renew or look up leases.

        A lease whose expiry has been submitted is omitted until it is known whether the expiry committed.
        """
        times, now_s = self._store.lease_times(), self._clock.seconds()
        numbers, found = [], []
        for number, lease in zip(request.numbers, request.leases, strict=False):
            if lease in term.ending:
                continue
            full_s = times.get(lease, 0)
            if full_s and request.renews:
                term.renew(lease, full_s, now_s)
            left_s = max(0.0, term.ends_s.get(lease, now_s + full_s) - now_s) if full_s else 0.0
            numbers.append(number)
            found.append(LeaseTime(full_s, round(left_s * 1000)))
        return LeasesKept(tuple(numbers), tuple(found))

    def _term_now(self) -> Term | None:
        """Return the lease deadlines of the current epoch, or None if this node is not the master."""
        master_term = self._node.replica.term
        if master_term is None or not master_term.opened:
            self._term = None
        elif self._term is None or self._term.epoch != master_term.epoch:
            self._term = Term(master_term.epoch, self._clock.seconds())
        return self._term

    def _on_applied(self) -> None:
        """Start the timer of each newly granted lease."""
        term = self._term
        if term is None or not term.has_checked:
            return
        missing = len(term.ends_s) - self._store.lease_count()
        if missing not in (0, len(term.ending)):  # _end removes an expired batch itself, without scanning all leases
            term.sync(self._store.lease_times(), self._clock.seconds(), 0.0)

    def _poll(self) -> None:
        self._timer = self._clock.callLater(POLL_INTERVAL_S, self._poll)
        if self._outstanding:
            self._send_to_master()
        term, now_s = self._term_now(), self._clock.seconds()
        if term is None:
            return
        times = self._store.lease_times()
        if now_s - term.checked_s > self._node.replica.context.config.heartbeat.timeout_s + POLL_INTERVAL_S:
            self._term = Term(term.epoch, now_s)  # this node was paused, and has missed renewals
            return
        term.sync(times, now_s, self._node.replica.context.config.heartbeat.timeout_s)
        self._apply_absences(term, times, now_s)
        term.checked_s = now_s
        self._end(term)

    def _apply_absences(self, term: Term, times: Mapping[int, int], now_s: float) -> None:
        """Suspend leases whose holders may be absent, and reset them to their full TTL when the member returns."""
        standings = {member: peer.core for member, peer in self._node.replica.peers.items()}
        for member, core in standings.items():
            is_absent = core.standing is Standing.INACTIVE and core.kind not in TAKEOVER_KINDS
            if is_absent and member not in term.absences:
                term.absences[member] = AnnouncedAbsence(member, now_s, core.kind)
        suspended: set[int] = set()
        for member, absence in tuple(term.absences.items()):
            standing = standings[member].standing if member in standings else Standing.FAILED
            if standing is Standing.NORMAL:
                for lease in term.not_renewed_since(absence.since_s):
                    term.ends_s[lease] = max(term.ends_s[lease], now_s + times[lease])
            if standing in (Standing.NORMAL, Standing.FAILED):
                del term.absences[member]
            else:
                suspended.update(self._suspended_by(term, absence, now_s))
        for lease in suspended:
            term.ends_s[lease] += now_s - term.checked_s

    def _suspended_by(self, term: Term, absence: AnnouncedAbsence, now_s: float) -> Sequence[int]:
        """Return the leases that are suspended during an absence.

        Emit an event if any of them would otherwise have expired by now.
        """
        if now_s >= absence.since_s + self._hold_max_s:
            absence.held.clear()
            return ()
        unrenewed = term.not_renewed_since(absence.since_s)
        suspended_s = term.checked_s - absence.since_s
        held = {lease for lease in unrenewed if term.ends_s[lease] - suspended_s <= now_s}
        if new := held - absence.held:
            keys = ", ".join(self._keys(new)) or "no keys are attached"
            reason = f"leases are suspended while node {absence.member} is absent ({absence.kind}): {keys}"
            self._node.emit_event("lease_held", reason, {"member": absence.member, "leases": len(new)})
        absence.held = held
        return unrenewed

    def _keys(self, leases: Iterable[int]) -> list[str]:
        """Return the first few keys attached to these leases, for display."""
        names = nsmallest(KEYS_NAMED, chain.from_iterable(map(self._store.keys_of, leases)))
        return [key_of(name).decode(errors="backslashreplace") for name in names]

    def _end(self, term: Term) -> None:
        """Expire the leases that were overdue at the last check, one batch at a time.

        A batch whose outcome is unknown is submitted again. Until it commits, none of its leases can be renewed.
        """
        if term.is_submitting or self._timer is None or self._term_now() is not term:
            return
        undecided = term.ending
        overdue = (lease for lease, end_s in term.ends_s.items() if end_s <= term.checked_s and lease not in undecided)
        batch = tuple(sorted(islice(chain(undecided, overdue), self._batch_size(term))))
        if not batch:
            return
        command = encode_command(ExpireLeases(term.epoch, batch))
        term.ending, term.is_submitting = undecided.union(batch), True

        def committed(_: Committed) -> None:
            term.is_submitting = False
            term.ending = term.ending.difference(batch)
            term.forget(batch)
            self._clock.callLater(0.0, self._end, term)

        def failed(failure: Failure) -> None:
            term.is_submitting = False
            if not failure.check(OutcomeUnknown):
                term.ending = undecided
            if not failure.check(SubmissionError):
                log.failure("cannot expire {count} leases; retrying", failure, count=len(batch))

        submitted = maybeDeferred(self._node.submit, self._store.name, command, Mode.BROADCAST, CONFIRM_S)
        submitted.addCallbacks(committed, failed)

    def _batch_size(self, term: Term) -> int:
        """Return how many leases one command can expire without exceeding ``limits.payload``."""
        # The length field of a long array takes two more bytes.
        header_bytes = len(encode_command(ExpireLeases(term.epoch, ()))) + 2
        fitting: int = (self._node.replica.context.config.limits.payload - header_bytes) // LEASE_ID_BYTES
        return max(1, min(fitting, EXPIRE_BATCH_MAX))

    def to_json(self) -> dict[str, Any]:
        """Return the lease count for ``status`` and, on the master, the suspended leases of each absent member."""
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
