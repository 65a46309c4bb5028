"""The model checker's model of a single node: its local states, its events, and the transitions between them.

A node's behaviour depends only on its own state and the event. The production :class:`~txvbcast.core.replica.Replica`
therefore runs once for each (state, event) pair that the search encounters, and the outcome is memoized.
"""

from collections import deque
from collections.abc import Callable
from typing import Any, Union

import attrs
import msgspec
from zlib_ng.zlib_ng import crc32

from tests.simulation.explore.scopes import Scope
from tests.simulation.explore.state_codec import FAR_S, TICK_S, TIMEOUT_S, InternTable, RestorableReplica, renumber
from txvbcast.core.base import effects, inputs
from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.compacted_prefix import CompactedPrefix, SnapshotInfo
from txvbcast.core.base.context import COMMIT_NOTIFY, TICK, TURN
from txvbcast.core.base.effects import Persist, ReadLog, SubmissionSlice
from txvbcast.core.base.inputs import Identity, Input, StoredState
from txvbcast.core.base.journal import members_of
from txvbcast.core.base.membership_table import renamed
from txvbcast.core.base.notice import Notice
from txvbcast.core.base.states import MastershipRole, OwnState
from txvbcast.core.replica import Replica
from txvbcast.errors import StateDiffers
from txvbcast.store.base import KEPT
from txvbcast.store.entry_lists import between, count_upto, last_seq, requested
from txvbcast.wire.messages import (
    NEW_DISK,
    ChangeMember,
    Entry,
    Flight,
    HeartbeatReply,
    Label,
    MemberChange,
    Message,
    Refusal,
    Standing,
)

#: How late the next timer tick of a paused node fires. The pause is long enough that the node resets all its links.
FROZEN_S = 4 * TIMEOUT_S
#: A message that only proves that its sender is alive: a duplicate reply to a long-replaced master.
STALE_REPLY = HeartbeatReply(
    epoch=1, beat=0, log_epoch=0, stored=0, applied=0, standing=Standing.NORMAL, incarnation=1, disk_id="stale"
)


@attrs.frozen
class RetainedSnapshot:
    """A snapshot on disk, and the entries that it covers."""

    prefix: CompactedPrefix
    entries: tuple[Entry, ...]


#: All snapshots by name. A name is derived from the snapshot's contents.
SNAPSHOTS: dict[str, RetainedSnapshot] = {}


@attrs.frozen
class Durable:
    """The contents of a node's disk in the model checker.

    Entries up to the seq ``begin`` count as compacted, and are kept only for the invariant checks.

    :ivar former: the contents at each moment at which the node gave this disk a new ID, also only for those checks.
    """

    disk_id: str
    was: str = ""
    incarnation: int = 0
    promised_epoch: int = 0
    log_epoch: int = 0
    committed: int = 0
    entries: tuple[Entry, ...] = ()
    begin: int = 0
    state: str = ""
    former: tuple[Durable, ...] = ()

    def after(self, write: Persist) -> Durable:
        """Return the disk's contents after ``write``."""
        kept = (
            self.entries
            if write.truncate_from is None
            else self.entries[: count_upto(self.entries, write.truncate_from - 1)]
        )
        if write.begin and write.state:
            kept = SNAPSHOTS[write.state].entries
        numbers = {name: value for name in KEPT if (value := getattr(write, name)) is not None}
        former = self.former if write.disk_id is None else (*self.former, self)
        return attrs.evolve(self, entries=kept + write.entries, former=former, **numbers)

    def is_self_registered(self, node_id: int) -> bool:
        """Return whether this disk is the node's registered disk, according to the log that it holds.

        For a replacement disk this is false until the cluster has re-admitted the node.
        """
        rows = [row for entry in self.entries if entry.members for row in entry.members.rows if row.node_id == node_id]
        return bool(rows) and rows[-1].disk_id == self.disk_id

    def stored(self) -> StoredState:
        """Return the metadata that a log store would read when opening this disk."""
        return StoredState(
            incarnation=self.incarnation,
            disk_id=self.disk_id,
            promised_epoch=self.promised_epoch,
            log_epoch=self.log_epoch,
            committed=self.committed,
            last_seq=last_seq(self.entries),
            was=self.was,
            start=(crc32(self.disk_id.encode()) << 16) + self.incarnation,
            begin=self.begin,
            state=self.state,
        )

    def copy(self, disk_id: str) -> Durable:
        """Return a copy of this disk that has a new ID and remembers the ID of the original disk."""
        return attrs.evolve(self, disk_id=disk_id, was=renamed(self.was, self.disk_id))


