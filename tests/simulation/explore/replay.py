"""Replay a model checker counterexample on the production node code, to confirm that the violation is real.

The replay uses none of the search's shortcuts. Each node is a long-lived :class:`~txvbcast.node.driver.Driver` whose
clock, disk, network and resource manager do only what the trace specifies.
"""

from collections.abc import Callable, Sequence

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from tests.simulation.explore.invariants import InvariantChecker, Past
from tests.simulation.explore.nodes import (
    FROZEN_S,
    STALE_REPLY,
    Applied,
    ClientResult,
    Durable,
    Local,
    Note,
    Packet,
    another_disk,
    change_of,
    facts_of,
    fail_on_divergence,
    first_disk,
    quiet_time,
)
from tests.simulation.explore.scopes import Scope, ScopeSubmission
from tests.simulation.explore.state_codec import FAR_S, TICK_S
from tests.simulation.explore.trace import SETTLED, SavedTrace, TraceError, TraceLine
from tests.simulation.reports.formatting import message_text
from txvbcast.core.base.effects import Effect, Persist, ReadLog
from txvbcast.core.base.inputs import Input, PastAbsence
from txvbcast.errors import Aborted, Committed, NoQuorum, Overloaded, Unsafe
from txvbcast.interfaces import IResourceManager, Refused, Tx
from txvbcast.node.absence.policy import requested_policy
from txvbcast.node.driver import Driver
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime.callbacks import raise_if_failed
from txvbcast.runtime.clock import Clock
from txvbcast.runtime.steps import Steps
from txvbcast.sim.base.clock import NodeClock, SimClock
from txvbcast.sim.base.managers import SimManager
from txvbcast.sim.base.violations import Violation
from txvbcast.store.entry_lists import requested
from txvbcast.store.memory import MemoryFiles
from txvbcast.wire.messages import Entry, MemberLine, Message


@implementer(IResourceManager)
class Manager(SimManager):
    """A resource manager for replays, which votes against the given payloads and accepts all other transactions."""

    name = "recorder"
    applied_seq = 0
    required_mode = "broadcast"

    def __init__(self, refused: frozenset[bytes]) -> None:
        self._refused = refused

    def prepare(self, tx: Tx) -> bool | Refused:
        return Refused("no") if tx.payload in self._refused else True

    def commit(self, tx: Tx) -> bytes:
        return b"done"

    def abort(self, tx: Tx) -> None: ...

    def snapshot(self) -> bytes:
        """Return an empty snapshot. Replays never compact the log."""
        return b""

    def restore(self, state: bytes, seq: int) -> None:
        """Do nothing. Replays never compact the log."""


class ObservedManagers(ResourceManagers):
    """Resource managers that report each entry to the invariant checks before applying it."""

    def __init__(self, manager: IResourceManager, observe: Callable[[Note], None]) -> None:
        super().__init__([manager])
        self._observe = observe

    def apply(self, entry: Entry, skipped: bool) -> ApplyResult | Steps[ApplyResult]:
        self._observe(Applied(entry, skipped))
        return super().apply(entry, skipped)


