"""Make simulated nodes apply some log entries in slices, so that faults strike while an entry is partly applied."""

from collections.abc import Callable, Iterator
from random import Random

from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.interfaces import ISlicedResourceManager, Refused, Run, Tx
from txvbcast.node.task_runner import PAUSE_S
from txvbcast.runtime.steps import Steps
from txvbcast.sim.base.recorder import Recorder
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The maximum number of pauses before one transaction.
PAUSES_MAX = 10


@implementer(ISlicedResourceManager)
class SlicedRecorder(Recorder):
    """A recorder that pauses before some transactions, and checks that the node leaves it alone meanwhile.

    :param pauses: returns the number of times to pause before the next transaction.
    """

    def __init__(self, pauses: Callable[[], int]) -> None:
        super().__init__()
        self._pauses = pauses
        self._hidden: list[tuple[int, bytes]] | None = None
        self._is_in_run = False

    def commit_in_slices(self, run: Run) -> Steps[list[bytes]]:
        """Apply the transactions of ``run``, with pauses between them."""
        results, self._is_in_run = [], True
        for tx in run:
            for _ in range(self._pauses()):
                yield
            results.append(self.commit(tx))
        self._is_in_run = False
        return results

    def suspend(self, seq: int) -> None:
        """Hide the transactions of entry ``seq`` from readers."""
        self._check("suspend")
        self._hidden = []
        while self.applied and self.applied[-1][0] == seq:
            self._hidden.insert(0, self.applied.pop())
        if self._hidden:
            self.registers = {}
            for _, payload in self.applied:
                self._set(payload)

    def resume(self) -> None:
        """Put back the transactions that :meth:`suspend` hid."""
        assert self._hidden is not None
        hidden, self._hidden = self._hidden, None
        self.applied += hidden
        for _, payload in hidden:
            self._set(payload)

    def defer_notifications(self) -> None:
        """Check that no earlier entry is still hidden. A recorder has no readers to notify."""
        self._check("defer notifications")

    def publish(self) -> None:
        """Check that the entry is no longer hidden."""
        self._check("publish")

    def prepare(self, tx: Tx) -> bool | Refused | Deferred[bool | Refused]:
        self._check(f"prepare {tx}")
        return super().prepare(tx)

    def commit(self, tx: Tx) -> bytes:
        self._check(f"commit {tx}")
        return super().commit(tx)

    def query(self, payload: bytes) -> bytes:
        if self._is_in_run and self._hidden is None:
            self.wrong("answer a query from a partly applied entry")
        return super().query(payload)

    def snapshot(self) -> bytes:
        self._check("take a snapshot")
        return super().snapshot()

    def restore(self, state: bytes, seq: int) -> None:
        self._check("restore a snapshot")
        super().restore(state, seq)

    def _check(self, what: str) -> None:
        if self._hidden is not None:
            self.wrong(f"{what} while an entry is partly applied")


class SlowApplies(SimObserver):
    """An observer that gives every node a :class:`SlicedRecorder`. Each node pauses at different transactions.

    :param longest_s: the longest time that one transaction takes. A node is slow for about a third of the time.
    :param bytes_max: the limit on each node's backlog, or None for the production value.
    :ivar slowed: the number of times that a node has paused before a transaction.
    """

    def __init__(self, seed: int, longest_s: float, bytes_max: int | None = None) -> None:
        self.slowed = 0
        self._random = Random(f"slices {seed}")
        self._longest_s = longest_s
        self._bytes_max = bytes_max
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.longest_apply_s = self._longest_s
        world.make_recorder = lambda: SlicedRecorder(self._pauses().__next__)

    def on_life(self, node: SimNode) -> None:
        if not self._is_stopped:
            node.driver.slice_pause_s = self._longest_s / PAUSES_MAX
        if self._bytes_max is not None:
            node.driver.view.apply_progress.bytes_max = self._bytes_max

    def stop_faults(self) -> None:
        """Draw out no further transaction, also of the other managers that apply in slices."""
        self._is_stopped = True
        for node in self.world.alive:
            node.driver.slice_pause_s = PAUSE_S

    def _pauses(self) -> Iterator[int]:
        """Yield the number of pauses before each transaction of one node."""
        while True:
            while self._is_stopped or self._random.random() < 0.5:  # also pause in the middle of entries
                yield 0
            next_s = self.world.clock.seconds() + self._random.uniform(0.0, 3 * self._longest_s)
            self.slowed += 1
            yield self._random.randint(1, PAUSES_MAX)
            while self.world.clock.seconds() < next_s:
                yield 0