Lost = tuple[tuple[int, Durable], ...]


@attrs.frozen
class NodeSummary:
    """A summary of a running node, so that the invariant checks need not decode the node's full state.

    :ivar term: the epoch in which the node is master, or 0 if it is not.
    :ivar opened: whether a majority has stored the log with which that epoch began.
    :ivar open_standings: the members that each uncommitted membership or status change concerns.
    :ivar log: all of the node's entries, durable or not.
    """

    state: OwnState
    role: MastershipRole
    term: int
    opened: bool
    promised: int
    log_epoch: int
    committed: int
    applied: int
    voters: tuple[int, ...]
    open_standings: tuple[tuple[int, ...], ...]
    log: tuple[Entry, ...]
    changes: tuple[int, ...]
    identity: Identity


@attrs.frozen
class Local:
    """The local state of one node. ``state`` and ``facts`` are None while the node is down.

    :ivar pending: the disk operations that have not completed.
    """

    node_id: int
    state: tuple[Any, ...] | None
    durable: Durable
    pending: tuple[Persist | ReadLog, ...] = ()
    facts: NodeSummary | None = attrs.field(default=None, eq=False)


@attrs.frozen
class Packet:
    """A message in transit, with its sender and receiver."""

    sender: int
    to: int
    message: Message


@attrs.frozen
class Applied:
    """A record that a node applied an entry, for the invariant checks."""

    entry: Entry
    skipped: bool


@attrs.frozen
class InstalledSnapshot:
    """A record that a node restored a snapshot taken at ``seq``, for the invariant checks."""

    seq: int


@attrs.frozen
class ClientResult:
    """A record that a node reported these payloads as committed at ``seq``, for the invariant checks.

    If ``seq`` is None, they were reported as aborted.
    """

    payloads: tuple[bytes, ...]
    seq: int | None


Note = Union[Applied, InstalledSnapshot, ClientResult]

#: An event on a node other than a packet delivery: its name, followed by its arguments.
Event = tuple[Any, ...]


@attrs.frozen(eq=False)
class StepOutcome:
    """The result of one event on one node.

    :ivar to: the index, in ``Locals.states``, of the resulting local state.
    :ivar sends: the indices, in ``Locals.packets``, of the packets that are now in transit.
    :ivar notes: the observations for the invariant checks.
    :ivar notable: whether the invariants need to be checked.
    :ivar prompt: the indices of the packets that are delivered immediately.
    :ivar resets: whether the node resets its links.
    :ivar error: a description of the exception that the core raised, or an empty string.
    """

    to: int
    sends: tuple[int, ...]
    notes: tuple[Note, ...]
    notable: bool
    prompt: tuple[int, ...] = ()
    resets: bool = False
    error: str = ""

    @property
    def complex(self) -> bool:
        """Whether the event requires an invariant check, resets links or delivers packets immediately.

        Any other event only changes the node's state and queues packets.
        """
        return self.notable or self.resets or bool(self.prompt)


def quiet_time(tick: Callable[[], None], role: Callable[[], MastershipRole], nodes: int) -> int:
    """Call ``tick`` until the node's election role changes or every timeout has expired. Return the number of calls."""
    before = role()
    ticks_max = int(TIMEOUT_S / TICK_S) + 2 * nodes + 2
    for ticks in range(1, ticks_max + 1):
        tick()
        if role() != before:
            return ticks
    return ticks_max


def fail_on_divergence(effect: effects.Effect) -> None:
    """Raise an error if a node reports diverged logs. The model checker loses no committed entries, so that is a bug.

    :raises StateDiffers: if ``effect`` is such a report.
    """
    if isinstance(effect, effects.Notify) and effect.event["kind"] == "log_diverged":
        raise StateDiffers(effect.reason)


