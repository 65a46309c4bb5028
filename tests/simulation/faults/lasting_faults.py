"""Runs in which the faults of machines persist while the cluster is judged.

The other faults of the simulator end by themselves, which hides a cluster that only waits for their end.

CPUs, disks and links stay slow, stalled or stopped. UDP is blocked, or two machines are cut apart in one direction or
both. A write costs as many syncs as in the real store.
"""

from collections.abc import Callable, Sequence
from functools import partial
from itertools import permutations
from typing import Any

import attrs

from tests.simulation.checks.catch_up import INTERRUPTED, NormalIsCurrent, OneSnapshot
from tests.simulation.checks.silent_replay import SilentReplay
from tests.simulation.checks.successors import SuccessorCheck
from tests.simulation.checks.verdict import Exemption, Verdict
from tests.simulation.faults.injection import FaultInjector
from tests.simulation.machines.impairments import Cycle, MachineFaults, Machines
from tests.simulation.machines.scarcity import Resources, Scarcity
from txvbcast.config import QueueConfig
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import between, last_seq

#: The announced duration of an absence, which no run reaches.
ABSENCE_S = 3000.0
#: The range of a fault's magnitude in seconds, as powers of ten.
MAGNITUDES = (-2.5, 1.0)
#: The magnitudes next to the heartbeat timeout, from which half of the faults are drawn.
CRITICAL_MAGNITUDES = (-1.0, 0.0)
#: The part of its time that remains to a run on thin links after the migration with which it begins.
AFTER_MIGRATION = 0.5

#: The fraction of the rounds beyond the product's limits that stay so. The others are repaired until they are within.
HOPELESS_SHARE = 0.25
#: The time for which the faults stay beyond those limits before such a repair.
OUTAGE_S = 2.5
#: The kinds of fault: the fields of a machine's faults, the loss of its connections, and announcements.
KINDS = (*attrs.fields_dict(MachineFaults), "connections_dropped", "announced")


