"""The observer interface of the simulator, on which invariant checks, traces and counters are built."""

from collections.abc import Sequence

from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input
from txvbcast.sim.base.outcomes import ClientRead, Outcome
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import Entry, Message


class SimObserver:
    """Base class for observers of a simulated cluster.

    Override the callbacks that you need; the others cost nothing. A callback may raise ``Violation`` to fail the run.

    :ivar world: the observed cluster, set by :meth:`on_world`.
    """

    world: Cluster

    def on_world(self, world: Cluster) -> None:
        """Attach the observer to a cluster. Called before any node starts."""
        self.world = world

    def on_life(self, node: SimNode) -> None:
        """Called when a new incarnation of a node is about to start, initially or after a crash."""

    def on_members(self, node: SimNode) -> None:
        """Called when a node's list of cluster members has been updated."""

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """Called after a node's replica has processed ``event``, before its ``effects`` are carried out."""

    def on_restore(self, node: SimNode, seq: int) -> None:
        """Called when a node's resource managers are about to be restored from a snapshot taken at ``seq``."""

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Called before a node applies a committed entry.

        ``dead`` is true if the entry's transactions were fenced (invalidated before they were ordered), so they have no
        effect.
        """

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """Called when a message reaches a running node, before :meth:`on_step`. ``by_link`` is false for a datagram."""

    def on_submitted(self, outcome: Outcome) -> None:
        """Called when a client submits a transaction."""

    def on_answer(self, outcome: Outcome) -> None:
        """Called when a client receives the result of a transaction."""

    def on_read(self, read: ClientRead) -> None:
        """Called when a client's read has succeeded or failed."""

    def on_freeze(self, node: SimNode) -> None:
        """Called when a node's process is paused."""

    def on_thaw(self, node: SimNode) -> None:
        """Called when a node's process resumes, before it handles overdue timers and queued input."""

    def on_stop(self, node: SimNode) -> None:
        """Called when a node begins a clean shutdown, before it hands over and exits."""

    def on_death(self, node: SimNode) -> None:
        """Called after a node's process was killed. Its disk is as the crash left it."""

    def on_revert(self, node_id: int) -> None:
        """Called after a machine was put back to a VM snapshot, before its node runs again."""

    def on_history_lost(self) -> None:
        """Called after all machines were reverted. The cluster's ``applied`` has the entries that remain."""

    def on_fault(self, what: str) -> None:
        """Called with a one-line description of an injected fault, or with ``peace`` when all faults end."""

    def on_end(self) -> None:
        """Called for final checks, after the run has ended and the cluster has recovered from all faults."""