class NodeStep:
    """Runs one event on one replica in the model checker, in place of the production driver.

    Like the driver, it carries out the replica's effects in order, and then runs the work deferred to the end of the
    reactor turn.
    """

    def __init__(self, scope: Scope, replica: Replica, durable: Durable, pending: tuple[Persist | ReadLog, ...]):
        self.scope = scope
        self.replica = replica
        self.durable = durable
        self.pending = list(pending)
        self.now_s = 0.0
        self.sends: list[tuple[int, Message]] = []
        self.notes: list[Note] = []
        self.resets = False
        self._inputs: deque[Input] = deque()
        self._turn = False
        self._payloads = {number: each.payload for number, each in enumerate(scope.submissions, 1)}
        self._effect_handlers: dict[type, Callable[[Any], None]] = {
            effects.Persist: self._persist,
            effects.ReadLog: self._persist,
            effects.Send: lambda effect: self.sends.append((effect.to, effect.message)),
            effects.SendDatagram: lambda effect: self.sends.append((effect.to, effect.message)),
            effects.TakeSnapshot: self._take_snapshot,
            effects.ReadSnapshot: self._read_snapshot,
            effects.ReceiveSnapshotChunk: self._receive_chunk,
            effects.Install: lambda effect: self.notes.append(InstalledSnapshot(effect.seq)),
            effects.SetTimer: self._set_timer,
            effects.Prepare: self._prepare,
            effects.Apply: lambda effect: self.notes.append(Applied(effect.entry, effect.skipped)),
            effects.ReplyCommitted: lambda effect: self._record_result(effect.tx_slices, effect.seq),
            effects.ReplyAborted: lambda effect: self._record_result(effect.tx_slices, None),
            effects.ReplyOverloaded: lambda effect: self._record_result(effect.tx_slices, None),
            effects.ResetLinks: self._reset_links,
            effects.Notify: fail_on_divergence,
        }

    def do(self, event: Input) -> None:
        """Feed an input event to the replica, followed by all further inputs that its effects produce."""
        self._inputs.append(event)
        self._run()

    def _run(self) -> None:
        while self._inputs or self._turn:
            if not self._inputs:
                self._turn = False
                self._inputs.append(inputs.TimerFired(TURN))
            for effect in self.replica.step(self.now_s, self._inputs.popleft()):
                handler = self._effect_handlers.get(type(effect))
                if handler is not None:
                    handler(effect)
            if not self.scope.lazy_disk:
                self._complete_disk_operations()

    def tick(self, late_s: float = 0.0) -> None:
        """Advance time to the replica's next periodic tick.

        First fire any timer that notifies followers of a commit.
        """
        while self._has_pending_notification() and not late_s:
            self.do(inputs.TimerFired(COMMIT_NOTIFY))
        self.now_s += TICK_S + late_s
        if self._has_pending_notification():
            self._inputs.append(inputs.TimerFired(COMMIT_NOTIFY))
        self.do(inputs.TimerFired(TICK))

    def _has_pending_notification(self) -> bool:
        term = self.replica.term
        return term is not None and term.notify_timer_seq is not None

    def sync(self) -> None:
        """Complete all pending disk operations."""
        self._complete_disk_operations()
        self._run()

    def _complete_disk_operations(self) -> None:
        asked, self.pending = self.pending, []
        for operation in asked:
            if isinstance(operation, Persist):
                self.durable = self.durable.after(operation)
                self._inputs.append(_completion_of(operation))
            else:
                is_there = operation.first > self.durable.begin
                found = tuple(requested(self.durable.entries, operation.first, operation.last)) if is_there else ()
                self._inputs.append(inputs.LogRead(operation.token, found))

    def _persist(self, effect: Persist | ReadLog) -> None:
        self.pending.append(effect)

    def _take_snapshot(self, effect: effects.TakeSnapshot) -> None:
        prefix = msgspec.structs.replace(effect.prefix, marks=())
        durable = self.durable
        for operation in self.pending:
            durable = durable.after(operation) if isinstance(operation, Persist) else durable
        entries = tuple(between(durable.entries, 0, prefix.seq))
        name = f"{prefix.seq}-{crc32(repr(entries).encode())}"
        SNAPSHOTS[name] = RetainedSnapshot(prefix, entries)
        self.pending.append(Persist(0, state=name))

    def _read_snapshot(self, effect: effects.ReadSnapshot) -> None:
        name = self.durable.state
        prefix = SNAPSHOTS[name].prefix
        self._inputs.append(inputs.SnapshotRead(effect.token, name, prefix.seq, prefix.epoch, 1, 0, b"s"))

    def _receive_chunk(self, effect: effects.ReceiveSnapshotChunk) -> None:
        name = effect.chunk.name
        self._inputs.append(inputs.SnapshotChunkStored(name, 1, SnapshotInfo(SNAPSHOTS[name].prefix, name)))

    def _set_timer(self, effect: effects.SetTimer) -> None:
        self._turn = self._turn or effect.key == TURN

    def _prepare(self, effect: effects.Prepare) -> None:
        self._inputs.append(inputs.Prepared(effect.flight.id, self._refusals(effect.flight)))

    def _refusals(self, flight: Flight) -> tuple[Refusal, ...]:
        me = self.replica.context.me
        refused = {each.payload for each in self.scope.submissions if me in each.refused_by}
        return tuple(Refusal(offset, "no", veto=True) for offset, item in enumerate(flight.items) if item in refused)

    def _record_result(self, tx_slices: tuple[SubmissionSlice, ...], seq: int | None) -> None:
        payloads = tuple(self._payloads[tx_slice.ticket] for tx_slice in tx_slices)
        if payloads:
            self.notes.append(ClientResult(payloads, seq))

    def _reset_links(self, effect: effects.ResetLinks) -> None:
        self.resets = True


