"""An in-memory cluster with virtual time, for unit tests of a resource manager."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, Final, cast

import attrs
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.python.failure import Failure

from txvbcast.client.results import is_linearizable
from txvbcast.config import ProtocolConfig, QueueConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.core.replication.compaction import ENTRY_BYTES
from txvbcast.errors import Committed, Unsafe
from txvbcast.node.absence.deferrable_changes import WAIT_S, Absence
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.testing.simulation import ApplicationNode, Simulation
from txvbcast.wire import arguments
from txvbcast.wire.messages import Mode

#: The longest virtual time for which a method waits.
_WAIT_MAX_S: Final = 120.0
#: The virtual time between two checks of a condition.
_POLL_S: Final = 0.01
#: The announced duration of a pause.
_EXPECTED_S: Final = 60.0


class MemoryCluster[M]:
    """A running cluster whose nodes each have an instance of one resource manager.

    The nodes run the production code on a simulated network and simulated disks. Time is virtual, and passes only while
    a method waits. If a node has to stop, as after an exception from ``commit``, that method raises the error. There is
    nothing to clean up afterwards.

    :param make_manager: creates a resource manager, at every start of a node.
    :param nodes: the number of nodes. Their IDs start at 1, and node 1 is the first master. Two nodes run with
        ``quorum.planned_floor: 1``, so that one continues during the other's announced absence.
    :param seed: determines the delays of the network and the disks.
    :param snapshot_every: the approximate number of log entries between snapshots. A node that falls further behind
        receives a snapshot. By default, snapshots are as rare as in production.
    :param directory: for a manager that stores its own state. ``make_manager`` is then called with a new subdirectory
        for each node, and with the same one after a restart.
    :ivar simulation: the simulator behind this cluster, which is not a public API.
    """

    def __init__(
        self,
        make_manager: Callable[..., M],
        nodes: int = 3,
        *,
        seed: int = 0,
        snapshot_every: int | None = None,
        directory: Path | str | None = None,
    ) -> None:
        config = ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1) if nodes == 2 else QuorumConfig())
        if snapshot_every is not None:
            state_bytes = ENTRY_BYTES * _positive("snapshot_every", snapshot_every)
            config = attrs.evolve(config, state_bytes=state_bytes, queue=QueueConfig(max_bytes=1))
        factory = _factory(make_manager, _positive("nodes", nodes), directory)
        self.simulation = Simulation(factory, seed, nodes, config)
        self._absences: dict[int, Absence] = {}
        self._start()

    def _start(self) -> None:
        self.simulation.start()
        self.recover()

    @property
    def master(self) -> int:
        """The ID of the master on which all running nodes agree, or 0."""
        return self.simulation.master()

    def manager(self, node: int) -> M:
        """Return a node's resource manager as it is, which may lack committed transactions. See :meth:`read`."""
        return cast(M, self.simulation.node(node).observed.manager)

    def read(self, node: int | None = None, timeout: float = 5.0) -> M:
        """Wait until a node has applied every committed transaction, and return its resource manager.

        :param node: by default the lowest node that is neither paused nor crashed.
        :raises NoQuorum: as :meth:`txvbcast.Service.read_barrier` does.
        """
        running = self._running(node)
        self.wait(running.driver.read_barrier(timeout))
        return self.manager(running.node_id)

    def query(
        self, payload: bytes, consistency: str = "linearizable", *, node: int | None = None, timeout: float = 5.0
    ) -> bytes:
        """Return the result of the manager's ``query``. The arguments are those of :meth:`txvbcast.Service.query`.

        :param node: by default the lowest node that is neither paused nor crashed.
        :raises SubmissionError: Vetoed, Aborted, Overloaded or NoQuorum. The method's exception is an Aborted's cause.
        :raises ValueError: if the manager answers no queries.
        """
        running = self._running(node)
        name = running.observed.manager.name
        return self.wait(running.driver.query(name, payload, is_linearizable(consistency), timeout))

    def submit(
        self,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        *,
        node: int | None = None,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Committed:
        """Submit a transaction, and wait for its result. The arguments are those of :meth:`txvbcast.Service.submit`.

        :param node: by default the lowest node that is neither paused nor crashed.
        :raises SubmissionError: Aborted, OutcomeUnknown, Overloaded or NoQuorum.
        """
        return self.wait(self.submit_nowait(payload, mode, node=node, timeout=timeout, request_id=request_id))

    def submit_nowait(
        self,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        *,
        node: int | None = None,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[Committed]:
        """Like :meth:`submit`, but return a Deferred for :meth:`wait`, so that transactions can overlap."""
        running = self._running(node)
        return running.driver.submit(running.observed.manager.name, payload, arguments.mode(mode), timeout, request_id)

    def wait[T](self, deferred: Awaitable[T]) -> T:
        """Advance virtual time until a Deferred fires or a coroutine ends. Return its result, or raise its error.

        :raises AssertionError: if it has not fired after two minutes, as when its node is paused.
        """
        results: list[Any] = []
        ensureDeferred(cast("Deferred[T]", deferred)).addBoth(results.append)
        self._run_until("a response", lambda: bool(results))
        if isinstance(results[0], Failure):
            results[0].raiseException()
        return cast(T, results[0])

    def advance(self, seconds: float) -> None:
        """Advance virtual time."""
        self.simulation.run(arguments.seconds("the time", seconds))

    def announce(self, node: int, *, force: bool = False) -> None:
        """Announce a node's absence, which lasts until :meth:`resume`. The node keeps running until :meth:`pause`.

        :param force: announce it even if it is unsafe, like a platform whose pauses cannot be deferred.
        :raises Unsafe: if the cluster cannot tolerate the absence.
        """
        running = self._running(node)
        if node in self._absences:
            raise ValueError(f"node {node} has already announced an absence; resume it first")
        notice = Notice(
            "freeze", {}, "application", True, WAIT_S, expected_s=_EXPECTED_S, refusable=True, policy=OPERATOR
        )
        if force:
            notice = attrs.evolve(notice, holdable=False, refusable=False)
        change = running.driver.absences.hold(notice)
        if (reason := self.wait(change.go).unsafe) and not force:
            raise Unsafe(reason)
        self._absences[node] = change

    def pause(self, node: int, *, announce: bool = False) -> None:
        """Freeze a node until :meth:`resume`, as a hypervisor would.

        :param announce: whether the node first announces an absence, so that no transaction waits for its vote.
        :raises Unsafe: if the cluster cannot tolerate the announced absence. The node then keeps running.
        """
        running = self._running(node)
        if announce:
            self.announce(node)
        running.freeze()

    def resume(self, node: int) -> None:
        """Let a paused node continue, and end its absence."""
        paused = self.simulation.node(node)
        if paused.running and paused.frozen:
            paused.thaw()
        elif node not in self._absences:
            raise ValueError(f"node {node} is not paused")
        if node in self._absences:
            self._absences.pop(node).end("done")

    def crash(self, node: int) -> None:
        """Kill a node. It loses its memory, and the writes that its disk has not completed."""
        if not self.simulation.node(node).running:
            raise ValueError(f"node {node} has already crashed")
        self._absences.pop(node, None)
        self.simulation.crash(node)

    def restart(self, node: int) -> None:
        """Start a crashed node from its disk, with a new resource manager."""
        if self.simulation.node(node).running:
            raise ValueError(f"node {node} is running; crash it first")
        self.simulation.restart(node)
        self.simulation.run(0.0)

    def partition(self, *nodes: int) -> None:
        """Drop all traffic between these nodes and the others until :meth:`heal`."""
        ones = {self.simulation.node(node).node_id for node in nodes}
        self.simulation.network.part(ones, self.simulation.nodes.keys() - ones)

    def heal(self) -> None:
        """End all partitions."""
        self.simulation.network.heal()

    def recover(self) -> None:
        """End all partitions, pauses and crashes, and wait until every node has caught up and is idle."""
        self.heal()
        for node_id, node in tuple(self.simulation.nodes.items()):
            if not node.running:
                self.restart(node_id)
            elif node.frozen or node_id in self._absences:
                self.resume(node_id)
        self._run_until("the cluster to recover", self._has_recovered)

    def _has_recovered(self) -> bool:
        return self.simulation.quiet()

    def _run_until(self, what: str, condition: Callable[[], bool]) -> None:
        self.simulation.run_until(condition, _WAIT_MAX_S, what, _POLL_S)
        self.simulation.run(0.0)  # raises the error of a node that has just stopped

    def _running(self, node_id: int | None) -> ApplicationNode:
        if node_id is None:
            node_id = min((each.node_id for each in self.simulation.nodes.values() if each.able), default=1)
        node = self.simulation.node(node_id)
        if not node.able:
            raise ValueError(f"node {node_id} is paused or has crashed; resume or restart it first")
        return node


def _positive(name: str, value: int) -> int:
    if arguments.count(name, value) < 1:
        raise ValueError(f"{name} must be at least 1, got {value}")
    return value


def _factory(make_manager: Callable[..., object], nodes: int, directory: Path | str | None) -> Callable[[int], object]:
    """Return a function that creates the resource manager of a node, and create the nodes' directories."""
    if not callable(make_manager):
        raise TypeError(f"make_manager must be a class or a function that creates a manager, got {make_manager!r}")
    if directory is None:
        return lambda node_id: make_manager()
    paths = {node_id: Path(directory) / f"node{node_id}" for node_id in range(1, nodes + 1)}
    for path in paths.values():
        path.mkdir(parents=True)
    return lambda node_id: make_manager(paths[node_id])