class HeldDisk:
    """A log store for replays, whose operations complete either immediately or on the trace's ``sync`` event.

    :ivar durable: the contents of the disk.
    :ivar pending: the operations that have not completed.
    """

    def __init__(self, durable: Durable, lazy: bool, clock: Clock) -> None:
        self.durable = durable
        self.snapshots = MemoryFiles({}, clock, lambda: 0.0)  # these logs are too short for a snapshot
        self.pending: list[tuple[Persist | ReadLog, Callable[[], None]]] = []
        self._lazy = lazy

    def persist(self, write: Persist, done: Callable[[int], None]) -> None:
        """Queue a write, or complete it immediately unless the disk waits for ``sync`` events."""

        def complete() -> None:
            self.durable = self.durable.after(write)
            done(write.token)

        self._enqueue(write, complete)

    def read(
        self,
        first: int,
        last: int,
        bytes_max: int,
        done: Callable[[tuple[Entry, ...]], None],
        on_corrupt: object = None,
    ) -> None:
        """Queue a read, or complete it immediately unless the disk waits for ``sync`` events."""
        self._enqueue(
            ReadLog(0, first, last, bytes_max), lambda: done(tuple(requested(self.durable.entries, first, last)))
        )

    def remember(self, record: PastAbsence) -> None:
        """Ignore a record of a past absence. Such records do not affect the protocol."""

    def read_comparisons(self) -> bytes:
        """Return nothing, because these nodes have no databases."""
        return b""

    def write_comparisons(self, data: bytes) -> None:
        """Ignore the results of comparing databases."""

    def _enqueue(self, operation: Persist | ReadLog, complete: Callable[[], None]) -> None:
        self.pending.append((operation, complete))
        if not self._lazy:
            self.sync()

    def sync(self) -> None:
        """Complete all pending operations."""
        pending, self.pending = self.pending, []
        for _, complete in pending:
            complete()

    def crash(self, keeps: bool) -> Durable:
        """Return the disk's contents after a crash, including the pending writes if ``keeps`` is true."""
        for operation, _ in self.pending if keeps else ():
            if isinstance(operation, Persist):
                self.durable = self.durable.after(operation)
        return self.durable