def _completion_of(write: Persist) -> Input:
    return (
        inputs.Persisted(write.token)
        if write.token
        else inputs.SnapshotRetained(SNAPSHOTS[write.state or ""].prefix.seq)
    )


class Locals:
    """The model checker's cache of single-node states and packets, and of the transitions between those states.

    States and packets are identified by their index in ``states`` and ``packets``.
    """

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.states: list[Local] = []
        self.packets: list[Packet] = []
        self.steps = 0
        self.settled = False
        self.settled_disks: dict[int, Durable] = {}
        self._numbers: dict[Local, int] = {}
        self._packet_numbers: dict[Packet, int] = {}
        self._outcomes: dict[tuple[int, Event | int], StepOutcome] = {}
        self._intern_tables = {node_id: InternTable() for node_id in scope.node_ids}
        self._restorables = {node_id: self._restorable(node_id) for node_id in scope.node_ids}

    def _restorable(self, node_id: int) -> RestorableReplica:
        return RestorableReplica(self._replica(node_id, first_disk(node_id)), self._intern_tables[node_id])

    def _replica(self, node_id: int, durable: Durable) -> Replica:
        replica = Replica(self.scope.config(node_id), durable.stored())
        self.scope.prepare(replica)
        return replica

    def down(self, node_id: int) -> int:
        """Return the index of the local state of a node that has never started."""
        return self._number(Local(node_id, None, first_disk(node_id)))

    def _number(self, local: Local) -> int:
        number = self._numbers.get(local)
        if number is None:
            number = self._numbers[local] = len(self.states)
            self.states.append(local)
        return number

    def packet(self, packet: Packet) -> int:
        """Return the index that identifies a packet, assigning one if the packet is new."""
        number = self._packet_numbers.get(packet)
        if number is None:
            number = self._packet_numbers[packet] = len(self.packets)
            self.packets.append(packet)
        return number

    def begin(self, settled: bool) -> None:
        """Enter the search phase if ``settled`` is true, or the cluster startup phase otherwise. Clear the cache.

        The rules for dropping messages or delivering them immediately apply only in the search phase.
        """
        self.settled = settled
        self._outcomes.clear()

    # --- transitions -----------------------------------------------------------------------

    def outcome(self, number: int, event: Event | int) -> StepOutcome:
        """Return the result of applying ``event`` to the node state with index ``number``. Results are cached.

        An integer ``event`` is the index of a packet to deliver.
        """
        key = (number, event)
        outcome = self._outcomes.get(key)
        if outcome is None:
            outcome = self._outcomes[key] = self._execute(self.states[number], event)
        return outcome

    def _execute(self, local: Local, event: Event | int) -> StepOutcome:
        self.steps += 1
        if event == ("restart",):
            return self._restart(local)
        if isinstance(event, tuple) and event[0] == "crash":
            return self._crash(local, keeps=bool(event[1]))
        if isinstance(event, tuple) and event[0] == "disk":
            return StepOutcome(self._number(Local(local.node_id, None, event[-1])), (), (), notable=False)
        restorable = self._restorables[local.node_id]
        assert local.state is not None
        restorable.set(local.state)
        step = NodeStep(self.scope, restorable.replica, local.durable, local.pending)
        return self._carry_out(local, step, restorable, lambda: self._do(step, event))

    def _crash(self, local: Local, keeps: bool) -> StepOutcome:
        durable = local.durable
        for operation in local.pending if keeps else ():
            if isinstance(operation, Persist):
                durable = durable.after(operation)
        return StepOutcome(self._number(Local(local.node_id, None, durable)), (), (), notable=False)

    def _restart(self, local: Local) -> StepOutcome:
        durable = attrs.evolve(local.durable, incarnation=local.durable.incarnation + 1)
        replica = self._replica(local.node_id, durable)
        step = NodeStep(self.scope, replica, durable, ())

        def start() -> None:
            seq = 0
            if durable.state:
                prefix = SNAPSHOTS[durable.state].prefix
                seq = prefix.seq
                step.do(inputs.SnapshotLoaded(prefix))
                step.notes.append(InstalledSnapshot(seq))
            step.do(inputs.Restored(tuple(between(durable.entries, seq)), last=False))
            step.do(inputs.Restored((), last=True))

        return self._carry_out(local, step, RestorableReplica(replica, self._intern_tables[local.node_id]), start)

    def _carry_out(
        self, before: Local, step: NodeStep, restorable: RestorableReplica, what: Callable[[], None]
    ) -> StepOutcome:
        try:
            what()
        except Exception as error:  # noqa: BLE001
            # As in the driver, any exception from the core stops the node. Here it also ends the search.
            return StepOutcome(0, (), (), notable=True, error=f"{type(error).__name__}: {error}")
        pending = renumber(step.replica, tuple(step.pending))
        local = Local(
            before.node_id, restorable.read(), step.durable, pending, facts_of(step.replica, step.durable, pending)
        )
        sends, prompt = self._sort(before.node_id, step.sends)
        notable = bool(step.notes) or _differ(before.facts, local.facts)
        return StepOutcome(self._number(local), sends, tuple(step.notes), notable, prompt, step.resets)

    def _sort(self, sender: int, sends: list[tuple[int, Message]]) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Split sent messages into packets that stay in transit and packets that are delivered immediately.

        Duplicates, and messages that the scope drops, are left out.
        """
        kept: dict[int, None] = {}
        prompt: dict[int, None] = {}
        for to, message in sends:
            if self.settled and (type(message) in self.scope.lost or (sender, to) in self.scope.cut):
                continue
            arrives_at_once = self.settled and type(message) in self.scope.prompt
            (prompt if arrives_at_once else kept)[self.packet(Packet(sender, to, message))] = None
        return tuple(kept), tuple(prompt)

    def _do(self, step: NodeStep, event: Event | int) -> None:
        if isinstance(event, int):
            packet = self.packets[event]
            step.do(inputs.Received(packet.sender, packet.message))
        else:
            _EVENTS[event[0]](step, *event[1:])


def facts_of(replica: Replica, durable: Durable, pending: tuple[Persist | ReadLog, ...]) -> NodeSummary:
    """Summarize a running node for the invariant checks."""
    journal, term = replica.journal, replica.term
    for operation in pending:
        if isinstance(operation, Persist):
            durable = durable.after(operation)
    return NodeSummary(
        state=replica.own.state,
        role=replica.mastership.role,
        term=term.epoch if term is not None else 0,
        opened=term is not None and term.opened,
        promised=journal.promised,
        log_epoch=journal.log_epoch,
        committed=journal.committed,
        applied=journal.dispatched,
        voters=journal.table.voters,
        open_standings=tuple(map(members_of, journal.open_standings)),
        log=durable.entries,
        changes=tuple(replica.changes.in_progress),
        identity=replica.disks.identity,
    )


def first_disk(node_id: int) -> Durable:
    """Return a node's initial, empty disk."""
    return Durable(f"{NEW_DISK}{node_id}")


