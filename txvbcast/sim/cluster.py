"""A simulated cluster, which runs the production protocol code with virtual time, a simulated network and disks."""

import itertools
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txvbcast.config import Address, LeasesConfig, MemberConfig, ProtocolConfig
from txvbcast.config.addresses import parse_address
from txvbcast.errors import Committed, OutcomeUnknown
from txvbcast.events import Event
from txvbcast.interfaces import IResourceManager, Tx
from txvbcast.node.managers.dedup import DEDUP_LIMITS
from txvbcast.sim.base.callbacks import Callbacks
from txvbcast.sim.base.clock import SimClock
from txvbcast.sim.base.network import Conditions, SimNetwork
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.base.recorder import Recorder
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import count_upto
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK, ChangeMember, Entry, MemberChange, Mode, Role


class Cluster:
    """A simulated cluster with its network, disks and clients, determined by one seed. :meth:`start` starts it.

    :param observers: the callbacks to notify of every event.
    :param disk_s: the minimum and maximum duration of a sync. A write takes as many syncs as in the real store.
    :param vote_delay: returns how long a resource manager takes to vote. None makes it vote immediately.
    :param witnesses: the IDs of the witness nodes.
    :ivar stored_log: the log that an earlier release has left on all disks, if any.
    :ivar make_recorder: creates the resource manager that records a node's applied transactions.
    :ivar further_managers: creates the resource managers that each node has in addition to the one that records applied
        transactions.
    :ivar omitted_managers: the names of those further managers that a node's configuration omits at its next start.
    :ivar witness_managers: creates the resource managers of each witness.
    :ivar refuse: returns the reason why a node votes against a transaction, or an empty string to accept it.
    :ivar entropy: the nodes' source of randomness, which no revert restores.
    :ivar disk_factor: the current slowdown factor of each node's disk.
    :ivar stalled_disks: the nodes whose disk completes no operation.
    :ivar leases_config: the lease settings of the nodes that start from now on.
    :ivar hold_levels: the ``hold_level`` with which a node starts from now on, by node ID.
    :ivar dedup_limits: the limits of the deduplication tables. Set them before any node starts, as in an observer's
        ``on_world``.
    :ivar began_unix_s: the wall-clock time at virtual time 0. The default is too early for a recovery to use it.
    :ivar exemptions: how often each limit of the product has excused the cluster in a verdict.
    :ivar checks_due: how often each check that can be skipped was due.
    :ivar checks_skipped: how often it was skipped.
    :ivar given_up: the members whose disk an operator has declared lost.
    :ivar lost_disks: the nodes' former disks, as they were when they were replaced.
    :ivar reverted_disks: the IDs of the disks that were replaced by an earlier copy of themselves.
    :ivar falsely_aborted: the committed flights that a reverted node has aborted before it knew of its revert.
    :ivar removed: the nodes that exited after learning of their removal.
    :ivar lossy: whether disks may silently lose committed entries, so that logs can diverge.
    :ivar quarantined: the nodes that stopped because their log diverged, each with its error message.
    :ivar applied: the committed log. Each entry comes from the first node that applied it.
    """

    node_class: type[SimNode] = SimNode

    def __init__(
        self,
        observers: Callbacks,
        seed: int,
        nodes: int,
        conditions: Conditions,
        disk_s: tuple[float, float],
        config: ProtocolConfig | None,
        vote_delay: Callable[[], float] | None,
        witnesses: frozenset[int],
    ) -> None:
        self.clock = SimClock()
        self.began_unix_s = 0.0
        self.witnesses = witnesses
        self.observers = observers
        self.network = SimNetwork(self.clock, Random(f"network {seed}"), conditions, observers.of("on_delivery"))
        self.vote_delay = vote_delay
        self._disk_random = Random(f"disk {seed}")
        self.entropy = Random(f"entropy {seed}")
        self._disk_s = disk_s
        members = tuple(MemberConfig(k, f"node{k}", Address("127.0.0.1", 8400 + k)) for k in range(1, nodes + 1))
        self.config = attrs.evolve(config, members=members) if config else ProtocolConfig(1, members)
        self.further_managers: Callable[[], Sequence[IResourceManager]] = tuple
        self.omitted_managers: dict[int, set[str]] = {}
        self.witness_managers: Callable[[], Sequence[Any]] = tuple
        self.make_recorder: Callable[[], Recorder] = Recorder
        self.refuse: Callable[[int, Tx], str] = lambda node_id, tx: ""
        self.stored_log: list[Entry] = []
        self.outcomes: list[Outcome] = []
        self.reads: list[ClientRead] = []
        self.events: list[tuple[float, int, Event]] = []
        self.applied: list[Entry] = []
        self.disks = {member.id: Disk(f"{NEW_DISK}{member.id}") for member in members}
        self.disk_factor = dict.fromkeys(self.disks, 1.0)
        self.stalled_disks: set[int] = set()
        self.leases_config = LeasesConfig()
        self.hold_levels: dict[int, int | None] = {}
        self.dedup_limits = DEDUP_LIMITS
        self.exemptions: Counter[str] = Counter()
        self.checks_due: Counter[str] = Counter()
        self.checks_skipped: Counter[str] = Counter()
        self.mean_sync_s = sum(disk_s) / 2
        self.longest_apply_s = 0.0  # of one transaction
        self.given_up: set[int] = set()
        self.lost_disks: list[tuple[int, Disk]] = []
        self.reverted_disks: set[str] = set()
        self.falsely_aborted: set[str] = set()
        self.removed: set[int] = set()
        self.lossy = False
        self.quarantined: list[tuple[int, str]] = []
        self._joined: dict[int, tuple[MemberConfig, ...]] = {}
        self._starts = itertools.count(1)
        self.nodes: dict[int, SimNode] = {}

    def start(self) -> None:
        """Start all nodes, then connect them."""
        for node_id in self.disks:
            self._create(node_id)
        for node in self.nodes.values():
            node.start()
        self.network.start()

    def _create(self, node_id: int) -> SimNode:
        self.disks[node_id].record = self.applied
        node = self.node_class(self, node_id, self.disks[node_id])
        self._add(node)
        self.notify_observers("on_life", node)
        return node

    def _add(self, node: SimNode) -> None:
        self.nodes[node.node_id] = node
        node.driver.events.subscribe(lambda event: self.events.append((self.clock.seconds(), node.node_id, event)))
        self.network.add(node)

    def config_of(self, node_id: int) -> ProtocolConfig:
        """Return a node's configuration. Its member list does not reflect later membership changes."""
        members = self._joined.get(node_id, self.config.members)
        witness, hold_level = node_id in self.witnesses, self.hold_levels.get(node_id, self.config.hold_level)
        return attrs.evolve(self.config, node_id=node_id, members=members, witness=witness, hold_level=hold_level)

    def next_incarnation(self) -> int:
        """Return a unique, increasing number for a node process that is starting."""
        return next(self._starts)

    def disk_delay(self, node_id: int) -> Callable[[], float]:
        """Return a function that picks a random duration for each sync of a node's log store."""
        shortest_s, longest_s = self._disk_s
        return lambda: self._disk_random.uniform(shortest_s, longest_s) * self.disk_factor[node_id]

    def notify_observers(self, what: str, subject: object) -> None:
        """Call the method named ``what`` on the observers, with ``subject`` as its argument."""
        for hook in self.observers.of(what):
            hook(subject)

    def violated(self, violation: Violation) -> None:
        """Raise ``violation`` in a separate call from the virtual clock, so that no Deferred can swallow it."""
        self.clock.post(0.0, _raise, violation)

    def count_check(self, name: str, is_skipped: bool) -> None:
        """Count a check that is due, for the summary of a run."""
        self.checks_due[name] += 1
        self.checks_skipped[name] += is_skipped

    def note(self, fault: str) -> None:
        """Report an injected fault to the observers, as one line of text."""
        self.notify_observers("on_fault", fault)

    # --- time ---------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance virtual time by ``seconds``."""
        self.clock.run(self.clock.seconds() + seconds)

    def run_until(self, condition: Callable[[], bool], within_s: float, what: str, every_s: float = 0.001) -> float:
        """Advance virtual time until ``condition`` holds, checking every ``every_s``. Return the elapsed time.

        :raises AssertionError: if the condition does not hold within ``within_s``.
        """
        began_s = self.clock.seconds()
        until_s = began_s + within_s
        while not condition():
            now_s = self.clock.seconds()
            assert now_s < until_s, f"timed out after {within_s} s waiting for: {what}; {self.describe()}"
            self.clock.run(min(now_s + every_s, until_s))
        return self.clock.seconds() - began_s

    # --- actions--------------------------------------------------------------------------

    def submit(
        self,
        node_id: int,
        payload: bytes,
        mode: Mode = Mode.BROADCAST,
        timeout_s: float = 5.0,
        request_id: str | None = None,
    ) -> Outcome:
        """Submit a transaction on node ``node_id``. The returned outcome is filled in when the node responds."""
        outcome = Outcome(payload, node_id, self.clock.seconds(), mode, request_id)
        self.outcomes.append(outcome)
        self.notify_observers("on_submitted", outcome)

        def on_response(answer: Committed | Failure) -> None:
            outcome.answer = answer.value if isinstance(answer, Failure) else answer
            outcome.ended_s = self.clock.seconds()
            self.clock.post(
                0.0, self.notify_observers, "on_answer", outcome
            )  # so that the Deferred cannot swallow a violation

        deferred: Deferred[Committed] = self.nodes[node_id].driver.submit(
            "recorder", payload, mode, timeout_s, request_id
        )
        deferred.addBoth(on_response)
        return outcome

    def read(self, node_id: int, key: bytes, timeout_s: float = 5.0, by_query: bool = False) -> ClientRead:
        """Start a linearizable read of a register on node ``node_id``.

        :param by_query: whether to query the recorder, instead of looking at it after a read barrier.
        """
        node = self.nodes[node_id]
        read = ClientRead(key, node_id, self.clock.seconds())
        self.reads.append(read)

        def answered(seq: int) -> None:
            read.seq, read.value = seq, node.recorder.registers.get(key)

        def queried(result: bytes) -> None:
            read.seq, read.value = node.driver.applied, msgspec.msgpack.decode(result, type=bytes | None)

        def failed(failure: Failure) -> None:
            read.failed = failure.getErrorMessage()

        def ended(_: None) -> None:
            read.ended_s = self.clock.seconds()
            self.clock.post(0.0, self.notify_observers, "on_read", read)

        if by_query:
            node.driver.query(node.recorder.name, key, True, timeout_s).addCallbacks(queried, failed).addCallback(ended)
        else:
            node.driver.read_barrier(timeout_s).addCallbacks(answered, failed).addCallback(ended)
        return read

    def freeze(self, node_id: int, loses_packets: bool = False) -> None:
        """Pause a node's process like SIGSTOP or, with ``loses_packets``, its whole machine like a hypervisor."""
        self.nodes[node_id].freeze(loses_packets)

    def thaw(self, node_id: int, clock_stood: bool = False) -> None:
        """Resume a frozen node. If ``clock_stood`` is true, its clock was stopped too, as in a hypervisor pause."""
        self.nodes[node_id].thaw(clock_stood)

    def crash(self, node_id: int, keep: float = 0.0) -> None:
        """Kill a node's process. ``keep`` is the fraction of its pending writes that reach the disk."""
        node = self.nodes[node_id]
        node.crash(keep)
        for other in self.nodes:
            if other != node_id:
                self.network.break_link(node_id, other, "the peer is gone")
        self.notify_observers("on_death", node)

    def change_disk(self, node_id: int, disk: Disk) -> None:
        """Replace the disk of a node that is down. The new disk may be one of its former disks."""
        self.lost_disks = [(owner, lost) for owner, lost in self.lost_disks if lost is not disk]
        self.lost_disks.append((node_id, self.disks[node_id]))
        if any(lost.disk_id == disk.disk_id for _, lost in self.lost_disks):
            self.reverted_disks.add(disk.disk_id)
        self.disks[node_id] = disk

    def revert(self, node_id: int, image: Disk | SimNode, stale_links_s: float = 0.0) -> None:
        """Put a machine back to a VM snapshot. The caller then restarts its node or, if it has its memory, thaws it.

        :param image: an earlier copy of the disk, or the same node in an identical cluster at an earlier time.
        :param stale_links_s: the time for which that node takes its former connections for open.
        """
        if self.nodes[node_id].running:
            self.crash(node_id)
        self.change_disk(node_id, image if isinstance(image, Disk) else image.disk)
        self.reverted_disks.add(self.disks[node_id].disk_id)
        if isinstance(image, SimNode):
            image.move_to(self)
            self._add(image)
            for peer in image.driver.replica.context.links:
                self.network.reset_stale_link(image, peer, stale_links_s)
        self.notify_observers("on_revert", node_id)

    def forget_history(self, since_s: float) -> None:
        """Void the commits and responses that a revert of all machines to the time ``since_s`` or later has undone."""
        on_disks = (max(disk.committed, disk.begin) for disk in self.disks.values())
        del self.applied[count_upto(self.applied, max([*on_disks, *(node.driver.applied for node in self.alive)])) :]
        for outcome in self.outcomes:
            if outcome.ended_s >= since_s:
                outcome.answer = OutcomeUnknown("all machines were reverted")
        for read in self.reads:
            if read.ended_s >= since_s:
                read.seq, read.failed = None, "all machines were reverted"
        for hook in self.observers.of("on_history_lost"):
            hook()

    def change_member(self, asked: int, change: ChangeMember) -> Deferred[None]:
        """Request a membership change through node ``asked``. If a member is added, start it afterwards."""
        done = self.nodes[asked].driver.change_member(change)
        if change.what is MemberChange.ADD:
            if change.role is Role.WITNESS:
                self.witnesses |= {change.member}
            done.addCallback(lambda _: self.begin_member(asked, change.member))
        return done

    def begin_member(self, asked: int, node_id: int) -> None:
        """Start the new member ``node_id``, unless it was already started.

        Its configuration gets the member list of node ``asked``.
        """
        if node_id in self.nodes:
            return
        self.configure(node_id, asked)
        self.disks[node_id] = Disk(f"{NEW_DISK}{node_id}")
        self.disk_factor[node_id] = 1.0
        self._create(node_id).start()

    def configure(self, node_id: int, asked: int) -> None:
        """Rewrite a node's configuration with the current member list of the node with ID ``asked``."""
        lines = self.nodes[asked].driver.replica.context.members
        self._joined[node_id] = tuple(MemberConfig(line.id, line.name, parse_address(line.peer)) for line in lines)

    def retire(self, node_id: int) -> None:
        """Terminate a node that has been notified of its removal from the cluster."""
        self.removed.add(node_id)
        self.crash(node_id)

    def quarantine(self, node_id: int, reason: str) -> None:
        """Kill a node whose log has diverged, and give it an empty disk for its next start, as an operator would."""
        self.quarantined.append((node_id, reason))
        self.crash(node_id)
        self.change_disk(node_id, Disk(f"{NEW_DISK}after-quarantine-{len(self.quarantined)}"))

    def stop(self, node_id: int) -> Deferred[None]:
        """Shut a node down cleanly. Return a Deferred that fires when its process may exit."""
        node = self.nodes[node_id]
        self.notify_observers("on_stop", node)
        return node.assembled.stop()

    def restart(self, node_id: int) -> None:
        """Restart a killed node from its disk."""
        self._create(node_id).start()

    # --- inspection--------------------------------------------------------------------

    @property
    def present(self) -> Mapping[int, SimNode]:
        """All nodes that were not removed."""
        return {node_id: node for node_id, node in self.nodes.items() if node_id not in self.removed}

    @property
    def serving(self) -> Mapping[int, SimNode]:
        """The nodes that apply transactions: all except witnesses and removed nodes."""
        return {node_id: node for node_id, node in self.present.items() if node_id not in self.witnesses}

    @property
    def alive(self) -> Sequence[SimNode]:
        """The nodes whose process is alive, including frozen ones."""
        return [node for node in self.nodes.values() if node.running]

    def master(self) -> int:
        """Return the master that all running, unfrozen nodes agree on, or 0 if they disagree."""
        masters = {node.driver.replica.master for node in self.alive if not node.frozen}
        return masters.pop() if len(masters) == 1 else 0

    def settled(self) -> bool:
        """Return whether every node is normal, follows the same master and has applied the same log."""
        return not any(self._unsettled())

    def _unsettled(self) -> Sequence[str]:
        """Return the reasons why the cluster has not settled.

        In a settled cluster, all nodes are normal, follow the same master and have applied the same entries.
        """
        replicas = {node.node_id: node.driver.replica for node in self.alive}
        found = [f"node {node_id} is not running" for node_id in self.present if node_id not in replicas]
        if not self.master():
            found.append("the nodes do not agree on a master")
        found += [f"node {node.node_id} has an apply backlog" for node in self.alive if node.driver.backlog.is_active]
        applied = {replica.journal.dispatched for replica in replicas.values()}
        if len(applied) > 1:
            found.append(f"the nodes have applied different lengths of the log: {sorted(applied)}")
        for node_id, replica in replicas.items():
            journal = replica.journal
            if not replica.own.is_normal:
                found.append(f"node {node_id} is {replica.own.state.value}")
            if node_id in journal.table.removed:
                found.append(f"node {node_id} was removed and is still running")
            if not journal.dispatched == journal.tail == journal.stored:
                found.append(f"node {node_id} has entries that are not stored, committed and applied")
            for peer, seen in replica.peers.items():
                if seen.core.standing.value != "normal":
                    found.append(f"node {node_id} sees node {peer} as {seen.core.standing.value}")
        return found

    def waiting_for(self) -> Sequence[str]:
        """Describe all work in progress, such as catch-up or unanswered requests. An idle cluster has none."""
        found = list(self._unsettled())
        busy = [node.node_id for node in self.alive if not node.driver.resource_managers.databases.is_idle]
        found += [f"node {node_id} waits for a database" for node_id in busy]
        waiting = [outcome.payload for outcome in self.outcomes if outcome.answer is None]
        if waiting:
            found.append(f"{len(waiting)} clients are waiting for a response, starting with {waiting[0]!r}")
        reading = sum(read.seq is None and not read.failed for read in self.reads)
        if reading:
            found.append(f"{reading} reads are waiting for a response")
        for node in self.alive:
            if node.driver.replica.membership.requests:
                found.append(f"a membership change is pending on node {node.node_id}")
            if node.recorder.prepared:
                found.append(f"node {node.node_id} still holds {next(iter(node.recorder.prepared))}")
            pending = node.driver.replica.coordinator.pending
            if pending:  # includes transactions whose client already got a response from another node
                found.append(f"{pending} transactions are pending on node {node.node_id}")
        return found

    def quiet(self) -> bool:
        """Return whether the cluster is idle: all nodes are normal and caught up, and no request or transaction is
        pending.
        """
        return not self.waiting_for()

    def logs(self) -> dict[int, list[Entry]]:
        """Return the log entries on each node's disk."""
        return {node_id: list(self.disks[node_id].entries) for node_id in self.present}

    def describe(self) -> str:
        """Describe the pending work and each node's state, for a failure message."""
        lines = [f"pending: {'; '.join(self.waiting_for()) or 'nothing'}"]
        for node in self.nodes.values():
            replica = node.driver.replica
            journal = replica.journal
            lines.append(
                f"node {node.node_id}{'' if node.running else ' dead'}{' frozen' if node.frozen else ''}: "
                f"{replica.own.state.value}/{replica.mastership.role.value} master {replica.master} epoch "
                f"{journal.log_epoch}/{journal.promised} tail {journal.tail} stored {journal.stored} "
                f"committed {journal.committed} applied {journal.dispatched} "
                f"sees {[(k, p.core.standing.value) for k, p in replica.peers.items()]}"
            )
        return "\n".join(lines)


def _raise(violation: Violation) -> None:
    raise violation