class ReplayNode:
    """One incarnation of a node in a replay: a driver with its clock, disk and network."""

    def __init__(self, world: Replay, node_id: int, durable: Durable) -> None:
        scope = world.scope
        self.node_id = node_id
        self._copied = scope.copied
        self.notes: list[Note] = []
        self.error = ""
        self._scope = scope
        self._world = world
        self._packets = world.packets
        self._time = SimClock()
        self.clock = NodeClock(self._time)
        started = attrs.evolve(durable, incarnation=durable.incarnation + 1)
        self.disk = HeldDisk(started, scope.lazy_disk, self.clock)
        refused = frozenset(each.payload for each in scope.submissions if node_id in each.refused_by)
        self.driver = Driver(
            scope.config(node_id),
            self.disk.durable.stored(),
            self.disk,
            self,
            ObservedManagers(Manager(refused), self.notes.append),
            self.clock,
            lambda: 0.0,  # the model has no wall clock
            self._halted,
            on_step=self._check_effects,
        )
        scope.prepare(self.driver.replica)

    def _check_effects(self, event: Input, wanted: Sequence[Effect]) -> None:
        for effect in wanted:
            fail_on_divergence(effect)

    def _halted(self, error: BaseException) -> None:
        self.error = f"{type(error).__name__}: {error}"

    # --- as the driver's network ---------------------------------------------------------

    def send(self, to: int, message: Message) -> None:
        """Record a message, which the trace may deliver at any later time."""
        self._packets[Packet(self.node_id, to, message)] = None

    def send_datagram(self, to: int, message: Message) -> None:
        """Record a datagram like any other message."""
        self.send(to, message)

    def drop_datagrams(self) -> None:
        """Ignore the request to discard queued datagrams. In a replay, any datagram may still arrive late."""

    def reset_links(self, reason: str) -> None:
        """Ignore the request to reset peer connections. In a replay, only the trace opens and closes them."""

    def peer_settings(self, key: str) -> dict[int, str]:
        """Report no settings, which only nodes with databases need."""
        return {}

    def peer_managers(self) -> dict[int, list[str]]:
        """Report no resource managers, which only backups and new disks need."""
        return {}

    def sample_link(self, peer: int) -> None:
        """Report no counters, so that the driver neither probes nor reopens a link."""

    def probe_link(self, peer: int, full_size: bool = False, answered: Callable[[], None] | None = None) -> None:
        raise AssertionError("a link without counters is not probed")

    def test_link(self, peer: int, passed: Callable[[], None]) -> None:
        raise AssertionError("a link without counters does not stall")

    def reopen_link(self, peer: int, reason: str) -> None:
        raise AssertionError("a link without counters does not stall")

    def redial(self, peer: int) -> None:
        """Ignore the request to dial. In a replay, only the trace opens and closes peer connections."""

    def set_members(self, members: tuple[MemberLine, ...]) -> None:
        """Ignore the new member list. In a replay, only the trace opens and closes peer connections."""

    # --- trace events ------------------------------------------------------------------------

    def start(self) -> None:
        """Start the driver from the log on disk."""
        raise_if_failed(Deferred.fromCoroutine(self.driver.start(None, [self.disk.durable.entries])))

    def finish_turn(self) -> None:
        """Run the calls that were scheduled for the end of the reactor turn."""
        self._time.run(self._time.seconds())

    def tick(self) -> None:
        """Advance the node's time to its next tick."""
        self._time.run(self._time.seconds() + TICK_S)

    def on_sync(self) -> None:
        """Complete the pending disk operations."""
        self.disk.sync()

    def on_up(self, peer: int) -> None:
        """Open the link to a peer, if the peer is running."""
        other = self._world.nodes[peer]
        if other is not None:
            self.driver.peers.peer_up(peer, other.driver.peers.identity())

    def on_down(self, peer: int) -> None:
        """Close the link to a peer."""
        self.driver.peers.peer_down(peer, "the connection ended")

    def on_silence(self, *silent: int) -> None:
        """Advance time while the peers in ``silent`` send nothing, until the node's role changes or all timeouts
        expire.
        """
        replica = self.driver.replica
        others = [peer for peer in replica.context.others if peer not in silent]

        def tick() -> None:
            self.tick()
            for peer in others:
                self.driver.peers.received(peer, STALE_REPLY)
                self.finish_turn()

        quiet_time(tick, lambda: replica.mastership.role, self._scope.nodes)

    def on_beat(self) -> None:
        """Advance time to the next heartbeat."""
        beats = self.driver.replica._ticks // 2  # an omitted tick is counted only at the next input
        self.tick()
        if self.driver.replica._ticks // 2 == beats:
            self.tick()

    def on_wake(self) -> None:
        """Freeze the node for a long time, then resume it."""
        self.clock.freeze()
        self._time.run(self._time.seconds() + TICK_S + FROZEN_S)
        self.clock.thaw()

    def on_submit(self, number: int) -> None:
        """Submit one of the scope's predefined transactions. ``number`` is its position in the list, starting at 1."""
        submission = self._scope.submissions[number - 1]
        response = self.driver.submit("recorder", submission.payload, submission.mode, submission.timeout_s)
        response.addBoth(self._on_answer, submission)

    def _on_answer(self, answer: Committed | Failure, submission: ScopeSubmission) -> None:
        if isinstance(answer, Committed):
            self.notes.append(ClientResult((submission.payload,), answer.seq))
        elif answer.check(Aborted, NoQuorum, Overloaded):
            self.notes.append(ClientResult((submission.payload,), None))

    def on_leave(self, holdable: int) -> None:
        """Make this node announce an absence, as if a VM change were imminent."""
        policy = requested_policy(self.node_id in self._copied)
        self.driver.absences.begin(self._scope.kind, FAR_S, holdable=bool(holdable), policy=policy)

    def on_end(self, change_id: int) -> None:
        """End this node's announced absence."""
        self.driver.absences.end(change_id)

    def on_move(self, to: int) -> None:
        """Request a handover to node ``to``."""
        moved: Deferred[None] = self.driver.move_master(to)
        moved.addErrback(lambda failure: failure.trap(Unsafe, NoQuorum))

    def on_change(self, what: str, member: int) -> None:
        """Request a membership change."""
        changed: Deferred[None] = self.driver.change_member(change_of(what, member))
        changed.addErrback(lambda failure: failure.trap(Unsafe, NoQuorum))

    def local(self) -> Local:
        """Return the node's local state for the invariant checks."""
        pending = tuple(operation for operation, _ in self.disk.pending)
        facts = facts_of(self.driver.replica, self.disk.durable, pending)
        return Local(self.node_id, (), self.disk.durable, pending, facts)


