"""Connect the managers with group commit to the core's rival queues."""

from collections.abc import Mapping, Sequence

from txvbcast.core.base.inputs import GroupRefusal, GroupRefused, Queueing
from txvbcast.node.manager_kinds import GroupCommitter
from txvbcast.node.managers.resource_managers import flight_name
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Flight, Forward, Label, Refusal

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
