"""Run the simulator's nodes with an application's resource manager in place of the simulator's own."""

from collections.abc import Callable, Sequence
from typing import Any

from twisted.logger import ILogObserver, LogEvent, globalLogPublisher
from zope.interface import implementer

from txvbcast.config import ProtocolConfig
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.managers.resource_managers import ApplyResult, ResourceManagers
from txvbcast.runtime import steps
from txvbcast.runtime.steps import Steps
from txvbcast.sim.base.callbacks import Callbacks
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entry, Flight, FlightId, Refusal

#: The minimum and maximum duration of a disk write.
_DISK_S = (0.0002, 0.002)


@implementer(ILogObserver)
class MistakeLog:
    """A log observer for the errors of a resource manager that a node logs and survives.

    :ivar caught: the list that takes those errors, or None to pass them to the global log with all other events.
    """

    caught: list[LogEvent] | None = None

    def __call__(self, event: LogEvent) -> None:
        if self.caught is not None and "mistake" in event:
            self.caught.append(event)
        else:
            globalLogPublisher(event)


class ObservedManager(ResourceManagers):
    """One instance of the application's resource manager, with a record of what it has done.

    :param observe: called before an entry is applied.
    :param failed: called with an exception from applying an entry. The driver would log it, which fails a trial test
        even if the test expects the exception.
    :ivar results: the payload and the result of each applied transaction, by seq.
    :ivar is_restored: whether the manager has been given a snapshot.
    :ivar was_prepared: whether the manager was asked to vote on the latest entry.
    :ivar vetoes: whether this node refuses every transaction without asking the manager.
    :ivar on_prepared: called after the manager has been asked to vote.
    """

    has_initial_state = True

    def __init__(
        self,
        manager: Any,
        observe: Callable[[Entry, bool], None],
        failed: Callable[[BaseException], None],
        log_observer: ILogObserver,
    ) -> None:
        super().__init__([manager], log_observer=log_observer)
        # A test's log hardly ever grows by the size of a dump, so snapshot_every would have no effect.
        self.dumps.are_spaced = False
        self.manager = manager
        self.results: dict[int, Sequence[tuple[bytes, bytes]]] = {}
        self.is_restored = False
        self.was_prepared = False
        self.vetoes = False
        self.on_prepared: Callable[[], None] = lambda: None
        self._prepared: set[FlightId] = set()
        self._observe = observe
        self._failed = failed

    @property
    def started_at(self) -> int:
        """The manager's initial ``applied_seq``."""
        return self.held_at_start[self.manager.name]

    def prepare(self, flight: Flight, done: Callable[[tuple[Refusal, ...]], None]) -> None:
        if self.vetoes:
            done(tuple(Refusal(index, "vetoed to test abort()") for index in range(len(flight.items))))
            return
        self._prepared.add(flight.id)
        super().prepare(flight, done)
        self.on_prepared()

    def restore(self, loaded: Loaded) -> None:
        self.is_restored = True
        super().restore(loaded)

    def apply(self, entry: Entry, skipped: bool) -> ApplyResult | Steps[ApplyResult]:
        self._observe(entry, skipped)
        if entry.flight is None or skipped:
            return super().apply(entry, skipped)
        return steps.begin(self._apply_flight(entry, entry.flight))

    def _apply_flight(self, entry: Entry, flight: Flight) -> Steps[ApplyResult]:
        self.was_prepared = flight.id in self._prepared
        try:
            begun = super().apply(entry, False)
            result = begun if isinstance(begun, ApplyResult) else (yield from begun)
        except Exception as error:  # noqa: BLE001 - it is raised from the virtual clock
            self._failed(error)
            return ApplyResult([b""] * len(flight.items))
        self.results[entry.seq] = tuple(zip(flight.items, result.results, strict=True))
        return result

    @property
    def with_initial_state(self) -> list[str]:
        return super().with_initial_state if self.has_initial_state else []


class ApplicationNode(SimNode):
    """One incarnation of a node. An error that stops it is raised by the call that advances virtual time."""

    world: Simulation
    observed: ObservedManager

    def make_resource_managers(self, config: ProtocolConfig) -> ResourceManagers:
        self.observed = ObservedManager(
            self.world.make_manager(self.node_id), self.observe_apply, self.on_halt, self.world.mistakes
        )
        self.observed.has_initial_state = self.world.has_initial_state
        return self.observed

    def on_halt(self, error: BaseException) -> None:
        self.world.crash(self.node_id)
        self.world.clock.post(0.0, self._raise, error)

    def _raise(self, error: BaseException) -> None:
        self.world.halted = self
        raise error


class Simulation(Cluster):
    """A simulated cluster of :class:`ApplicationNode`.

    :param make_manager: creates the resource manager of the node with the given ID.
    :ivar has_initial_state: if false, nodes take no first snapshot of a manager without a database.
    :ivar halted: the latest node that an error has stopped, or None.
    """

    node_class = ApplicationNode

    def __init__(self, make_manager: Callable[[int], object], seed: int, nodes: int, config: ProtocolConfig) -> None:
        super().__init__(Callbacks(SimObserver), seed, nodes, Conditions(), _DISK_S, config, None, frozenset())
        self.make_manager = make_manager
        self.halted: ApplicationNode | None = None
        self.has_initial_state = True
        self.mistakes = MistakeLog()

    def node(self, node_id: int) -> ApplicationNode:
        """Return the latest incarnation of a node.

        :raises ValueError: if there is no such node.
        """
        node = self.nodes.get(node_id)
        if not isinstance(node, ApplicationNode):
            raise ValueError(f"there is no node {node_id!r}; the node IDs are 1 to {len(self.nodes)}")
        return node