def another_disk(node_id: int, how: str, number: int, settled: Durable, lost: Lost) -> Durable | None:
    """Return a replacement for a node's disk, or None if there is no such disk.

    :param how: ``wiped`` for an empty disk, ``reverted`` for a copy of ``settled``, or ``original`` for the first disk
        that was replaced.
    :param number: distinguishes the new disk from the node's other disks.
    :param settled: the node's disk at the start of the search.
    :param lost: all replaced disks, with their node IDs.
    """
    disk_id = f"{NEW_DISK}{node_id}-{number}"
    if how == "original":
        return next((disk for owner, disk in lost if owner == node_id), None)
    return Durable(disk_id) if how == "wiped" else settled.copy(disk_id)


def _differ(before: NodeSummary | None, after: NodeSummary | None) -> bool:
    """Return whether a step changed the node's epochs, committed seq or log, so that the invariants must be checked."""
    if before is None or after is None:
        return True
    return (
        before.term != after.term
        or before.promised != after.promised
        or before.log_epoch != after.log_epoch
        or before.committed != after.committed
        or before.log != after.log
    )


# --- events, by name ------------------------------------------------------------------------


def _sync(step: NodeStep) -> None:
    step.sync()


def _up(step: NodeStep, peer: int, identity: Identity) -> None:
    step.do(inputs.PeerUp(peer, identity))