class LastingFaults:
    """Begins and ends a few faults at a time on one, several or all machines, and judges the cluster after each round.

    :param make_control: creates an identical cluster with the given observers, on which the faults can be replayed
        without announcements, or None to omit that comparison.
    :param kinds: the kinds of fault, from :data:`KINDS`. By default, a few are drawn.
    :param resources: the cluster's scarce resources and steady load, if it has any.
    :param is_replayed: whether to compare the gaps in that load's commits with those of a replay.
    """

    def __init__(
        self,
        injector: FaultInjector,
        make_control: Callable[[Sequence[SimObserver]], Cluster] | None,
        kinds: Sequence[str] = (),
        resources: Resources | None = None,
        is_replayed: bool = False,
    ) -> None:
        self._injector = injector
        self._world = injector.world
        self._random = random = injector.random
        self._scarcity = resources.scarcity if resources else Scarcity()
        self._compared = resources if is_replayed else None
        self._kinds = kinds or ("process", "announced", *random.sample(KINDS, random.choice([1, 2, 3, len(KINDS)])))
        self._machines = Machines(self._world, injector.pauses_lose_packets)
        self._verdict = Verdict(self._world, self._machines, self._scarcity)
        self._silence = SilentReplay(self._world, self._machines, make_control) if make_control else None
        self._ends: dict[int, Callable[[], None]] = {}
        self._has_announced = False

    def run(self, seconds: float) -> None:
        """Run rounds until the virtual time ``seconds``, and then end all faults."""
        world, allowances = self._world, self._verdict.allowances
        self._add_observers(NormalIsCurrent(allowances), OneSnapshot(self._machines, allowances))
        self._add_observers(SuccessorCheck(self._machines, self._scarcity.scarce_nodes))
        world.run_until(self._has_started, seconds, "the start of the cluster", every_s=0.05)
        if self._scarcity.bytes_per_s:
            self._run_round([self._migrate])
            seconds = world.clock.seconds() + AFTER_MIGRATION * seconds
        if self._compared:
            self._run_round([lambda: self._announce(world.master() or 1)])
        self._run_rounds(seconds)
        if self._silence and self._compared:
            self._silence.compare_gaps(self._compared)

    def _has_started(self) -> bool:
        """Return whether the cluster has settled. With scarce resources, it may never be idle."""
        views = [node.driver.view for node in self._world.alive]
        is_serving = all(view.is_normal and view.has_quorum for view in views)
        return is_serving if self._scarcity.scarce_nodes else self._world.settled()

    def _add_observers(self, *observers: SimObserver) -> None:
        for observer in observers:
            self._world.observers.add(observer)
            observer.on_world(self._world)

    def _run_round(self, steps: Sequence[Callable[[], None]]) -> Exemption | None:
        world, random, verdict = self._world, self._random, self._verdict
        began_s, first_seq, had_all_votes = world.clock.seconds(), last_seq(world.applied), not verdict.lacking_votes()
        for step in steps:
            step()
            world.run(random.choice([0.0, 0.002, 0.02, 0.3, 1.0]))
        self._avoid_limits()
        silence = self._silence if self._has_announced and not world.config.quorum.last_man_standing else None
        margin_s = silence.margin_s(began_s, verdict.allowances) if silence else 0.0
        exemption = self._judge(lambda nodes: random.choice([nodes, [random.choice(nodes)]]))
        if verdict.may_take_votes and not (had_all_votes and self._has_kept_votes(first_seq)):
            silence = None  # a quorum that has shrunk on request may need a machine that the silent one does not
        is_compared = False
        if silence and exemption is not Exemption.LONG_STOPS:
            silence.add_round(began_s, margin_s)
            is_compared = self._compared is not None
        elif silence and not self._scarcity.scarce_nodes:
            silence.compare_standstill(verdict)
            is_compared = True
        if self._has_announced:
            world.count_check("silent replay", not is_compared)
        return exemption

    def _has_kept_votes(self, first_seq: int) -> bool:
        """Return whether no entry after ``first_seq`` has taken a member's vote."""
        logs = (between(disk.entries, first_seq) for disk in self._world.disks.values())
        return all(entry.standing.voter for log in logs for entry in log if entry.standing)

    def _judge(self, choose_writers: Callable[[list[int]], Sequence[int]] = list) -> Exemption | None:
        return self._verdict.check(choose_writers)

    def _avoid_limits(self) -> None:
        """Usually end faults of machines until the cluster must serve, because an excused round shows little."""
        if self._verdict.limit() and self._active_faults() and self._random.random() >= HOPELESS_SHARE:
            self._world.run(OUTAGE_S)
            while self._verdict.limit() and (active := self._active_faults()):
                node_id, kind = self._random.choice(active)
                self._repair(node_id, kind)

    def _run_rounds(self, seconds: float) -> None:
        world, random = self._world, self._random
        exemption = None
        while world.clock.seconds() < seconds:
            steps = random.choices([self._impair_some, self._repair_some], [3, 1], k=random.randint(1, 3))
            exemption = self._run_round([*steps[1:], self._repair_some] if exemption else steps)
            if exemption is Exemption.OVERLOAD and not self._active_faults():
                break  # no repair ends that
        self._repair_all()

    def _repair_all(self) -> None:
        for node_id in self._world.present:
            self._machines.repair(node_id)
            self._end_absence(node_id)
        self._judge()

    def _migrate(self) -> None:
        """Let a machine with a thin link stutter, pause until it has a large backlog, and return with interruptions."""
        world, random = self._world, self._random
        node_id = random.choice(self._scarcity.scarce_nodes)
        other = random.choice(self._injector.others(node_id))
        if random.random() < 0.9:
            self._announce(node_id)
        world.run(1.0)
        if world.config.queue == QueueConfig():  # otherwise it is to need a snapshot, and a fetch would pin the log
            self._pause("frozen", node_id, random.uniform(0.8, 1.5))
            world.run(random.uniform(0.15, 0.3))
        self._pause("migrated", node_id, random.uniform(8.0, 14.0))
        world.run(random.uniform(0.8, 1.6))
        if random.random() < 0.7:
            self._pause(INTERRUPTED, node_id, random.choice([2.0, 3.0, 4.0, 5.0, 9.0]))
        self._end_absence(node_id)
        if random.random() < 0.15:
            self._pause(INTERRUPTED, other, random.uniform(0.3, 2.0))
        elif random.random() < 0.15:
            world.note(f"{INTERRUPTED} by a handover to node {other}")
            self._machines.move_master(other)

    def _pause(self, kind: str, node_id: int, pause_s: float) -> None:
        self._world.note(f"{kind} at node {node_id} for {pause_s:.1f} s")
        self._change(node_id, {"process": "frozen"})
        self._world.run(pause_s)
        self._change(node_id, {"process": "running"})

    def _draw_machines(self, is_fatal: bool) -> list[int]:
        """Draw the master, another machine, several or all. Most fatal faults spare a majority."""
        random, nodes, master = self._random, list(self._world.present), self._world.master() or 1
        single = [[master if master in nodes else nodes[0]], [random.choice(nodes)]]
        several = [[k for k in nodes if k != master], random.sample(nodes, random.randint(1, len(nodes))), nodes]
        return random.choice(single * (8 if is_fatal else 1) + several)

    def _impair_some(self) -> None:
        random, kind = self._random, self._random.choice(self._kinds)
        magnitude_s = 10 ** random.uniform(*random.choice([MAGNITUDES, CRITICAL_MAGNITUDES]))
        run_s = max(0.01, magnitude_s * 10 ** random.uniform(-1.5, 1.0))
        for node_id in self._draw_machines(is_fatal=kind in ("process", "links", "cut_from", "deaf_to")):
            if kind == "announced":
                self._announce(node_id)
            elif kind == "connections_dropped":
                self._world.note(f"{kind} at node {node_id}")
                self._injector.drop_connections(node_id)
                self._verdict.silent.note_faults([node_id])
                for pair in permutations(self._world.present, 2):
                    if self._world.network.is_dropped(*pair):
                        self._machines.drop_flow(*pair)  # so that a replay has it too
            else:
                value = self._draw_value(
                    node_id, kind, round(magnitude_s * random.uniform(0.9, 1.1), 4), round(run_s, 3)
                )
                self._world.note(f"{value if isinstance(value, str) else kind} at node {node_id}: {value}")
                self._change(node_id, {kind: value})

    def _draw_value(self, node_id: int, kind: str, magnitude_s: float, run_s: float) -> object:
        if kind == "process":
            return self._random.choice(["frozen", "suspended", "crashed", "stopped"])
        if kind == "links":
            return self._random.choice(["isolated", "tcp_blocked", "small_mtu"])
        if kind in ("cut_from", "deaf_to"):
            return self._random.choice([other for other in self._world.present if other != node_id])
        if kind.endswith("_stalls"):
            return Cycle(magnitude_s, run_s)
        return {"disk_hangs": True, "udp_blocked": True, "sync_s": magnitude_s, "delay_s": magnitude_s / 2}[kind]

    def _repair_some(self) -> None:
        """End one kind of fault, on one machine or on all."""
        active = [*self._active_faults(), *((k, "announced") for k in self._ends)]
        if not active:
            return
        one, kind = self._random.choice(active)
        for node_id in [one] if self._random.random() < 0.3 else [k for k, each in active if each == kind]:
            self._repair(node_id, kind)

    def _active_faults(self) -> list[tuple[int, str]]:
        return [(k, kind) for k, faults in self._machines.faults.items() for kind in faults.active()]

    def _repair(self, node_id: int, kind: str) -> None:
        self._world.note(f"repaired at node {node_id}: {kind}")
        if kind == "announced":
            self._end_absence(node_id)
        else:
            self._change(node_id, {kind: getattr(MachineFaults(), kind)})

    def _change(self, node_id: int, changes: dict[str, Any]) -> None:
        self._machines.change(node_id, **changes)
        self._verdict.note_slowness()

    def _announce(self, node_id: int) -> None:
        """Announce an absence as a platform's adapter does or, in a run without traits, as an operator does."""
        node, random = self._world.nodes[node_id], self._random
        if node_id in self._ends or self._machines.faults[node_id].process != "running":
            return
        holdable, copying, name = random.random() < 0.3, random.random() < 0.5, str(self._world.clock.calls)
        self._world.note(f"{'copy' if copying else 'announced'} at node {node_id}")
        if self._injector.has_traits:
            begin = partial(node.sink.begin, hold_s=1.0, copying=copying, during_copies=holdable)
            node.deliver(begin, "migrate_out", {"expected_s": ABSENCE_S}, name, holdable)
            self._ends[node_id] = partial(node.deliver, node.sink.end, name, "done")
        else:
            absences = node.driver.absences
            node.deliver(
                absences.hold,
                Notice("migrate_out", {}, "operator", holdable, 1.0, expected_s=ABSENCE_S, policy=OPERATOR),
            )
            self._ends[node_id] = partial(node.deliver, absences.end_from, None, "operator")
        if not (copying and self._injector.has_traits):
            self._verdict.copied.discard(node_id)
        elif node_id not in self._verdict.returning:
            self._verdict.copied.add(node_id)
        self._verdict.absent.add(node_id)
        self._has_announced = True

    def _end_absence(self, node_id: int) -> None:
        if node_id in self._ends:
            self._ends.pop(node_id)()
            self._verdict.absent.remove(node_id)
            self._verdict.returning.add(node_id)
