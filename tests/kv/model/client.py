"""The behaviour that the model's clients of all three ports share."""

from abc import ABC, abstractmethod
from random import Random
from typing import Any, ClassVar

from tests.kv.model.nodes import Connection, Ports
from tests.kv.model.subscription import Subscription

#: A read size that empties any connection.
UNLIMITED = 1 << 30


class Client(ABC):
    """A client that uses one node at a time, and resumes its watches when it moves to another.

    A command that fails or gets no response is not repeated: the log shows whether it took effect.

    :ivar read_bytes: the most that the client reads from a connection at a time.
    """

    port: ClassVar[str]
    unit: ClassVar[str]

    def __init__(self, ports: Ports, random: Random) -> None:
        self.ports, self.random = ports, random
        self.reference, self.counts = ports.reference, ports.counts
        self.subscriptions: list[Subscription] = []
        self.read_bytes = UNLIMITED
        self.node = random.choice(ports.world.alive)
        self._connect()

    def move(self) -> None:
        """Drop all connections, and resume the watches on a random node."""
        self._disconnect()
        self.node = self.random.choice(self.ports.world.alive)
        self._connect()
        for subscription in self.subscriptions:
            self.counts[f"{self.port} resumptions"] += 1
            self._watch(subscription)

    def subscribe(self, prefix: bytes, first: int) -> None:
        """Start a watch at the revision or seq ``first``, or at the node's next one if that is 0."""
        self.subscriptions.append(Subscription(self.reference, self.counts, self.port, self.unit, prefix, first))
        self._watch(self.subscriptions[-1])

    def unsubscribe(self, subscription: Subscription) -> None:
        """Cancel a watch."""
        self.subscriptions.remove(subscription)
        self._cancel(subscription)

    def waiting_for(self) -> list[str]:
        """Describe what the node still owes this client."""
        return [f"{each} lacks {each.due()[:1]}" for each in self.subscriptions if not each.next or each.due()]

    def _open(self) -> Connection:
        return Connection(self.ports, self.node, self.port)

    def _acknowledged(self, command: Any, since: int, **reported: object) -> None:
        self.counts[f"{self.port} commands"] += 1
        self.reference.check_acknowledged(command, since, **reported)

    @abstractmethod
    def submit(self, command: Any) -> None:
        """Send a command in the port's own form."""

    @abstractmethod
    def poll(self) -> None:
        """Exchange data with the node, and check what has arrived."""

    @abstractmethod
    def _connect(self) -> None: ...

    @abstractmethod
    def _disconnect(self) -> None: ...

    @abstractmethod
    def _watch(self, subscription: Subscription) -> None: ...

    @abstractmethod
    def _cancel(self, subscription: Subscription) -> None: ...
