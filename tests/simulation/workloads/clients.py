"""The workload of a random run: clients that submit transactions, retry them by request ID, and read."""

from random import Random

from tests.simulation.options import Options
from txvbcast.errors import Committed
from txvbcast.sim.base.outcomes import Outcome
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver

#: The longest client timeout, in seconds.
TIMEOUT_S = 4.0
#: Maximum number of attempts per request.
ATTEMPTS_MAX = 4


class Clients(SimObserver):
    """A random workload at the configured rate, which runs until :meth:`stop` is called.

    Each attempt at a request has its own payload, so that the log shows which attempt took effect.
    """

    def __init__(self, options: Options, random: Random) -> None:
        self.options = options
        self.random = random
        self._number = 0
        self._stopped = False
        self._attempts: dict[str, int] = {}

    def on_world(self, world: Cluster) -> None:
        """Start the workload after a short delay."""
        self.world = world
        world.clock.post(0.5, self._load)

    def stop(self) -> None:
        """Stop submitting transactions."""
        self._stopped = True

    def _load(self) -> None:
        if self._stopped:
            return
        node = self.random.choice(list(self.world.serving.values()))
        if node.able:
            for _ in range(self.random.choice([1, 1, 1, 5])):
                self._submit(node.node_id)
            if self.random.random() < self.options.reads:
                by_query = len(self.world.reads) % 2 == 0  # both kinds send the same messages
                self.world.read(node.node_id, self._key(), self._timeout_s(), by_query)
        self.world.clock.post(self.random.expovariate(self.options.rate / 2.0), self._load)

    def _key(self) -> bytes:
        return b"k%d" % self.random.randrange(self.options.keys)

    def _timeout_s(self) -> float:
        return TIMEOUT_S if self.options.must_commit else self.random.choice([0.3, 1.0, TIMEOUT_S])

    def _submit(self, node_id: int) -> None:
        self._number += 1
        request_id = f"r{self._number}" if self.random.random() < self.options.retries else None
        self._attempt(node_id, self._key(), self._number, request_id)

    def _attempt(self, node_id: int, key: bytes, number: int, request_id: str | None) -> None:
        attempt = 1
        if request_id is not None:
            attempt = self._attempts[request_id] = self._attempts.get(request_id, 0) + 1
        payload = b"%b=%d.%d" % (key, number, attempt)
        mode = self.random.choice(self.options.modes)
        self.world.submit(node_id, payload, mode, self._timeout_s(), request_id)

    def on_answer(self, outcome: Outcome) -> None:
        """Retry a failed request on a random node. Some committed requests are also retried, to test deduplication."""
        request_id = outcome.request_id
        if request_id is None or self._stopped or self._attempts.get(request_id, ATTEMPTS_MAX) >= ATTEMPTS_MAX:
            return
        if not isinstance(outcome.answer, Committed) or self.random.random() < 0.1:
            self.world.clock.post(self.random.uniform(0.0, 1.0), self._again, outcome)

    def _again(self, outcome: Outcome) -> None:
        node = self.random.choice(list(self.world.serving.values()))
        if node.able and not self._stopped:
            key, _, value = outcome.payload.partition(b"=")
            self._attempt(node.node_id, key, int(value.partition(b".")[0]), outcome.request_id)