class Replay:
    """A cluster of production node drivers that executes the events of a model checker trace."""

    def __init__(self, scope: Scope) -> None:
        if scope.has_snapshots:
            raise TraceError(
                f"traces of scope {scope.name} cannot be replayed, because drivers take snapshots asynchronously"
            )
        self.scope = scope
        self.packets: dict[Packet, None] = {}
        self.nodes: dict[int, ReplayNode | None] = dict.fromkeys(scope.node_ids)
        self.durable = {node_id: first_disk(node_id) for node_id in scope.node_ids}
        self.settled_disks: dict[int, Durable] = {}
        self._checker = InvariantChecker(scope)
        self._past = Past()

    def locals(self) -> list[Local]:
        """Return every node's local state for the invariant checks."""
        return [
            Local(node_id, None, self.durable[node_id]) if node is None else node.local()
            for node_id, node in self.nodes.items()
        ]

    def do(self, line: TraceLine) -> None:
        """Execute one line of a trace.

        :raises TraceError: if the event is impossible in the current state.
        :raises Violation: if an invariant is violated afterwards.
        """
        if line.event == (SETTLED,):
            self.settled_disks = {local.node_id: local.durable for local in self.locals()}
            return
        was = self.locals()[line.node_id - 1] if line.node_id in self.nodes else None
        if was is None:
            raise TraceError(f"line {line.number}: there is no node {line.node_id}")
        if line.event[0] == "restart":
            self._restart(line)
        elif line.event[0] == "crash":
            self._crash(line)
        elif line.event[0] == "disk":
            self._change_disk(line)
        else:
            self._run_event(line)
        self._check(was, self.nodes[line.node_id])

    def _restart(self, line: TraceLine) -> None:
        if self.nodes[line.node_id] is not None:
            raise TraceError(f"line {line.number}: node {line.node_id} is already running")
        node = ReplayNode(self, line.node_id, self.durable[line.node_id])
        self.nodes[line.node_id] = node
        node.start()
        node.finish_turn()

    def _change_disk(self, line: TraceLine) -> None:
        node_id, how, number = (line.node_id, *line.event[1:])
        another = another_disk(node_id, how, number, self.settled_disks[node_id], self._past.lost)
        if another is None:
            raise TraceError(f"line {line.number}: cannot restore the disk of node {node_id}, which was never replaced")
        lost = (*self._past.lost, (node_id, self.durable[node_id]))
        self._past = attrs.evolve(self._past, lost=lost)
        self.durable[node_id] = another

    def _running(self, line: TraceLine) -> ReplayNode:
        node = self.nodes[line.node_id]
        if node is None:
            raise TraceError(f"line {line.number}: node {line.node_id} is down")
        return node

    def _crash(self, line: TraceLine) -> None:
        node = self._running(line)
        self.durable[line.node_id] = node.disk.crash(keeps=bool(line.event[1]))
        node.driver.halt()
        node.clock.kill()
        self.nodes[line.node_id] = None

    def _run_event(self, line: TraceLine) -> None:
        node = self._running(line)
        if line.event[0] == "receives":
            node.driver.peers.received(line.sender, self._message(line))
        else:
            happen: Callable[..., None] | None = getattr(node, f"on_{line.event[0]}", None)
            if happen is None:
                raise TraceError(f"line {line.number}: unknown event {line.event[0]!r}")
            happen(*line.event[1:])
        node.finish_turn()

    def _message(self, line: TraceLine) -> Message:
        found = [
            packet.message
            for packet in self.packets
            if (packet.sender, packet.to) == (line.sender, line.node_id) and message_text(packet.message) == line.text
        ]
        if not found:
            raise TraceError(f"line {line.number}: node {line.sender} has sent no such message to node {line.node_id}")
        return found[-1]

    def _check(self, was: Local, node: ReplayNode | None) -> None:
        if node is None:
            return
        if node.error:
            raise Violation(f"a node stopped with an error: {node.error}")
        notes, now = tuple(node.notes), node.local()
        node.notes.clear()
        self._past = self._checker.alone(self._past, was, now, notes)
        self._checker.together(self._past, was, now, notes, self.locals())


def replay(trace: SavedTrace) -> str:
    """Replay a trace. Return the violation that it causes, or an empty string if there is none.

    :raises TraceError: if the trace does not match the nodes' behaviour.
    """
    world = Replay(trace.scope)
    try:
        for line in trace.lines:
            world.do(line)
    except Violation as violation:
        return str(violation)
    return ""
