"""Runs in which every revert has a sign, so that no node may act unaware of it.

The images are taken on working machines. Some nodes then miss a write, every node that has it stops, and the reverted
nodes start beside those that lack it. The other nodes start last. The signs are these:

* ``absence``: the image was taken during an announced VM snapshot, which a longer VM change may overlap.
* ``power``: as before, but the nodes only lose power during that absence, or during the longer change alone.
* ``generation``: the node sees a new VM generation.
* ``report``: the running nodes receive a report of one member's revert before it resumes.

The cluster must then recover without an operator, and keep every committed entry that any disk still has. The only
excuse is "every copy of a write reverted".
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import takewhile

from tests.simulation.checks.verdict import Exemption
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.faults.lasting_faults import ABSENCE_S
from tests.simulation.faults.reverts import Generations, Reverts, VmSnapshot
from txvbcast.core.base.membership_table import VM_SNAPSHOT
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import COPY, HOOK, OPERATOR
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import Entry

REVERT_SIGNS = ABSENCE, POWER, GENERATION, REPORT = ("absence", "power", "generation", "report")
#: The time within which working machines must complete a step, such as storing an announcement.
STEP_S = 30.0
#: The interval of the polls after which an image may be taken at once. It is below the time of a sync.
PROMPT_S = 0.0002
#: The time for which the reverted nodes run without those that have the write, in heartbeat timeouts.
ALONE_TIMEOUTS = 8


class SignedReverts(Reverts):
    """Reverts one, several or all machines once, with one of ``signs``, and then continues with other faults."""

    def __init__(
        self, injector: FaultInjector, make_twin: Callable[[], Reverts], kinds: Sequence[str], signs: Sequence[str]
    ) -> None:
        super().__init__(injector, make_twin, kinds)
        self._sign = self._random.choice(signs)
        self._absences: list[tuple[int, Absence]] = []

    def run(self, seconds: float) -> None:
        world = self._world
        victims = list(self._take_snapshots())
        world.note(f"revert_sign at node {victims[0]}: {self._sign}")
        if self._sign != POWER:
            self._end_absences()
        lagging = self._write_without_some(victims)
        self._stop(victims, lagging)
        held = self._revert_victims(victims, lagging)
        self._resume_victims(victims)
        for node_id in (*victims, *lagging):
            if node_id in world.serving:
                world.submit(node_id, b"after the revert of %d" % node_id)
        world.run(ALONE_TIMEOUTS * world.config.heartbeat.timeout_s)
        self._repair_all()
        if world.applied[: len(held)] != held:
            raise self._verdict.violation(f"invariant 3: a disk had {len(held)} committed entries, but some are lost")
        if world.clock.seconds() < seconds:
            self._run_rounds(seconds)

    def exemption(self, violation: Violation) -> Exemption | None:
        exemption = super().exemption(violation)
        return exemption if exemption is Exemption.ALL_COPIES_REVERTED else None

    # --- the images ---------------------------------------------------------------------

    def _take_snapshots(self) -> Iterator[int]:
        world, random = self._world, self._random
        self._await(world.settled, "the start of the cluster")
        nodes = list(world.present)
        count = (
            1 if self._sign == REPORT else random.choice([len(nodes), len(nodes) - 1, random.randint(1, len(nodes))])
        )
        is_together = self._sign == POWER or random.random() < 0.5
        for node_id in random.sample(nodes, max(count, 1)):
            if self._sign in (ABSENCE, POWER):
                self._begin_backup(node_id)
            else:
                world.run(random.choice([0.0, 0.002, 0.3]))
            has_memory = self._sign in (GENERATION, REPORT) and random.random() < 0.6
            digest = world.network.digest() if has_memory else None
            self._snapshots[node_id] = VmSnapshot(world.clock.seconds(), world.disks[node_id].backup(), digest)
            world.note(f"vm_snapshot at node {node_id}")
            yield node_id
            if not is_together:
                self._end_absences()

    def _begin_backup(self, node_id: int) -> None:
        """Announce a VM snapshot, alone or beside a longer change, and wait as the freeze hook does."""
        world, random = self._world, self._random
        orders = [[VM_SNAPSHOT], [VM_SNAPSHOT, "migrate_out"], ["migrate_out", VM_SNAPSHOT]]
        for kind in random.choice([*orders, ["migrate_out"]] if self._sign == POWER else orders):
            asked = random.choice([node_id, node_id, random.choice(list(world.present))])
            policy = random.choice([OPERATOR, HOOK, COPY])
            expected_s = ABSENCE_S / 2 if kind == VM_SNAPSHOT else ABSENCE_S
            world.note(f"announced at node {node_id}: {kind}, through node {asked}")
            notice = Notice(kind, {}, kind, False, 0.0, node_id, expected_s, policy=policy)
            self._absences.append((asked, world.nodes[asked].driver.absences.hold(notice)))
            self._await(partial(self._has_change, node_id, kind), f"the announcement for node {node_id}", PROMPT_S)
        status = world.nodes[node_id].driver.status
        self._await(lambda: not status()["vm_snapshot_pending"], f"the log of node {node_id}", PROMPT_S)
        world.run(random.choice([0.0, 0.0, 0.3, 3.0]))  # the longest may compact that entry

    def _has_change(self, node_id: int, kind: str) -> bool:
        changes = self._world.nodes[node_id].driver.replica.changes
        return any(each.notice.kind == kind for each in changes.in_progress.values())

    def _end_absences(self) -> None:
        for _, absence in self._absences:
            absence.end("done")
        self._absences.clear()
        self._await(self._world.settled, "the end of the absences")

    def _await(self, condition: Callable[[], bool], what: str, every_s: float = 0.05) -> None:
        world = self._world
        until_s = world.clock.seconds() + STEP_S
        while not condition():
            if world.clock.seconds() > until_s:
                raise self._verdict.violation(f"invariant 15: working machines still wait for {what}")
            world.run(every_s)

    # --- the revert ---------------------------------------------------------------------

    def _write_without_some(self, victims: list[int]) -> list[int]:
        """Commit a write that a minority of the nodes misses, and that an intact node has if there is one.

        :returns: that minority, which is down.
        """
        world, random = self._world, self._random
        others = [node_id for node_id in world.present if node_id not in victims]
        count = 0 if self._sign == POWER else min((len(world.present) - 1) // 2, max(len(others) - 1, 0))
        lagging = random.sample(others, count)
        writers = sorted(world.present.keys() - lagging - world.witnesses)
        for node_id in lagging:
            self._change(node_id, {"process": "crashed"})
        self._await(lambda: world.master() in writers, "a master")
        outcome = world.submit(random.choice(writers), b"after the images", timeout_s=STEP_S)
        self._await(lambda: outcome.answer is not None, "a write")
        return lagging

    def _stop(self, victims: list[int], lagging: list[int]) -> None:
        """Stop the victims, and then the nodes with evidence of the revert. Those that lack the write start again."""
        world = self._world
        for asked, absence in self._absences:
            if asked != absence.member and (asked not in victims or absence.member not in victims):
                self._change(asked, {"process": "crashed"})  # otherwise its announcement would outlast the run
        for node_id in victims:
            self._change(node_id, {"process": "crashed" if self._sign == POWER else "suspended"})
        world.run(0.3)
        if lagging or self._sign != REPORT:  # a report needs a running node
            for node_id in sorted(world.present.keys() - victims - set(lagging)):
                self._change(node_id, {"process": "crashed"})
        for node_id in lagging:
            self._change(node_id, {"process": "running"})
        world.run(0.3)

    def _revert_victims(self, victims: list[int], lagging: list[int]) -> list[Entry]:
        """Put the images back, and return the committed entries that some disk still has."""
        world, self._may_fork = self._world, True
        if self._sign == POWER:
            self._verdict.reverted.update(victims)
            return list(world.applied)
        if self._sign == REPORT:
            world.reverted_disks.add(world.disks[victims[0]].disk_id)
            for node in world.present.values():
                if node.able:
                    node.driver.report_revert(victims[0], "the hypervisor has reported it")
        for node_id in victims:
            self._restore(node_id, has_generation=self._sign == GENERATION)
        held = max(map(self._held_entries, world.present), key=len)
        self._note_losses(is_detected=True)
        return held

    def _held_entries(self, node_id: int) -> list[Entry]:
        """Return the committed entries on a disk, without those that a reverted master drops."""
        world, node = self._world, self._world.nodes[node_id]
        dropped = node.driver.replica.journal.tentative if node.running else range(0)
        pairs = zip(world.applied, world.disks[node_id].entries, strict=False)
        return [ours for ours, _ in takewhile(lambda pair: pair[0] == pair[1] and pair[0].seq not in dropped, pairs)]

    def _resume_victims(self, victims: list[int]) -> None:
        world, random = self._world, self._random
        for node_id in random.sample(victims, len(victims)):
            image = world.nodes[node_id]
            if self._sign == GENERATION and image.running:
                image.deliver(Generations.report, image)
            self._change(node_id, {"process": "running"})
            world.run(random.choice([0.0, 0.02, 2.0]))
