"""A lock's claims and queue, and the steps of the lock recipes that each transport executes in its own way."""

from collections.abc import Iterable
from typing import Literal

import attrs

from txvbcast.client.kv_results import KeyInfo


@attrs.frozen
class LockClaim:
    """A client's request for a lock.

    Each request is a leased key directly under the lock's name, and the oldest such key holds the lock.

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

    def owns(self, key: KeyInfo) -> bool:
        """Return whether ``key`` is this claim's key, and is still attached to the claim's lease."""
        return key.key == self.key and key.lease == self.lease


@attrs.frozen
class HeldLock:
    """A claim that has acquired its lock, with its fencing token."""

    claim: LockClaim
    token: int


def is_contender(name: str, key: str, lease: int) -> bool:
    """Return whether a key under ``name/`` is in that lock's queue, and is neither data nor part of a longer name's."""
    return lease != 0 and "/" not in key[len(name) + 1 :]


def contenders_among(name: str, keys: Iterable[KeyInfo]) -> tuple[KeyInfo, ...]:
    """Return the keys under ``name/`` that are in that lock's queue, oldest first."""
    found = (each for each in keys if is_contender(name, each.key, each.lease))
    return tuple(sorted(found, key=lambda each: each.create_revision))


@attrs.frozen
class LockQueue:
    """A complete, linearizable listing of the contenders for the lock ``name``.

    :ivar contenders: the holder's key, followed by those of the waiters in order.
    :ivar next_seq: the first log entry that may have a change which the listing lacks. A listing that is part of a
        write lacks the later transactions of its own entry.
    :ivar revision: a revision up to which the listing has every change.
    :ivar has_joined: whether the step has added its claim's key.
    :ivar is_atomic: whether the listing shows the very state on which the step's condition was tested.
    """

    name: str
    contenders: tuple[KeyInfo, ...]
    next_seq: int
    revision: int
    has_joined: bool = False
    is_atomic: bool = True

    def is_changed_by(self, change: KeyInfo) -> bool:
        """Return whether a watch's event for a key under the lock's name concerns this queue."""
        is_listed = any(each.key == change.key for each in self.contenders)
        return is_listed or is_contender(self.name, change.key, change.lease)


@attrs.frozen
class JoinCondition:
    """A comparison that must hold for every key under a lock's name."""

    attribute: Literal["lease", "create_revision"]
    relation: Literal["=", "<"]
    operand: int


@attrs.frozen
class LockQueueStep:
    """A step that lists a lock's queue. The client sends back a :class:`LockQueue`.

    :ivar joining: a claim whose key the same transaction adds first, if the condition ``only_if`` holds.
    """

    rm: str
    name: str
    timeout_s: float
    joining: LockClaim | None = None
    only_if: JoinCondition | None = None


@attrs.frozen
class LockCheckStep:
    """A step that reads a claim's key linearizably. The client sends back its KeyInfo, or None if it is missing."""

    claim: LockClaim
    timeout_s: float
