"""Invariant 25: while faults persist, a quorum that runs and is connected commits, if one of its members can lead.

The other faults of the simulator end by themselves, which hides a cluster that only waits for their end.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from txvbcast.core.membership_table import is_quorum
from txvbcast.node.absence.deferrable_changes import Absence, Notice
from txvbcast.sim.faults import QUEUED_S, FaultInjector
from txvbcast.sim.network import PACKET_BYTES
from txvbcast.sim.violations import Violation
from txvbcast.sim.world import World
from txvbcast.wire.messages import Mode

#: The heartbeat timeouts that a cluster gets to recover from several faults at once, and then to commit a transaction.
RECOVERY_TIMEOUTS = 10
COMMIT_TIMEOUTS = 3


def check_quorum_commits(world: World) -> None:
    """Let the cluster recover from its current faults, and then require a commit through each unimpaired node.

    :raises Violation: if those nodes are a quorum that has a possible master, but a transaction does not commit.
    """
    network, timeout_s = world.network, world.config.heartbeat.timeout_s
    impaired = network.without_tcp | network.small_mtu
    connected = {node_id for node_id, node in world.present.items() if node.able} - impaired
    serving = sorted(connected - world.witnesses)
    for _ in range(RECOVERY_TIMEOUTS):
        for node_id in serving:  # a path that drops large packets looks healthy until one is sent
            world.submit(node_id, _payload(world))
        world.run(timeout_s)
    journals = [world.nodes[node_id].driver.replica.journal for node_id in connected]
    if not serving:
        return
    voters = max(journals, key=lambda journal: (journal.log_epoch, journal.tail)).table.voters
    if not is_quorum(voters, connected) or set(voters).isdisjoint(serving):
        return
    outcomes = [world.submit(node_id, _payload(world), mode) for node_id in serving for mode in Mode]
    world.run(COMMIT_TIMEOUTS * timeout_s)
    for outcome in outcomes:
        if outcome.kind != "committed":
            raise Violation(
                f"invariant 25: a {outcome.mode.value} transaction that node {outcome.node_id} received at "
                f"{outcome.began_s:.3f} s has not committed ({outcome.answer or 'no result'}), although nodes "
                f"{sorted(connected)} are a running and connected quorum of {list(voters)}; {world.describe()}"
            )


def _payload(world: World) -> bytes:
    return (b"progress %d" % len(world.outcomes)).ljust(PACKET_BYTES)


class LastingFaults:
    """Begins and ends a few faults at a time, and checks the cluster's progress after each such round."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._repairs: dict[int, Callable[[], None]] = {}
        self._absences: dict[int, Absence] = {}

    def run(self, seconds: float) -> None:
        """Run rounds until the virtual time ``seconds``."""
        world, random = self._world, self._injector.random
        world.run_until(world.settled, seconds, "the start of the cluster", every_s=0.05)
        while world.clock.seconds() < seconds:
            for _ in range(random.randint(1, 4)):
                node_id = random.choice([*world.nodes, *self._repairs, world.master() or 1])
                kind, act = random.choice(self._choices(node_id))
                world.note(f"{kind} at node {node_id}")
                act(node_id)
                world.run(random.choice([0.0, 0.002, 0.02, 0.3, 1.0]))
            check_quorum_commits(world)

    def _choices(self, node_id: int) -> list[tuple[str, Callable[[int], None]]]:
        if node_id in self._repairs:
            return [("repaired", lambda node_id: self._repairs.pop(node_id)())]
        absence = ("returned", self._return) if node_id in self._absences else ("announced", self._announce)
        return [
            *[absence] * 4,
            *[("frozen", self._freeze)] * 3,
            ("evacuated", self._evacuate),
            ("crashed", self._crash),
            ("connections_dropped", self._injector.drop_connections),
            ("tcp_blocked", self._block_tcp),
            ("small_mtu", self._drop_large_packets),
        ]

    def _announce(self, node_id: int) -> None:
        draw = self._injector.draw_trait
        notice = Notice("migrate_out", {}, "operator", False, expected_s=QUEUED_S, keep_vote=draw(), copying=draw())
        self._absences[node_id] = self._world.nodes[node_id].driver.absences.hold(notice)

    def _evacuate(self, node_id: int) -> None:
        for each in self._world.nodes:
            if self._injector.able(each) and each not in self._absences:
                self._announce(each)

    def _return(self, node_id: int) -> None:
        self._absences.pop(node_id).end("done")

    def _freeze(self, node_id: int) -> None:
        self._world.freeze(node_id, self._injector.pauses_lose_packets)
        self._repairs[node_id] = partial(self._world.thaw, node_id, self._injector.random.random() < 0.5)

    def _crash(self, node_id: int) -> None:
        self._absences.pop(node_id, None)
        self._world.crash(node_id, self._injector.random.random())
        self._repairs[node_id] = partial(self._world.restart, node_id)

    def _block_tcp(self, node_id: int) -> None:
        self._injector.block_tcp(node_id)
        self._repairs[node_id] = partial(self._world.network.without_tcp.discard, node_id)

    def _drop_large_packets(self, node_id: int) -> None:
        self._injector.drop_large_packets(node_id)
        self._repairs[node_id] = partial(self._world.network.small_mtu.discard, node_id)
