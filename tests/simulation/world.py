"""A simulated cluster with all invariant checks enabled, for tests and random runs."""

from collections.abc import Callable, Sequence

from tests.simulation.checks import all_checks
from tests.simulation.checks.outcomes import check_outcomes
from tests.simulation.machines import stored_logs
from txvbcast.config import ProtocolConfig
from txvbcast.sim.base.callbacks import Callbacks
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver


class World(Cluster):
    """A running simulated cluster with all invariant checks enabled.

    The attributes and the remaining parameters are those of ``txvbcast.sim.cluster.Cluster``.

    :param observers: further observers of the cluster, besides the invariant checks.
    :param upgraded: the feature level of a log that an earlier release has left on all disks, or 0 for empty disks.
    :param lossy: whether disks may silently lose committed entries.
    :param strict: whether to add the checks of random runs, which assume that no test forges a message or a file.
    """

    def __init__(
        self,
        seed: int = 0,
        nodes: int = 3,
        conditions: Conditions | None = None,
        disk_s: tuple[float, float] = (0.0002, 0.002),
        config: ProtocolConfig | None = None,
        observers: Sequence[SimObserver] = (),
        vote_delay: Callable[[], float] | None = None,
        upgraded: int = 0,
        witnesses: frozenset[int] = frozenset(),
        lossy: bool = False,
        strict: bool = False,
    ) -> None:
        conditions = conditions or Conditions()
        super().__init__(Callbacks(SimObserver), seed, nodes, conditions, disk_s, config, vote_delay, witnesses)
        if upgraded:
            self.stored_log = stored_logs.stored_log(upgraded, self.config.members, witnesses)
            self.outcomes = stored_logs.outcomes_of(self.stored_log)
            self.disks = {node_id: stored_logs.disk_with(node_id, self.stored_log) for node_id in self.disks}
        self.lossy = lossy
        for observer in (*all_checks(lossy, strict), *observers):
            self.observers.add(observer)
            observer.on_world(self)
        self.start()

    def check(self) -> None:
        """Run the final checks, such as that all logs are equal. Call this once the cluster is idle and caught up.

        :raises Violation: if an invariant is violated.
        """
        logs = self.logs()
        reference = logs[min(logs)]
        for node_id, log in logs.items():
            if log != reference:
                raise Violation(
                    f"invariant 15: after the faults ended, the log of node {node_id} ({len(log)} entries) differs "
                    "from the other nodes' logs"
                )
        for node in self.serving.values():
            if node.recorder.prepared:
                raise Violation(
                    f"invariant 18: node {node.node_id} has prepared transactions that were never committed or "
                    f"aborted: {list(node.recorder.prepared)[:3]}"
                )
            check_outcomes(self.outcomes, node.recorder.applied)
        for hook in self.observers.of("on_end"):
            hook()