def _down(step: NodeStep, peer: int) -> None:
    step.do(inputs.PeerDown(peer, "the connection ended"))


def _silence(step: NodeStep, *silent: int) -> None:
    others = [peer for peer in step.replica.context.others if peer not in silent]

    def tick() -> None:
        step.tick()
        for peer in others:
            step.do(inputs.Received(peer, STALE_REPLY))

    quiet_time(tick, lambda: step.replica.mastership.role, step.scope.nodes)


def _beat(step: NodeStep) -> None:
    step.tick()
    if step.replica._ticks % 2:
        step.tick()


def _wake(step: NodeStep) -> None:
    step.tick(late_s=FROZEN_S)


def _submit(step: NodeStep, number: int) -> None:
    submission = step.scope.submissions[number - 1]
    labels = (Label(1, "recorder"),)
    step.do(inputs.Submitted(number, submission.mode, (submission.payload,), submission.timeout_s, labels))


def _leave(step: NodeStep, holdable: int) -> None:
    policy = Policy(copying=step.replica.context.me in step.scope.copied)
    notice = Notice(step.scope.kind, {}, "operator", bool(holdable), expected_s=FAR_S, policy=policy)
    step.do(inputs.ChangeBegan(0, notice))


def _end(step: NodeStep, change_id: int) -> None:
    step.do(inputs.ChangeEnded(change_id, "done"))


def _move(step: NodeStep, to: int) -> None:
    step.do(inputs.MasterMoveRequested(1, to))


def _change(step: NodeStep, what: str, member: int) -> None:
    step.do(inputs.MemberChangeRequested(1, change_of(what, member)))


def change_of(what: str, member: int) -> ChangeMember:
    """Return the request for the membership change ``what`` of ``member``."""
    return ChangeMember(MemberChange(what), member, f"node{member}", f"127.0.0.1:{8400 + member}")


_EVENTS: dict[str, Callable[..., None]] = {
    "sync": _sync,
    "up": _up,
    "down": _down,
    "silence": _silence,
    "beat": _beat,
    "wake": _wake,
    "submit": _submit,
    "leave": _leave,
    "end": _end,
    "move": _move,
    "change": _change,
}
