"""Commit an external manager's transaction only if one of its instances has voted on it.

A node without an instance accepts a default vote, so the coordinator needs one vote that **confirms** the transaction.
It proposes an unconfirmed one again, alternately with and without asking the guests, until its deadline.

Such transactions can wait for long. Each external manager therefore has its own queues, flights and limits.
"""

from collections.abc import Iterator, Sequence
from typing import Final

import attrs
from msgspec import UNSET
from msgspec.structs import replace

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.node_states.liveness import TICKS_PER_HEARTBEAT
from txvbcast.core.transactions.retries import MARGIN_S
from txvbcast.wire.messages import Instances, Label

#: While no instance can vote, a manager gets one flight in this time, apart from those near their deadline. A shorter
#: time loads the network, and a longer one delays the first commit after an instance's return. It is a rough choice.
PROBE_INTERVAL_S: Final = 0.1
#: Transactions share a flight, and thus the earliest deadline, only if their deadlines are at most this far apart.
#: A larger value fails them too early, and a smaller one needs more flights.
DEADLINE_SPREAD_S: Final = 0.1


def external_of(labels: Sequence[Label]) -> str:
    """Return the external manager whose queues and limits apply to these transactions, or an empty string."""
    return labels[0].rm if labels and labels[0].instances is not UNSET else ""


def to_confirm(labels: Sequence[Label]) -> Iterator[tuple[int, Label]]:
    """Yield the offset and the label of each transaction that needs an instance's vote."""
    end = 0
    for label in labels:
        end += label.count
        if label.instances is not UNSET:
            yield from ((offset, label) for offset in range(end - label.count, end))


def for_next_proposal(labels: Sequence[Label]) -> tuple[Label, ...]:
    """Return the labels with which unconfirmed transactions are proposed again.

    Guests may be paused, so they are asked only after a proposal on which no instance has voted at its home.
    """
    following = {Instances.HOME: Instances.ANY, Instances.ANY: Instances.HOME}
    return tuple(
        [each if each.instances is UNSET else replace(each, instances=following[each.instances]) for each in labels]
    )


def for_one_flight(labels: Sequence[Label]) -> tuple[Label, ...]:
    """Return the labels with which transactions share a flight: if one of them asks the guests, all do.

    A guest's node would otherwise abstain on some, and replay them to the guest. A guest that refuses a replay casts no
    vote until that transaction is decided, so the flight would wait for itself.
    """
    if not any(each.instances is Instances.ANY for each in labels):
        return tuple(labels)
    return tuple([replace(each, instances=Instances.ANY) if each.instances else each for each in labels])


def no_instance(rm: str) -> str:
    """Return the reason for failing a transaction on which no instance has voted."""
    return (
        f"no instance of resource manager {rm!r} could vote before the deadline: none is connected, or each is "
        "catching up, taking a snapshot or paused; start one, or set 'default_mode: broadcast' to commit without a vote"
    )


def silent_instance(rm: str) -> str:
    """Return the reason for failing a transaction whose vote, or an earlier one's, has not ended."""
    return f"timed out waiting for the cluster to vote; check whether an instance of {rm!r} is paused or hangs"


@attrs.define(eq=False)
class UnservedManagers:
    """The external managers on whose latest flight not even a guest could vote.

    :ivar next_probe_s: when each of them may send its next flight.
    """

    context: ReplicaContext
    next_probe_s: dict[str, float] = attrs.field(factory=dict)

    def on_unconfirmed(self, rm: str) -> None:
        """Record that no instance has voted on a flight that asked the guests."""
        self.next_probe_s.setdefault(rm, self.context.now_s + PROBE_INTERVAL_S)

    def forget(self, rm: str) -> None:
        """Record that an instance has voted, or that no transaction waits for one."""
        self.next_probe_s.pop(rm, None)

    def on_sent(self, rm: str) -> None:
        """Record that a flight of ``rm`` was proposed."""
        if rm in self.next_probe_s:
            self.next_probe_s[rm] = self.context.now_s + PROBE_INTERVAL_S

    def may_send(self, rm: str, deadline_s: float) -> bool:
        """Return whether transactions with this deadline may be proposed now."""
        return self.context.now_s >= self.next_probe_s.get(rm, 0.0) or is_last_chance(self.context, deadline_s)


def is_last_chance(context: ReplicaContext, deadline_s: float) -> bool:
    """Return whether a transaction could expire in its queue, where one with a chosen ID gets no definite result."""
    return deadline_s - context.now_s <= MARGIN_S + context.config.heartbeat.interval_s / TICKS_PER_HEARTBEAT
