"""Runs in which machines are reverted to VM snapshots while other faults last, and invariant 35.

Most VM snapshots are taken while the reverted nodes, the others, or all are absent. Some reverted nodes run before
their network does.

The image of a node's memory is the same node in an identical run, which is replayed up to the moment of the snapshot.

These runs have only the verdict, the checks of agreement, outcomes, reads and leases, and invariants 23 and 33 to 35.
After a detected revert of all machines, the history since the VM snapshots is void, and the rest is checked. Two unsafe
cases can excuse a violation, which ends the run: "every copy of a write reverted", and "a reverted node acted before
evidence reached it". That excuse is limited:

* It covers the invariants that a lost or forked history violates.
* It covers a node that stops, but only if the logs have forked.
* It does not apply if the logs have forked before the VM snapshots.
* With the default quorum settings, it needs two majorities that share only reverted nodes, and a majority that lacks
  something. So it never covers one revert among two or four voters, or a minority's while the others are up to date.
* It ends when a verdict finds that the cluster has recovered with one history.

A reverted node may withdraw a committed flight. That excuses its managers' ``abort`` before ``commit``, but no failure
that it reports to a client. A transaction that is pending in a memory image may commit although it failed before the
revert, so that failure counts as an unknown outcome.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import dropwhile

import attrs

from tests.simulation.checks.agreement import Agreement
from tests.simulation.checks.gaps import Gaps
from tests.simulation.checks.histories import NoFalseAlarm
from tests.simulation.checks.outcomes import check_outcomes
from tests.simulation.checks.reads import ReadCheck
from tests.simulation.checks.reverts import IntactDisks, RepeatedOutcomes, RevertEvidence
from tests.simulation.checks.verdict import Exemption
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.faults.lasting_faults import LastingFaults
from txvbcast.core.base.effects import ChangeOpened, Effect
from txvbcast.core.base.inputs import ChangeBegan, Input
from txvbcast.errors import Aborted, Committed, NoQuorum, OutcomeUnknown, Overloaded
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between, last_seq
from txvbcast.store.memory import Disk
from txvbcast.wire.kv_operations import PutOp, encode_command
from txvbcast.wire.messages import INT64_MAX

#: The invariants that a lost or forked history violates: agreement, outcomes, reads and the managers' calls.
HISTORY_INVARIANTS = frozenset({1, 3, 5, 16, 18, 21, 23})
#: The fraction of reverts with a new VM generation. Without one, a revert of all machines is rarely noticed.
GENERATION_SHARE, GENERATION_SHARE_OF_ALL = 0.5, 0.8
#: The fraction of reverted machines that run for a while before their network does.
OFFLINE_SHARE = 0.3
_REPEATED_REQUEST = encode_command(PutOp(b"lock", b"local client"))


@attrs.frozen
class VmSnapshot:
    """The saved state of one machine.

    :ivar digest: the digest of the run's traffic, by which a replay is verified, or None if the memory is not saved.
    """

    taken_s: float
    disk: Disk
    digest: str | None


class Generations(SimObserver):
    """Reports a new VM generation as the pause adapter does: again at each start, until the disk has a new ID."""

    def __init__(self) -> None:
        self.changed: set[str] = set()

    def on_life(self, node: SimNode) -> None:
        if node.disk.disk_id in self.changed:
            node.clock.callLater(0.0, self.report, node)

    @staticmethod
    def report(node: SimNode) -> None:
        """Tell a node that its VM was restored."""
        node.sink.paused(0.0, "the VM generation has changed", loaded=True)


class ForgottenAbsences(SimObserver):
    """Ends an absence that a reverted node has adopted from the log. Otherwise it would outlast the run."""

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is ChangeOpened and type(event) is not ChangeBegan:
                node.clock.callLater(0.1, self._end, node, effect.change_id)

    @staticmethod
    def _end(node: SimNode, change_id: int) -> None:
        if change_id in node.driver.replica.changes.in_progress:
            node.driver.absences.end(change_id, "done")


class Reverts(LastingFaults):
    """Takes VM snapshots of one, several or all machines, reverts to them once or twice, and judges the cluster.

    The cluster must be lossy, because most checks of a node's steps assume that its disk forgets nothing.

    :param make_twin: creates an identical run that has not begun.
    """

    def __init__(self, injector: FaultInjector, make_twin: Callable[[], Reverts], kinds: Sequence[str] = ()) -> None:
        super().__init__(injector, None, kinds)
        self._make_twin = make_twin
        self._snapshots: dict[int, VmSnapshot] = {}
        self._evidence, self._generations = RevertEvidence(), Generations()
        self._repeated = RepeatedOutcomes()
        self._has_lost_all_copies = False
        self._may_fork = False
        checks = (Agreement(), Gaps(), ReadCheck(), NoFalseAlarm(), IntactDisks(), self._evidence, self._repeated)
        self._add_observers(*checks, self._generations)

    def run(self, seconds: float) -> None:
        """Revert the machines, continue with other faults until the virtual time ``seconds``, and end all faults."""
        random = self._random
        for _ in self._take_snapshots():
            pass
        self._after_snapshots()
        for _ in range(random.choice([1, 1, 2])):
            self._impair_for_a_while()
            share = GENERATION_SHARE_OF_ALL if self._reverts_all_voters else GENERATION_SHARE
            self._revert(has_generation=random.random() < share)
            if random.random() < 0.7:
                self._avoid_limits()
                self._judge()
        self._run_rounds(seconds)

    def exemption(self, violation: Violation) -> Exemption | None:
        """Return the limit of the product of which a violation is a consequence, if there is one.

        A revert can only lose or fork the history since the VM snapshots, and only until the cluster has recovered.
        """
        is_consequence = violation.invariant in HISTORY_INVARIANTS or (not violation.invariant and self._has_forked())
        saved_seq = min((each.disk.committed for each in self._snapshots.values()), default=0)
        if not is_consequence or not self._may_fork or self._has_forked(saved_seq):
            return None
        if self._has_lost_all_copies:
            return Exemption.ALL_COPIES_REVERTED
        return Exemption.ACTED_UNAWARE if self._evidence.has_acted_unaware else None

    def _has_forked(self, seq: int = INT64_MAX) -> bool:
        """Return whether a disk has committed another entry than the cluster, up to ``seq`` if that is given."""
        world = self._world
        logs = (between(world.disks[k].entries, 0, world.disks[k].committed) for k in world.present)
        return any(
            ours != theirs for log in logs for ours, theirs in zip(between(world.applied, 0, seq), log, strict=False)
        )

    def _judge(self, choose_writers: Callable[[list[int]], Sequence[int]] = list) -> Exemption | None:
        world, count = self._world, len(self._world.applied)
        exemption = super()._judge(choose_writers)
        has_one_history = all(world.disks[k].entries[:count] == world.applied[:count] for k in world.present)
        if not exemption and not self._verdict.reverted and has_one_history:
            newest = max(world.serving.values(), key=lambda node: node.driver.applied)
            check_outcomes(world.outcomes, newest.recorder.applied)  # while a request that was repeated has an excuse
            self._end_excuses()
        return exemption

    def _end_excuses(self) -> None:
        self._has_lost_all_copies = self._may_fork = False
        self._evidence.on_recovered()

    def _can_reverts_fork(self) -> bool:
        """Return whether the coming reverts could lose a write, even if every quorum is a majority of all voters."""
        world = self._world
        voters = world.present.keys() - self._verdict.learners
        majority = len(voters) // 2 + 1
        if len(voters & self._snapshots.keys()) < 2 * majority - len(voters):
            return False
        disks = {k: world.disks[k] for k in voters}
        promised = max(disk.promised_epoch for disk in disks.values())
        tail = max(last_seq(world.applied), *(world.nodes[k].driver.view.tail for k in voters))
        current = {k for k, disk in disks.items() if (disk.log_epoch, disk.last_seq) >= (promised, tail)}
        return len(voters - (current - self._snapshots.keys())) >= majority

    @property
    def _reverts_all_voters(self) -> bool:
        return self._snapshots.keys() >= self._world.present.keys() - self._verdict.learners

    def _choose_victims(self) -> list[int]:
        return self._draw_machines(is_fatal=self._random.random() < 0.4)

    def _after_snapshots(self) -> None:
        """Change the cluster between the VM snapshots and the first revert. By default, only faults do that."""

    def _impair_for_a_while(self) -> None:
        for _ in range(self._random.randint(1, 3)):
            if self._random.random() < 0.3:
                self._impair_some()
            self._world.run(self._random.choice([0.002, 0.02, 0.3, 1.0, 2.0]))

    def _take_snapshots(self) -> Iterator[int]:
        """Run the cluster up to each VM snapshot, and yield the node's ID at that moment."""
        world, random = self._world, self._random
        self._add_observers(ForgottenAbsences())
        world.run_until(world.settled, 30.0, "the start of the cluster", every_s=0.05)
        victims = self._choose_victims()
        with_memory = random.random() < 0.7
        others = [node_id for node_id in world.present if node_id not in victims]
        absent = random.choice([[], [], victims, victims, others, others, others + victims])
        for node_id in absent if "announced" in self._kinds else ():
            self._announce(node_id)
        self._impair_for_a_while()
        for node_id in victims:
            if node_id in world.serving and world.nodes[node_id].able and random.random() < 0.5:
                world.submit(node_id, b"in the image of %d" % node_id)
            if gap_s := random.choice([0.0, 0.0005, 0.002, 0.3]):
                world.run(gap_s)
            has_memory = with_memory and self._machines.faults[node_id].process in ("running", "frozen", "suspended")
            digest = world.network.digest() if has_memory else None
            self._snapshots[node_id] = VmSnapshot(world.clock.seconds(), world.disks[node_id].backup(), digest)
            world.note(f"vm_snapshot at node {node_id}")
            yield node_id
            self._repeat_request(world.nodes[node_id])

    def _replay(self, node_id: int) -> Reverts | None:
        """Return a run that stands at a node's VM snapshot, or None if there is no image of its memory.

        That includes a run whose course or resource managers a caller's observer has changed.
        """
        digest = self._snapshots[node_id].digest
        if digest is None:
            return None
        twin = self._make_twin()
        next(dropwhile(lambda each: each != node_id, twin._take_snapshots()), None)
        has_all_managers = len(twin._world.nodes[node_id].managers) == len(self._world.nodes[node_id].managers)
        return twin if has_all_managers and twin._world.network.digest() == digest else None

    def _revert(self, has_generation: bool) -> None:
        world, random = self._world, self._random
        for node_id in self._snapshots:
            self._end_absence(node_id)
            self._change(node_id, {"process": random.choice(["suspended", "suspended", "frozen"])})
        if random.random() < 0.3:
            self._exchange_peers()
        world.run(random.choice([0.01, 0.3, 2.0, 6.0]))
        self._may_fork |= self._verdict.may_take_votes or self._can_reverts_fork()
        for node_id in self._snapshots:
            self._restore(node_id, has_generation)
        self._note_losses(is_detected=has_generation)
        self._resume(has_generation)

    def _resume(self, has_generation: bool) -> None:
        world, random = self._world, self._random
        for node_id in random.sample(list(self._snapshots), len(self._snapshots)):
            image = world.nodes[node_id]
            is_offline = random.random() < OFFLINE_SHARE and self._machines.faults[node_id].links == "working"
            if is_offline:
                world.note(f"isolated at node {node_id}")
                self._change(node_id, {"links": "isolated"})
            self._change(node_id, {"process": "running"})
            if has_generation and image.running:
                image.clock.callLater(random.choice([0.0, 0.0, 0.1]), Generations.report, image)
            self._repeat_request(world.nodes[node_id])
            world.run(random.choice([1.0, 3.0] if is_offline else [0.0, 0.02, 1.0]))
            if is_offline:
                self._repair(node_id, "links")

    def _exchange_peers(self) -> None:
        """Stop one of the working machines and repair the others, so that those which know least remain."""
        others = [node_id for node_id in self._world.present if node_id not in self._snapshots]
        working = [node_id for node_id in others if self._machines.faults[node_id].is_connected]
        for node_id in others:
            self._world.note(f"repaired at node {node_id}")
            self._machines.repair(node_id)
        for node_id in working[:1]:
            process = self._random.choice(["frozen", "crashed"])
            self._world.note(f"{process} at node {node_id}")
            self._change(node_id, {"process": process})

    def _restore(self, node_id: int, has_generation: bool) -> None:
        """Put a paused machine back to its VM snapshot. An absence from that time is in progress again."""
        world, twin = self._world, self._replay(node_id)
        kind = "reverted_disk" if twin is None else "reverted_memory"
        world.note(f"{kind}{'_with_generation' if has_generation else ''} at node {node_id}")
        if twin is None:
            world.revert(node_id, self._snapshots[node_id].disk.backup())
        else:
            self._repeated.note_image(twin._world.nodes[node_id], twin._world.outcomes)
            world.revert(node_id, twin._world.nodes[node_id], self._random.choice([0.001, 0.001, 0.05, 1.0]))
            self._void_failures(node_id, twin)
            self._verdict.allowances.note_image(node_id, twin._verdict.allowances)
            if node_id in twin._ends:
                self._ends[node_id] = twin._ends[node_id]
                self._verdict.absent.add(node_id)
                self._verdict.copied.discard(node_id)
        changed = self._generations.changed
        (changed.add if has_generation else changed.discard)(world.disks[node_id].disk_id)
        self._verdict.reverted.add(node_id)

    def _void_failures(self, node_id: int, twin: Reverts) -> None:
        """Treat the failures of the transactions that are pending in a node's image as unknown. It may commit them."""
        pending = {each.payload for each in twin._world.outcomes if each.answer is None}
        for outcome in self._world.outcomes:
            if outcome.node_id == node_id and isinstance(outcome.answer, Aborted | NoQuorum | Overloaded):
                self._world.count_check("failure before a revert", outcome.payload in pending)
                if outcome.payload in pending:
                    outcome.answer = OutcomeUnknown("it is pending again after a revert")

    def _note_losses(self, is_detected: bool) -> None:
        """Record if no disk has the committed log any more. After a revert of all, the cluster begins a new history."""
        world = self._world
        if self._snapshots.keys() == world.present.keys() and is_detected:
            world.forget_history(min(snapshot.taken_s for snapshot in self._snapshots.values()))
        elif not any(map(self._has_committed_log, world.present)):
            self._has_lost_all_copies = True

    def _has_committed_log(self, node_id: int) -> bool:
        """Return whether a disk keeps the committed log. A reverted master drops what it has not committed."""
        world, count = self._world, len(self._world.applied)
        is_image = node_id in self._snapshots and world.nodes[node_id].running
        drops_some = is_image and last_seq(world.applied) in world.nodes[node_id].driver.replica.journal.tentative
        return world.disks[node_id].entries[:count] == world.applied and not drops_some

    def _repeat_request(self, node: SimNode) -> None:
        """Send the same request after the VM snapshot and after each revert, as a client inside that VM would."""
        world, committed = self._world, last_seq(self._world.applied)

        def check(result: object) -> None:
            if isinstance(result, Committed) and result.seq <= committed:
                problem = f"a request to node {node.node_id} received the earlier result at seq {result.seq}"
                world.violated(Violation(f"invariant 35: {problem}"))

        if node.kv_managers:
            node.deliver(lambda: node.driver.submit(node.kv_managers[0].name, _REPEATED_REQUEST).addBoth(check))
