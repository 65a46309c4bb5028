"""A client's claim to a lock, and the steps of the lock recipes that each transport executes in its own way."""

import attrs


@attrs.frozen
class LockClaim:
    """A client's request for a lock.

    Each request is a leased key under the lock's name, and the oldest key holds the lock.

    ``etcdctl lock`` and ``vbcast kv lock`` use the same keys, so they and this client exclude each other.

    :ivar ttl_s: the TTL of the lease.
    :ivar holder: a description of the client, which is shown to other clients that wait for the lock.
    """

    rm: str
    name: str
    lease: int
    ttl_s: float
    holder: str

    @property
    def key(self) -> str:
        """The key that represents this client in the lock's queue."""
        return f"{self.name}/{self.lease:x}"


@attrs.frozen
class HeldLock:
    """A claim that has acquired its lock, with its fencing token."""

    claim: LockClaim
    token: int


@attrs.frozen
class LockQueueStep:
    """A step that lists a lock's queue, after adding the claim's key to it if ``joins`` is true.

    The client sends back the seq at which the queue was read, and the FoundKeys. See :func:`lock_queue`.
    """

    claim: LockClaim
    joins: bool
    timeout_s: float


@attrs.frozen
class LockCheckStep:
    """A step that reads a held lock's key linearizably. The client sends back whether it still has its token."""

    held: HeldLock
    timeout_s: float
