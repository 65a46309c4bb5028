"""Connect the managers with group commit to the core's rival queues, and let their clients read their own writes."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from txvbcast.core.base.effects import ReplyForwarded
from txvbcast.core.base.inputs import GroupRefusal, GroupRefused, Queueing
from txvbcast.core.transactions.rival_queues import traits_of
from txvbcast.core.view import ReplicaView
from txvbcast.node.manager_kinds import GroupCommitter
from txvbcast.node.managers.resource_managers import flight_name
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Flight, Forward, Label, Refusal, Standing

Groups = Mapping[str, GroupCommitter]


def _committer(groups: Groups, labels: Sequence[Label]) -> GroupCommitter | None:
    found = groups.get(labels[0].rm) if labels else None
    return found if found is not None and all(label.rm == labels[0].rm for label in labels) else None


def queueing_of(groups: Groups, payloads: Sequence[bytes], labels: Sequence[Label]) -> Queueing | None:
    """Return the keys of a submission, or None unless it has some and addresses one manager with group commit."""
    committer = _committer(groups, labels)
    keys = () if committer is None else tuple(map(committer.keys_of, payloads))
    return Queueing(keys) if any(keys) else None


def queueing_of_forward(groups: Groups, peer: int, forward: Forward) -> Queueing:
    """Return the keys and timeouts of the transactions that a peer has passed to this node's rival queue.

    :raises ValueError: the peer must propose them itself.
    """
    committer, timeouts_ms = _committer(groups, forward.labels), forward.queued_ms or ()
    if committer is None or committer.is_delegating or len(timeouts_ms) != len(forward.items):
        raise ValueError("the master does not queue these transactions")
    return Queueing(tuple(map(committer.keys_of, forward.items)), peer, tuple([each / 1000 for each in timeouts_ms]))


def describe_refusals(groups: Groups, flight: Flight, refused: Sequence[Refusal]) -> GroupRefused | None:
    """Return the input that explains this node's refusals, or None if no manager with group commit has refused."""
    names, found = [label.rm for label in labels_of(flight) for _ in range(label.count)], []
    for refusal in refused:
        rm, payload = names[refusal.index], flight.items[refusal.index]
        if (committer := groups.get(rm)) is not None:
            keys = committer.keys_of(payload) if refusal.retry else frozenset()
            is_own_fault = committer.is_own_fault(flight_name(flight.id), refusal.index)
            found.append(GroupRefusal(refusal.index, rm, payload, keys, is_own_fault))
    delegating = tuple(rm for rm, each in groups.items() if each.is_delegating)
    return GroupRefused(flight.id, tuple(found), delegating) if found else None


class AwaitedRows:
    """The results from the master's rival queue that wait until this node has applied their entries too.

    :param applied: returns the seq of the last entry that this node has applied.
    :param reply: reports a result as an absent node does, which waits only briefly for the rows.
    :param expire: reports a timeout.
    :ivar waiting: the results. Each stays at most until its transaction's deadline.
    """

    def __init__(
        self,
        view: ReplicaView,
        clock: Clock,
        applied: Callable[[], int],
        reply: Callable[[ReplyForwarded], None],
        expire: Callable[[ReplyForwarded], None],
    ) -> None:
        self.waiting: list[ReplyForwarded] = []
        self._view, self._clock, self._applied, self._reply, self._expire = view, clock, applied, reply, expire
        self._timer: Timer | None = None

    def add(self, result: ReplyForwarded) -> None:
        """Report a result now or later. It need not wait if this node was already absent at its entry."""
        me = self._view.dispatched_table[self._view.node_id]
        if result.seq <= self._applied() or (me.standing is not Standing.NORMAL and me.since < result.seq):
            self._reply(result)
        elif self._clock.seconds() >= traits_of(result.tx_slice).deadline_s:
            self._expire(result)
        else:
            self.waiting.append(result)
            if self._timer is None:
                self._timer = self._clock.callLater(self._view.tick_s, self._on_timer)

    def check(self) -> None:
        """Report the results whose wait has ended."""
        results, self.waiting = self.waiting, []
        for result in results:
            self.add(result)

    def _on_timer(self) -> None:
        self._timer = None
        self.check()

    def halt(self) -> None:
        """Discard the results."""
        timer, self._timer, self.waiting = self._timer, None, []
        if timer is not None and timer.active():
            timer.cancel()
