"""Carries out a replica's effects, and tells it what happened.

The same in production and in simulation: the clock, the network, the store and the
applications are handed in.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, cast

import attrs
import msgspec
from twisted.internet.defer import Deferred, fail
from twisted.logger import Logger, LogLevel

from txvbcast import errors
from txvbcast.config import ProtocolConfig
from txvbcast.core import effects, epochs, inputs
from txvbcast.core import status as report
from txvbcast.core.absence_stats import Counters, predictions
from txvbcast.core.context import TURN
from txvbcast.core.effects import Share
from txvbcast.core.inputs import Identity, Input, PastAbsence, StoredState
from txvbcast.core.replica import Replica
from txvbcast.core.restarts import BEGUN
from txvbcast.node.absence_records import ABSENCES_KEPT, past_document
from txvbcast.node.absences import Absences
from txvbcast.node.corruption_check import CorruptionCheck
from txvbcast.node.event_log import EventLog
from txvbcast.node.metrics import Figures
from txvbcast.node.resource_managers import Applications, Performed
from txvbcast.node.snapshot_format import Loaded
from txvbcast.node.snapshotter import StateFiles, States
from txvbcast.runtime.clock import Clock, Timer, Turn
from txvbcast.wire import arguments
from txvbcast.wire.labels import label_of_one
from txvbcast.wire.messages import (
    ChangeMember,
    Entry,
    FlightId,
    ForwardCommitted,
    ForwardFailed,
    ForwardFailure,
    KeepLeases,
    Label,
    LeasesKept,
    MemberLine,
    Message,
    Mode,
    Refusal,
)

log = Logger()

#: The most that results take in one message to a peer.
RESULTS_BYTES_MAX: Final = 16 * 1024 * 1024

_OF_ELECTIONS: Final = frozenset({"mastership", "master_changed", "quorum_lost", "quorum_regained"})
_OF_ABSENCES: Final = frozenset(
    {"node_inactive", "node_catching_up", "node_normal", "node_failed", "own_standing", "lease_held"}
)


class Store(Protocol):
    """Where the log is kept, and the state that it has led to."""

    @property
    def states(self) -> StateFiles:
        """The files of the state."""

    def persist(self, write: effects.Persist, done: Callable[[int], None]) -> None:
        """Write as one step; ``done(token)`` once it is durable, tokens in order."""

    def read(
        self,
        first: int,
        last: int,
        bytes_max: int,
        done: Callable[[tuple[Entry, ...]], None],
        on_corrupt: Callable[[errors.CorruptStore], None] | None = None,
    ) -> None:
        """Read a part of the log; sees every earlier ``persist``, and perhaps later ones."""

    def remember(self, record: PastAbsence) -> None:
        """Keep the record of an absence."""


class Network(Protocol):
    """How messages reach the other nodes."""

    def send(self, to: int, message: Message) -> None:
        """Over the link; dropped when there is none."""

    def send_datagram(self, to: int, message: Message) -> None:
        """At once; may be lost."""

    def drop_datagrams(self) -> None:
        """Throw away what waits in the socket."""

    def reset_links(self, reason: str) -> None:
        """Close every link and open it anew."""

    def know(self, members: tuple[MemberLine, ...]) -> None:
        """These are the members from here on: links with others end."""


class Sink(Protocol):
    """Who hears the answers to a submission: each of its transactions is answered once, in any number of pieces.

    Neither call may raise.
    """

    def committed(self, place: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """Those from ``place`` on are, and stand side by side in the entry ``seq`` from ``index`` on."""

    def failed(self, places: Sequence[int], error: errors.SubmissionError) -> None:
        """Those in ``places`` are not committed, or nobody knows."""


class _Submission(msgspec.Struct):
    """A submission that is not answered completely.

    :ivar unanswered: how many of its ``count`` transactions are not; those in the places of ``answered`` are.
    :ivar begun_s: when it came.
    """

    sink: Sink
    mode: Mode
    begun_s: float
    count: int
    unanswered: int
    answered: list[range] = []

    def answer(self, share: Share) -> None:
        """Those of ``share`` have their answer."""
        self.unanswered -= share.count
        self.answered.append(range(share.place, share.place + share.count))

    def open_places(self) -> list[int]:
        """Where an answer is missing."""
        return sorted(set(range(self.count)).difference(*self.answered))


class _One:
    """The sink of a single transaction: a Deferred.

    :ivar abandoned: called when it is cancelled.
    """

    def __init__(self) -> None:
        self.deferred: Deferred[errors.Committed] = Deferred(lambda _: self.abandoned())
        self.abandoned: Callable[[], None] = lambda: None

    def committed(self, place: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """It is."""
        self.deferred.callback(errors.Committed(seq, index, results[0]))

    def failed(self, places: Sequence[int], error: errors.SubmissionError) -> None:
        """It is not, or nobody knows."""
        self.deferred.errback(error)


_FAILURES: dict[type[errors.SubmissionError], ForwardFailure] = {
    errors.Aborted: ForwardFailure.ABORTED,
    errors.NoQuorum: ForwardFailure.NO_QUORUM,
    errors.Overloaded: ForwardFailure.OVERLOADED,
    errors.OutcomeUnknown: ForwardFailure.OUTCOME_UNKNOWN,
}


class _Forwarded:
    """The sink of what a peer has forwarded: its answers go to that peer.

    :param say: sends it a message.
    """

    def __init__(self, name: FlightId, say: Callable[[Message], None]) -> None:
        self._name = name
        self._say = say

    def committed(self, place: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """They are; what is too much for one message is told in several."""
        size = sum(map(len, results))
        if size <= RESULTS_BYTES_MAX:
            self._say(ForwardCommitted(self._name, place, seq, index, tuple(results)))
        elif len(results) > 1:
            half = len(results) // 2
            self.committed(place, seq, index, results[:half])
            self.committed(place + half, seq, index + half, results[half:])
        else:
            reason = (
                f"it is committed at seq {seq}, index {index}, but its result of {size} bytes is too long to pass on"
            )
            self.failed((place,), errors.OutcomeUnknown(reason))

    def failed(self, places: Sequence[int], error: errors.SubmissionError) -> None:
        """They are not, or nobody knows."""
        self._say(ForwardFailed(self._name, tuple(places), _FAILURES[type(error)], error.reason, error.who))


def _doubt(error: errors.SubmissionError) -> errors.OutcomeUnknown:
    """What is known after ``error`` of a transaction that another node may have submitted before."""
    if isinstance(error, errors.OutcomeUnknown):
        return error
    reason = f"another node had it before and may have submitted it, and now it has failed: {error.reason}"
    return errors.OutcomeUnknown(reason, error.who)


def _tell_committed(sink: Sink, share: Share, seq: int, index: int, performed: Performed) -> None:
    """Tell of ``share``, which begins at ``index`` of the entry: in one piece but for the repeats in it."""
    end = index + share.count
    told = index
    for repeat in sorted(performed.repeats.keys() & range(index, end)) if performed.repeats else ():
        if told < repeat:
            sink.committed(share.place + told - index, seq, told, performed.results[told:repeat])
        place, answer = share.place + repeat - index, performed.repeats[repeat]
        if isinstance(answer, errors.Committed):
            sink.committed(place, answer.seq, answer.index, (answer.result,))
        else:
            sink.failed((place,), answer)
        told = repeat + 1
    if told < end:
        sink.committed(share.place + told - index, seq, told, performed.results[told:end])


class Driver:
    """One node, given what it works with.

    :param clock: monotonic time and timers.
    :param wall_s: seconds of the wall clock, for events only.
    :param on_halt: called once with the error that stopped the node: it must not go on.
    :param node_facts: what ``status`` adds about this node (name, vms).
    :param on_step: told of every input and its effects before these are carried out, for tracing; may be changed.
    :param turn: the clock's turns, which others may share.
    :param events: the event log to continue; None begins a new one.
    """

    def __init__(
        self,
        config: ProtocolConfig,
        stored: StoredState,
        store: Store,
        network: Network,
        applications: Applications,
        clock: Clock,
        wall_s: Callable[[], float],
        on_halt: Callable[[BaseException], None],
        node_facts: Callable[[], Mapping[str, object]] = dict,
        on_step: Callable[[Input, Sequence[effects.Effect]], None] | None = None,
        turn: Turn | None = None,
        events: EventLog | None = None,
    ) -> None:
        self.config = config
        self.replica = Replica(config, stored)
        self.applications = applications
        self.events = events or EventLog()
        self.figures = Figures()
        self.on_lease_message: Callable[[int, KeepLeases | LeasesKept], None] = lambda peer, message: None
        self._stored = stored
        self._store = store
        self._network = network
        self._clock = clock
        self._turn = turn or Turn(clock)
        self._wall_s = wall_s
        self._on_halt = on_halt
        self._node_facts = node_facts
        self.on_step = on_step
        self._halted = False
        self._inputs: deque[Input] = deque()
        self._stepping = False
        self._timers: dict[str, Timer] = {}
        self._tickets = itertools.count(1)
        self._submissions: dict[int, _Submission] = {}
        self._readers: dict[int, Deferred[int]] = {}
        self._movers: dict[int, Deferred[None]] = {}
        self._stopper: Deferred[None] | None = None
        self._performed: dict[FlightId, Performed] = {}
        self._states = States(
            config.node_id,
            applications,
            store.states,
            store.persist,
            clock,
            wall_s,
            self._step,
            self.tell,
            self._stop_with,
            stored.start,
        )
        self._check = CorruptionCheck(self, clock, self._step, self._stop_with)
        self.absences = Absences(self.replica, self._step, clock, wall_s, self.events, self._remember)
        over = (record for record in stored.absences if record.outcome != BEGUN)
        self._past: deque[PastAbsence] = deque(over, maxlen=ABSENCES_KEPT)
        self._counters = Counters()
        self._effects: dict[type, Callable[[Any], None]] = {
            effects.Persist: lambda e: self._store.persist(e, self._persisted),
            effects.Send: lambda e: self._network.send(e.to, e.message),
            effects.SendDatagram: lambda e: self._network.send_datagram(e.to, e.message),
            effects.SetTimer: self._set_timer,
            effects.DropDatagrams: lambda e: self._network.drop_datagrams(),
            effects.ResetLinks: lambda e: self._network.reset_links(e.reason),
            effects.MembersKnown: lambda e: self._network.know(e.members),
            effects.ReadLog: self._read_log,
            effects.Cut: lambda e: self._states.cut(e.prefix),
            effects.ReadState: self._states.read,
            effects.TakeState: lambda e: self._states.take(e.piece),
            effects.KeepState: lambda e: self._states.keep_taken(),
            effects.Install: self._install,
            effects.Prepare: self._prepare,
            effects.Release: lambda e: self.applications.release(e.flight),
            effects.Apply: self._apply,
            effects.LeaseHeard: lambda e: self.on_lease_message(e.peer, e.message),
            effects.LevelReached: lambda e: self.applications.on_level(e.level, e.seq),
            effects.ReplyCommitted: self._reply_committed,
            effects.ReplyForwarded: self._reply_forwarded,
            effects.ReplyAborted: self._reply_aborted,
            effects.ReplyUnknown: lambda e: self._fail(e.shares, errors.OutcomeUnknown(e.reason, e.who)),
            effects.ReplyOverloaded: lambda e: self._fail(e.shares, errors.Overloaded(e.reason)),
            effects.SubmitForwarded: self._submit_forwarded,
            effects.ForgetResults: self._forget_results,
            effects.ReadReady: self._read_ready,
            effects.ReadFailed: self._read_failed,
            effects.ChangeOpened: self.absences.on_opened,
            effects.ChangeEstimated: self.absences.on_estimated,
            effects.ChangeAnswered: self.absences.on_answered,
            effects.ChangeClosed: self.absences.on_closed,
            effects.MoveAnswered: self._move_answered,
            effects.StopAllowed: self._stop_allowed,
            effects.Notify: self._notify,
        }

    def use(self, config: ProtocolConfig) -> None:
        """Heed these settings from now on; only those may differ that are looked up each time."""
        self.config = self.replica.context.config = config
        self._check.reschedule()

    # --- life ------------------------------------------------------------------------

    def load(self, files: Iterable[tuple[str, Iterable[bytes]]]) -> int:
        """Before the start, :meth:`read_snapshot` and :meth:`restore` in one step."""
        return self.restore(self.read_snapshot(files))

    def read_snapshot(self, files: Iterable[tuple[str, Iterable[bytes]]]) -> Loaded | None:
        """Read and verify the store's snapshot, without changing any resource manager.

        :param files: their names, and what is in them.
        :returns: None if the log is to be replayed from its beginning.
        :raises StoreError: the state is needed, and cannot be used.
        """
        stored = self._stored
        if not stored.state and not stored.begin:
            return None
        try:
            loaded = self._states.load(files)
            if loaded.prefix.seq < stored.begin:
                raise errors.CorruptStore(f"the state on disk ends with {loaded.prefix.seq}")
        except errors.StoreError as error:
            if stored.begin:
                remedy = "move the data directory away, then the node gets everything anew from the others"
                raise type(error)(f"the log begins behind {stored.begin}, and {error}; {remedy}") from error
            log.warn("the whole log is performed again, since the state on disk is of no use: {why}", why=str(error))
            return None
        return loaded

    def restore(self, snapshot: Loaded | None) -> int:
        """Hand the result of :meth:`read_snapshot` to the resource managers; return the seq after which to replay.

        :raises StoreError: a resource manager rejects it.
        """
        if snapshot is None:
            return 0
        self._step(self._states.begin_with(snapshot))
        return snapshot.prefix.seq

    def start(self, pieces: Iterable[tuple[Entry, ...]]) -> None:
        """Take over the stored log, behind what :meth:`load` has returned, piece by piece, and begin to act."""
        for piece in pieces:
            self._step(inputs.Restored(piece, last=False))
        self._step(inputs.Restored((), last=True, unix_s=self._wall_s()))
        self.absences.resume(self._stored.absences)
        self._check.reschedule()

    def stop(self) -> Deferred[None]:
        """Hand mastership over if this node holds it; fires when nothing keeps the node."""
        deferred = self._stopper = Deferred()
        if self._halted:
            self._stop_allowed(effects.StopAllowed())
            return deferred
        timeout_s = 2 * self.config.heartbeat.timeout_s
        timeout = self._clock.callLater(timeout_s, self._stop_allowed, effects.StopAllowed())
        deferred.addBoth(lambda result: timeout.cancel() if timeout.active() else None)
        self._step(inputs.StopRequested())
        return deferred

    @property
    def states(self) -> States:
        """The states that this node puts on disk."""
        return self._states

    @property
    def halted(self) -> bool:
        """Whether it does nothing more."""
        return self._halted

    def halt(self) -> None:
        """Do nothing more, at once.

        Every client, and every operator, who waits hears that the outcome is unknown; whoever comes later hears
        :class:`~txvbcast.errors.NoQuorum`, as do all who wait to read.
        """
        self._halted = True
        self._inputs.clear()
        for timer in self._timers.values():
            if timer.active():
                timer.cancel()
        self._timers.clear()
        submissions, self._submissions = self._submissions, {}
        for submission in submissions.values():
            submission.sink.failed(submission.open_places(), errors.OutcomeUnknown(errors.NODE_STOPPED))
        for ticket in tuple(self._readers):
            self._read_failed(effects.ReadFailed(ticket, errors.NODE_STOPPED))
        movers, self._movers = self._movers, {}
        for mover in movers.values():
            mover.errback(errors.OutcomeUnknown(errors.NODE_STOPPED))
        self.absences.halt()
        self._states.stop()
        self._check.stop()
        self._stop_allowed(effects.StopAllowed())

    def _step(self, event: Input) -> None:
        """One input, and whatever it leads to, in the order in which it happened."""
        if self._halted:
            return
        self._inputs.append(event)
        if self._stepping:
            return
        self._stepping = True
        try:
            while self._inputs:
                event = self._inputs.popleft()
                wanted = self.replica.step(self._clock.seconds(), event)
                if self.on_step is not None:
                    self.on_step(event, wanted)
                if wanted:
                    self._carry_out(wanted)
        except errors.StateDiffers as error:
            self._stop_with(error)
        except BaseException as error:  # noqa: BLE001
            # A defect in the core, or a resource manager whose state is no longer the
            # others': going on could break what was promised, so the node stops here.
            log.failure("the node stops: {reason}", reason=errors.reason_of(error))
            self._stop_with(error)
        finally:
            self._stepping = False

    def _stop_with(self, error: BaseException) -> None:
        if not self._halted:
            self.halt()
            self._on_halt(error)

    def _carry_out(self, wanted: Iterable[effects.Effect]) -> None:
        for effect in wanted:
            if self._halted:
                return
            self._effects[type(effect)](effect)

    # --- from the network, the store, the clock --------------------------------------

    def received(self, peer: int, message: Message) -> None:
        """A message from a peer."""
        self._step(inputs.Received(peer, message))

    def identity(self) -> Identity:
        """What this node says of itself on a new link."""
        return self.replica.identity

    def objection(self, peer: int, identity: Identity) -> str | None:
        """Why there is to be no link with a peer that says this of itself; None: there may be one."""
        return self.replica.disks.objection(peer, identity)

    def conflict(self, peer: int, identity: Identity) -> str | None:
        """Return why the peer's log conflicts with this node's, or None if they may link."""
        return self.replica.divergence.check(peer, identity)

    def peer_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        """Handle a link that either side has rejected because of such a conflict."""
        self._step(inputs.PeerDiverged(peer, identity, reason))

    def farewell(self, peer: int) -> str | None:
        """Why the process of a peer is to end, because it was removed from the cluster; None: it was not."""
        return self.replica.disks.farewell(peer)

    def speaks_for(self, peer: int, identity: Identity) -> bool:
        """Whether that process works on the disk that the log names for the peer."""
        return self.replica.disks.counts(peer, identity.disk_id)

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...] = ()) -> None:
        """A link was opened."""
        self._step(inputs.PeerUp(peer, identity, vms))

    def peer_down(self, peer: int, reason: str) -> None:
        """A link is gone."""
        self._step(inputs.PeerDown(peer, reason))

    def peer_refused(self, peer: int) -> None:
        """Nobody listens at the address of a peer."""
        self._step(inputs.PeerRefused(peer))

    def superseded(self, reason: str) -> None:
        """Another process is this node."""
        self.stop_for(reason)

    def _persisted(self, token: int) -> None:
        self._step(inputs.Persisted(token))

    def _set_timer(self, effect: effects.SetTimer) -> None:
        if effect.key == TURN:
            self._turn.at_end(self._turn_over)
            return
        earlier = self._timers.get(effect.key)
        if earlier is not None and earlier.active():
            earlier.cancel()
        self._timers[effect.key] = self._clock.callLater(effect.delay_s, self._step, inputs.TimerFired(effect.key))

    def _turn_over(self) -> None:
        self._step(inputs.TimerFired(TURN))

    def _install(self, effect: effects.Install) -> None:
        self._check.abandon()
        self._states.install()

    def _read_log(self, effect: effects.ReadLog) -> None:
        def done(entries: tuple[Entry, ...]) -> None:
            self._step(inputs.LogRead(effect.token, entries))

        def on_corrupt(error: errors.CorruptStore) -> None:
            reason = f"dropping corrupt log entries that the snapshot covers: {str(error).partition(';')[0]}"
            log.warn("{reason}", reason=reason)
            self.tell("disk_corrupt", reason, {})
            self._step(inputs.CoveredEntriesCorrupt(effect.token))

        if effect.is_covered:
            self._store.read(effect.first, effect.last, effect.bytes_max, done, on_corrupt)
        else:
            self._store.read(effect.first, effect.last, effect.bytes_max, done)

    # --- transactions ------------------------------------------------------------------

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[errors.Committed]:
        """Have every member perform a transaction, or none.

        :param timeout_s: after this long the answer is Aborted, NoQuorum or OutcomeUnknown.
        :raises TypeError: an argument has another type.
        :raises ValueError: an unknown resource manager, a payload above ``limits.payload``, a timeout
            that is not positive, or a request id that is not Unicode text.
        """
        named = None if request_id is None else arguments.text("request_id", request_id)
        label = label_of_one(arguments.text("rm", rm), named)
        one = _One()
        ticket = self.submit_many((arguments.data("payload", payload),), (label,), mode, timeout_s, one)
        one.abandoned = lambda: self.forget(ticket)
        return one.deferred

    def submit_many(
        self, payloads: tuple[bytes, ...], labels: tuple[Label, ...], mode: Mode, timeout_s: float, sink: Sink
    ) -> int:
        """Have every member perform each of some transactions, or none of them that one.

        :param labels: to which resource managers they go, and what they are called: of all of them, in their order.
        :param timeout_s: after this long every one of them is answered.
        :param sink: hears the answers, some perhaps before this call returns.
        :returns: a ticket, for :meth:`forget`.
        :raises TypeError, ValueError: as :meth:`submit`, or there are not as many labels as payloads.
        """
        payloads, labels = arguments.many_data("payloads", payloads), arguments.labels(labels)
        return self.hand_in(payloads, labels, arguments.mode(mode), arguments.seconds("the timeout", timeout_s), sink)

    def hand_in(
        self, payloads: tuple[bytes, ...], labels: tuple[Label, ...], mode: Mode, timeout_s: float, sink: Sink
    ) -> int:
        """As :meth:`submit_many`, of what is known to have these types, as what was read off the wire.

        :raises ValueError: an unknown resource manager, a payload above ``limits.payload``, labels that do not fit.
        """
        self.applications.check(labels, len(payloads))
        limit, largest = self.config.limits.payload, max(map(len, payloads))
        if largest > limit:
            raise ValueError(f"a payload of {largest} bytes is above limits.payload, {limit} bytes")
        ticket = next(self._tickets)
        if self._halted:
            self._tell_failed(sink, range(len(payloads)), errors.NoQuorum(errors.NODE_STOPPED))
            return ticket
        overload = self.applications.overload(labels)
        if overload:
            self._tell_failed(sink, range(len(payloads)), errors.Overloaded(overload))
            return ticket
        self._submissions[ticket] = _Submission(sink, mode, self._clock.seconds(), len(payloads), len(payloads))
        self._step(inputs.Submitted(ticket, mode, payloads, timeout_s, labels))
        return ticket

    def forget(self, ticket: int) -> None:
        """Nobody listens any more for answers to that submission; its transactions go on."""
        self._submissions.pop(ticket, None)

    def outcome(self, request_id: str) -> errors.Committed | None:
        """What a transaction of that request id led to, as far as this node has applied the log."""
        return self.applications.outcome(request_id)

    def behind(self, level: int) -> str:
        """Why the log may have nothing of that level yet, for people; empty: it may."""
        if self.replica.journal.applied_table.level >= level:
            return ""
        context = self.replica.context
        older = [peer for peer, identity in sorted(context.links.items()) if identity.level < level]
        missing = [peer for peer in sorted(context.others) if peer not in context.links]
        if older:
            return f"node {older[0]} runs an older version; start it with the version that this node has"
        if missing:
            return f"node {missing[0]} is not there, and may have an older version; start it with the one of this node"
        return "every node has to be there at once for a moment, with a master; try again"

    @property
    def applied(self) -> int:
        """The seq that this node has applied last."""
        return self.replica.journal.applied

    @property
    def serves_local_reads(self) -> bool:
        """Whether a read may skip the read barrier.  A restored log may belong to no cluster before its bootstrap."""
        return not self.replica.journal.table.is_restored

    def _prepare(self, effect: effects.Prepare) -> None:
        def done(refused: tuple[Refusal, ...]) -> None:
            self._step(inputs.Prepared(effect.flight.id, refused))

        self.applications.prepare(effect.flight, done)

    def _apply(self, effect: effects.Apply) -> None:
        performed = self.applications.apply(effect.entry, effect.dead)
        flight = effect.entry.flight
        if flight is None or effect.dead:
            return
        self.figures.performed += len(flight.items)
        if performed.starts_check:
            self._check.begin(self.applications.checksum(effect.entry.seq))
        if self.replica.context.is_own(flight.id):
            self._performed[flight.id] = performed

    def _reply_committed(self, effect: effects.ReplyCommitted) -> None:
        performed = self._performed.pop(effect.flight)
        first = self._submissions.get(effect.shares[0].ticket) if effect.shares else None
        if first is not None:
            latency_s = self._clock.seconds() - first.begun_s
            self.figures.committed[first.mode].observe(latency_s, len(performed.results))
        for share, index in zip(effect.shares, effect.indices, strict=True):
            sink = self._sink(share)
            if sink is not None:
                _tell_committed(sink, share, effect.seq, index, performed)

    def _reply_forwarded(self, effect: effects.ReplyForwarded) -> None:
        """The client hears of it once this node, too, has performed it; not much later if that takes longer."""
        if effect.seq <= self.applied:
            self._tell_forwarded(effect)
        else:
            barrier = self.read_barrier(self.config.heartbeat.interval_s)
            barrier.addBoth(lambda _: self._tell_forwarded(effect))

    def _tell_forwarded(self, effect: effects.ReplyForwarded) -> None:
        sink = self._sink(effect.share)
        if sink is not None:
            sink.committed(effect.share.place, effect.seq, effect.index, effect.results)

    def _submit_forwarded(self, effect: effects.SubmitForwarded) -> None:
        forward = effect.forward
        start = self.replica.disks.start_of(effect.peer)
        sink = _Forwarded(forward.id, partial(self._answer, effect.peer, start))
        try:
            self.submit_many(forward.items, forward.labels, forward.mode, forward.timeout_ms / 1000, sink)
        except ValueError as error:  # this node is configured in another way than the peer
            sink.failed(range(len(forward.items)), errors.Aborted(str(error), (self.config.node_id,)))

    def _answer(self, peer: int, start: int, message: Message) -> None:
        """Tell a peer, if its process is still the one that asked: one with an older disk may use the same names."""
        if self.replica.disks.start_of(peer) == start:
            self._network.send(peer, message)

    def _reply_aborted(self, effect: effects.ReplyAborted) -> None:
        kind = errors.NoQuorum if effect.no_quorum else errors.Aborted
        self._fail(effect.shares, kind(effect.reason, effect.who))

    def _forget_results(self, effect: effects.ForgetResults) -> None:
        self._performed.pop(effect.flight, None)

    def _sink(self, share: Share) -> Sink | None:
        """Who is to hear of ``share``, each of whose transactions counts as answered now; None if nobody listens."""
        submission = self._submissions.get(share.ticket)
        if submission is None:
            return None
        submission.answer(share)
        if not submission.unanswered:
            del self._submissions[share.ticket]
        return submission.sink

    def _fail(self, shares: tuple[Share, ...], error: errors.SubmissionError) -> None:
        for share in shares:
            sink = self._sink(share)
            if sink is not None:
                told = _doubt(error) if share.in_doubt else error
                self._tell_failed(sink, range(share.place, share.place + share.count), told)

    def _tell_failed(self, sink: Sink, places: Sequence[int], error: errors.SubmissionError) -> None:
        if not isinstance(sink, _Forwarded):  # else the node counts them whose clients they are of
            self.figures.fail(error, len(places))
        sink.failed(places, error)

    # --- reads ---------------------------------------------------------------------------

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Fires once this node has applied everything that was committed at the time of the call.

        :returns: the applied seq; fails with :class:`~txvbcast.errors.NoQuorum`.
        :raises ValueError: a timeout that is not positive.
        """
        arguments.seconds("the timeout", timeout_s)
        if self._halted:
            return fail(errors.NoQuorum(errors.NODE_STOPPED))
        ticket = next(self._tickets)
        deferred: Deferred[int] = Deferred(lambda _: self._forget_reader(ticket))
        self._readers[ticket] = deferred
        self._step(inputs.ReadRequested(ticket, timeout_s))
        return deferred

    def _forget_reader(self, ticket: int) -> None:
        self._readers.pop(ticket, None)

    def _read_ready(self, effect: effects.ReadReady) -> None:
        reader = self._readers.pop(effect.ticket, None)
        if reader is not None:
            reader.callback(effect.seq)

    def _read_failed(self, effect: effects.ReadFailed) -> None:
        reader = self._readers.pop(effect.ticket, None)
        if reader is not None:
            reader.errback(errors.NoQuorum(effect.reason))

    # --- absence -------------------------------------------------------------------------

    def was_paused(self, pause_s: float, evidence: str, loaded: bool = False) -> None:
        """This node was stopped for about ``pause_s`` without a word: it asks before it acts.

        :param loaded: from a saved state, which may be an old one.
        """
        self._step(inputs.PauseSeen(pause_s, evidence, loaded))

    def doubt(self, evidence: str) -> None:
        """This node's disk may be a copy, or older than what it has promised: the cluster takes it in anew."""
        self._step(inputs.Doubted(evidence))

    def stop_for(self, reason: str) -> None:
        """Stop at once, in the middle of everything: this node must not go on, and ``reason`` says why.

        The error that ``on_halt`` hears is :class:`~txvbcast.errors.NodeFenced`.
        """
        self._stop_with(errors.NodeFenced(reason))

    def tell(self, kind: str, reason: str, facts: Mapping[str, object]) -> None:
        """Raise an event about this node."""
        self._notify(effects.Notify(kind, self.config.node_id, reason, facts))

    def history(self) -> dict[str, Any]:
        """The absences that are over, this node's and those that it was told of, and how well they were foretold.

        The document behind ``GET /v1/inactive/history``, oldest first; times in milliseconds, ``began`` in unix
        seconds.
        """
        margin = self.config.inactivity.margin
        return {
            "absences": [past_document(record) for record in self._past],
            "predictions": [attrs.asdict(prediction) for prediction in predictions(self._past, margin)],
            "margin": float(margin),
        }

    def latest_absences(self, count: int) -> list[dict[str, object]]:
        """The last ``count`` of them, the latest first, without what was foretold."""
        return [past_document(record) for record in itertools.islice(reversed(self._past), count)]

    def _remember(self, record: PastAbsence) -> None:
        if record.outcome != BEGUN:
            self._past.append(record)
            self._counters.count(record)
        self._store.remember(record)

    # --- an operator's requests --------------------------------------------------------------

    def move_master(self, to: int) -> Deferred[None]:
        """Hand mastership to node ``to``.

        :return: fails with :class:`~txvbcast.errors.Unsafe` if it cannot be done now, with
            :class:`~txvbcast.errors.NoQuorum` if there is no master.

        :raises ValueError: there is no such member.
        """
        return self._ask_for(to, inputs.MasterMoveRequested)

    def replace_member(self, member: int) -> Deferred[None]:
        """Give the disk of a member up for lost, so that the others can go on without what only it knew.

        :return: fires when they have a master, or after a while without one: ``status`` says for whom they still wait.
            It fails with :class:`~txvbcast.errors.Unsafe` if nobody waits for that disk.

        :raises ValueError: there is no such member.
        """
        return self._ask_for(member, partial(inputs.ReplaceRequested, unix_s=self._wall_s()))

    def change_member(self, change: ChangeMember) -> Deferred[None]:
        """Add a member, remove one, promote a learner, or give a member another address.

        :return: fires when this node's log has it so. It fails with :class:`~txvbcast.errors.Unsafe` if it cannot be
            done, with :class:`~txvbcast.errors.NoQuorum` if nobody says so in time.
        """
        return self._wish(lambda ticket: inputs.MemberChangeRequested(ticket, change))

    def check_corruption(self, timeout_s: float) -> Deferred[dict[str, Any]]:
        """Compare the data of all members now; see :meth:`CorruptionCheck.run`."""
        return self._check.run(timeout_s)

    def _ask_for(self, member: int, wish: Callable[[int, int], Input]) -> Deferred[None]:
        ids = [each.id for each in self.replica.context.members]
        if member not in ids:
            raise ValueError(f"node {member} is not a member; the members are: {', '.join(map(str, ids))}")
        return self._wish(lambda ticket: wish(ticket, member))

    def _wish(self, wish: Callable[[int], Input]) -> Deferred[None]:
        if self._halted:
            return fail(errors.NoQuorum(errors.NODE_STOPPED))
        ticket = next(self._tickets)
        deferred: Deferred[None] = Deferred()
        self._movers[ticket] = deferred
        self._step(wish(ticket))
        return deferred

    def _move_answered(self, effect: effects.MoveAnswered) -> None:
        deferred = self._movers.pop(effect.ticket)
        if effect.no_quorum:
            deferred.errback(errors.NoQuorum(effect.refused))
        elif effect.refused:
            deferred.errback(errors.Unsafe(effect.refused))
        else:
            deferred.callback(None)

    def _stop_allowed(self, effect: effects.StopAllowed) -> None:
        stopper, self._stopper = self._stopper, None
        if stopper is not None:
            stopper.callback(None)

    def status(self) -> dict[str, Any]:
        """The document behind ``GET /v1/status``, ready for JSON."""
        facts = self._node_facts()
        checked = self.replica.sums.checks.last
        known = {
            "corruption_check": None if checked is None else checked.to_json(),
            "state_on_disk": self._states.document(),
            "absences": self._counters.documents(),
            "performed": self.figures.performed,
        }
        document = {**facts, **report.status(self.replica), **known}
        for member in document["members"]:
            if member["node_id"] == self.config.node_id:
                member["vms"] = facts.get("vms", [])
        return document

    # --- events ----------------------------------------------------------------------------

    def _notify(self, effect: effects.Notify) -> None:
        self.figures.note(effect.kind, effect.facts)
        event = self.events.add(effect.kind, effect.node_id, effect.reason, self._wall_s(), dict(effect.facts))
        facts = ", ".join(f"{key} {value}" for key, value in effect.facts.items() if value not in (None, ""))
        log.emit(
            LogLevel.warn if effect.kind in ("state_differs", "log_diverged") else LogLevel.info,
            "{kind}{about}: {reason}{facts}",
            kind=effect.kind,
            about=f" node {effect.node_id}" if effect.node_id else "",
            reason=effect.reason,
            facts=f" ({facts})" if facts else "",
            event=event,
            **self._belongs_to(effect),
        )

    def _belongs_to(self, effect: effects.Notify) -> dict[str, str]:
        """The name of the absence or of the election that an event is about, by which its lines are found in a log."""
        if effect.kind in _OF_ELECTIONS:
            epoch = effect.facts.get("epoch", self.replica.journal.promised)
            return {"epoch": epochs.text(cast(int, epoch))}
        member = cast(int, effect.facts.get("member", effect.node_id))
        return {"absence": report.absence_of(self.replica, member)} if effect.kind in _OF_ABSENCES else {}
