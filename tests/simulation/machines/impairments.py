"""The machines under a simulated cluster, whose processes, CPUs, disks and links can be impaired for any time."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import attrs

from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode


@attrs.frozen
class Cycle:
    """A part of a machine that stops for ``stop_s`` seconds and then works for ``run_s``, repeatedly.

    :ivar is_charged: whether the stops of a CPU count as the process's CPU time, as under a hypervisor's throttle.
    """

    stop_s: float = 0.0
    run_s: float = 0.0
    is_charged: bool = False


@attrs.frozen
class MachineFaults:
    """The faults of one machine. The defaults describe a healthy one.

    :ivar process: ``frozen`` is a pause, ``suspended`` one that stops the clock too, and ``stopped`` a clean shutdown.
    :ivar sync_s: the mean duration of a sync, or 0 for the cluster's usual one.
    :ivar delay_s: the extra delay of each packet to or from the machine.
    :ivar cut_from: a machine with which it exchanges no packets, or 0.
    :ivar deaf_to: a machine whose packets it does not receive, although its own arrive there, or 0.
    """

    process: Literal["running", "frozen", "suspended", "crashed", "stopped"] = "running"
    cpu_stalls: Cycle = Cycle()
    sync_s: float = 0.0
    disk_stalls: Cycle = Cycle()
    disk_hangs: bool = False
    delay_s: float = 0.0
    link_stalls: Cycle = Cycle()
    links: Literal["working", "isolated", "tcp_blocked", "small_mtu"] = "working"
    cut_from: int = 0
    deaf_to: int = 0
    udp_blocked: bool = False

    @property
    def is_connected(self) -> bool:
        """Whether the process runs and its links work, however slowly."""
        return self.process == "running" and self.links == "working"

    @property
    def latency_s(self) -> float:
        """The longest time that the CPU and the links add to a round trip."""
        return self.cpu_stalls.stop_s + self.link_stalls.stop_s + 2 * self.delay_s

    @property
    def slowness_s(self) -> float:
        """The longest time that the faults add to a round trip with one sync."""
        return self.latency_s + self.sync_s + self.disk_stalls.stop_s

    def between_stops(self, run_s: float) -> MachineFaults:
        """Return these faults without the stalls of the CPU and the links that are at least ``run_s`` apart."""
        cpu, links = (each if each.run_s < run_s else Cycle() for each in (self.cpu_stalls, self.link_stalls))
        return attrs.evolve(self, cpu_stalls=cpu, link_stalls=links)

    def active(self) -> dict[str, Any]:
        """Return the fields that differ from those of a healthy machine."""
        return attrs.asdict(self, recurse=False, filter=lambda field, value: value != field.default)


class Machines:
    """Imposes each machine's faults on a cluster. It draws nothing, so the same changes can be replayed on another.

    :param pauses_lose_packets: whether a pause stops a node's whole machine, and not only its process.
    :ivar history: the time of each change, and a function that repeats it on other machines.
    :ivar resumes_s: when the latest stall of each machine's CPU or links ends.
    """

    def __init__(self, world: Cluster, pauses_lose_packets: bool = False) -> None:
        self.faults = dict.fromkeys(world.nodes, MachineFaults())
        self._world = world
        self.pauses_lose_packets = pauses_lose_packets
        self.history: list[tuple[float, Callable[[Machines], None]]] = []
        self.resumes_s = dict.fromkeys(world.nodes, 0.0)

    def change(self, node_id: int, **changes: Any) -> None:
        """Change fields of a machine's :class:`MachineFaults`."""
        world, before = self._world, self.faults[node_id]
        self.history.append((world.clock.seconds(), lambda other: other.change(node_id, **changes)))
        faults = self.faults[node_id] = attrs.evolve(before, **changes)
        if faults.process != before.process:
            self._change_process(node_id, before.process, faults.process)
        world.disk_factor[node_id] = faults.sync_s / world.mean_sync_s or 1.0
        if faults.disk_hangs != before.disk_hangs:
            self._stall_disk(node_id, False)
        self._change_links(node_id)
        stalls = {"cpu_stalls": self._stall_cpu, "disk_stalls": self._stall_disk, "link_stalls": self._stall_links}
        for name, stall in stalls.items():
            if (cycle := getattr(faults, name)) != getattr(before, name):
                self._repeat(node_id, name, cycle, partial(stall, node_id), is_stopped=cycle.stop_s > 0)

    def on_members_changed(self) -> None:
        """Add healthy machines for the nodes that have joined, and drop those of removed nodes."""
        self.faults = {node_id: self.faults.get(node_id, MachineFaults()) for node_id in self._world.present}
        self.resumes_s = {node_id: self.resumes_s.get(node_id, 0.0) for node_id in self.faults}

    def repair(self, node_id: int) -> None:
        """End all faults of a machine."""
        self.change(node_id, **attrs.asdict(MachineFaults(), recurse=False))

    def drop_flow(self, sender: int, to: int) -> None:
        """Silently drop one direction of an established connection."""
        self.history.append((self._world.clock.seconds(), lambda other: other.drop_flow(sender, to)))
        self._world.network.drop_flow(sender, to)

    def move_master(self, to: int) -> None:
        """Request a handover as an operator does, whether or not it is possible."""
        self.history.append((self._world.clock.seconds(), lambda other: other.move_master(to)))
        node = self._world.nodes[to]
        node.deliver(lambda: node.driver.move_master(to).addErrback(lambda _: None))

    def connected(self) -> set[int]:
        """Return the machines that run and have working links, apart from cuts between two machines."""
        return {node_id for node_id, faults in self.faults.items() if faults.is_connected}

    def is_cut(self, sender: int, to: int) -> bool:
        """Return whether all packets from one machine to another are dropped."""
        own, theirs = self.faults[sender], self.faults[to]
        is_isolated = "isolated" in (own.links, theirs.links)
        return sender != to and (is_isolated or to == own.cut_from or sender in (theirs.cut_from, theirs.deaf_to))

    def reached(self, node_id: int, among: set[int]) -> set[int]:
        """Return those of the machines ``among`` from which no cut separates a machine, in either direction."""
        return {k for k in among if not self.is_cut(node_id, k) and not self.is_cut(k, node_id)}

    def cut_nodes(self) -> set[int]:
        """Return the connected machines that a cut separates from another such machine."""
        connected = self.connected()
        return {node_id for node_id in connected if self.reached(node_id, connected) != connected}

    def describe(self) -> str:
        """Describe the current faults, for a failure message."""
        return "; ".join(f"node {k} has {faults.active() or 'no fault'}" for k, faults in self.faults.items())

    def _change_process(self, node_id: int, before: str, after: str) -> None:
        world, node = self._world, self._world.nodes[node_id]
        if after == "crashed" or before == "stopped":
            self._kill(node)
        if after == "crashed":
            return
        if not node.running:
            world.restart(node_id)
        elif node.frozen:
            node.thaw(clock_stood=before == "suspended")
            node.disk_clock.resume()
        if after == "stopped":
            world.stop(node_id).addCallback(lambda _, node: self._kill(node), world.nodes[node_id])
        elif after != "running":
            world.freeze(node_id, self.pauses_lose_packets)

    def _kill(self, node: SimNode) -> None:
        if node.running:
            self._world.crash(node.node_id, keep=0.5)

    def _change_links(self, node_id: int) -> None:
        network, own = self._world.network, self.faults[node_id]
        for hosts, name in ((network.without_tcp, "tcp_blocked"), (network.small_mtu, "small_mtu")):
            (hosts.add if own.links == name else hosts.discard)(node_id)
        (network.without_udp.add if own.udp_blocked else network.without_udp.discard)(node_id)
        is_throttled = own.process == "running" and own.cpu_stalls.stop_s > 0
        (network.throttled.add if is_throttled else network.throttled.discard)(node_id)
        for other in self.faults.keys() - {node_id}:
            theirs = self.faults[other]
            for pair in ((node_id, other), (other, node_id)):
                network.slow_s[pair] = max(own.delay_s, theirs.delay_s)
                (network.cut.add if self.is_cut(*pair) else network.cut.discard)(pair)
                if own.links == "tcp_blocked":
                    network.drop_flow(*pair)

    def _repeat(self, node_id: int, name: str, cycle: Cycle, stall: Callable[[bool], None], is_stopped: bool) -> None:
        if node_id in self.faults and getattr(self.faults[node_id], name) == cycle:
            stall(is_stopped)
            if is_stopped and name != "disk_stalls":
                self.resumes_s[node_id] = max(self.resumes_s[node_id], self._world.clock.seconds() + cycle.stop_s)
            if cycle.stop_s:
                delay_s = cycle.stop_s if is_stopped else cycle.run_s
                self._world.clock.post(delay_s, self._repeat, node_id, name, cycle, stall, not is_stopped)

    def _stall_cpu(self, node_id: int, is_stopped: bool) -> None:
        node = self._world.nodes[node_id]
        node.cpu.charge(is_stopped and self.faults[node_id].cpu_stalls.is_charged)
        if self.faults[node_id].process == "running" and node.frozen != is_stopped:
            (node.freeze if is_stopped else node.thaw)()

    def _stall_disk(self, node_id: int, is_stopped: bool) -> None:
        if is_stopped or self.faults[node_id].disk_hangs:
            self._world.stalled_disks.add(node_id)
        else:
            self._world.stalled_disks.discard(node_id)
            if self.faults[node_id].process != "suspended":  # its clock is rolled back when it resumes
                self._world.nodes[node_id].disk_clock.resume()

    def _stall_links(self, node_id: int, is_stopped: bool) -> None:
        until_s = self._world.clock.seconds() + self.faults[node_id].link_stalls.stop_s
        for other in self.faults.keys() - {node_id} if is_stopped else ():
            self._world.network.clog(node_id, other, until_s)
