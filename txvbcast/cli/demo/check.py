"""Check that ``vbcast demo`` lost nothing, by comparing the nodes' logs and keys with the clients' results."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

import attrs

from txvbcast.cli.demo.load import DemoWrite, WriteOutcome
from txvbcast.wire.labels import labels_of, requests
from txvbcast.wire.messages import Entry

#: Maximum number of failed checks of one kind that are listed individually.
_LISTED_MAX = 5

#: A node's keys, each mapped to its value and version.
State = Mapping[str, tuple[str, int]]


@attrs.frozen
class Comparison:
    """The result of the demo's final check, which compares the nodes' logs and keys with the clients' results.

    :ivar entries: number of entries in each log.
    :ivar committed: number of writes that were acknowledged as committed.
    :ivar failed: number of writes that were reported as failed.
    :ivar unknown: number of writes whose outcome the client never learned.
    :ivar unknown_there: number of writes with an unknown outcome that took effect.
    :ivar broken: a description of each lost or unexpected write or entry; empty if there is none.
    """

    entries: int
    committed: int
    failed: int
    unknown: int
    unknown_there: int
    broken: tuple[str, ...]


def compare(
    logs: Mapping[int, Sequence[Entry]], states: Mapping[int, State], writes: Sequence[DemoWrite]
) -> Comparison:
    """Compare the nodes' logs and keys, both given by node id, with each other and with the clients' results."""
    by_outcome = {outcome: [write for write in writes if write.outcome is outcome] for outcome in WriteOutcome}
    first = min(logs)
    broken = [*different_logs(logs), *_different_states(states)]
    broken += _lost(by_outcome[WriteOutcome.COMMITTED], _positions(logs[first]), states)
    broken += _unexpected(by_outcome, states)
    return Comparison(
        entries=len(logs[first]),
        committed=len(by_outcome[WriteOutcome.COMMITTED]),
        failed=len(by_outcome[WriteOutcome.FAILED]),
        unknown=len(by_outcome[WriteOutcome.UNKNOWN]),
        unknown_there=sum(write.key in states[min(states)] for write in by_outcome[WriteOutcome.UNKNOWN]),
        broken=tuple(broken),
    )


def different_logs(logs: Mapping[int, Sequence[Entry]]) -> list[str]:
    """Describe the first difference between each node's log and the log of the node with the lowest id."""
    first, *others = sorted(logs)
    found = []
    for other in others:
        seq = _first_difference(logs[first], logs[other])
        if seq:
            found.append(f"the logs of nodes {first} and {other} differ at seq {seq}")
    return found


def changed_logs(before: Mapping[int, Sequence[Entry]], after: Mapping[int, Sequence[Entry]]) -> list[str]:
    """Describe how the nodes' logs changed during shutdown.

    New entries that only record a member's status are allowed.
    """
    found = []
    for node_id, entries in before.items():
        seq = _first_difference(entries, after[node_id][: len(entries)])
        if seq:
            found.append(f"the log of node {node_id} changed at seq {seq} during shutdown")
        for entry in after[node_id][len(entries) :]:
            if entry.flight is not None:
                found.append(f"node {node_id} has a flight at seq {entry.seq} that no client submitted")
    return shortened(found)


def _first_difference(one: Sequence[Entry], other: Sequence[Entry]) -> int:
    """Return the first seq at which two logs differ, or 0 if they are equal. A missing entry is a difference."""
    for seq, (left, right) in enumerate(zip(one, other, strict=False), 1):
        if left != right or left.seq != seq:
            return seq
    return 0 if len(one) == len(other) else min(len(one), len(other)) + 1


def _different_states(states: Mapping[int, State]) -> list[str]:
    first, *others = sorted(states)
    found = []
    for other in others:
        pairs = set(states[first].items()) ^ set(states[other].items())
        if pairs:
            key = min(pairs)[0]
            found.append(f"nodes {first} and {other} differ in {len({pair[0] for pair in pairs})} keys, first {key}")
    return found


def _positions(log: Iterable[Entry]) -> Mapping[str, list[int]]:
    """Map each request ID to its seqs in the log. A retried request can appear twice, but is applied only once."""
    positions: defaultdict[str, list[int]] = defaultdict(list)
    for entry in log:
        for request in requests(labels_of(entry.flight)) if entry.flight is not None else ():
            positions[request.text if request is not None else ""].append(entry.seq)
    return positions


def _lost(committed: Iterable[DemoWrite], positions: Mapping[str, list[int]], states: Mapping[int, State]) -> list[str]:
    """Describe acknowledged writes that are missing from the log or from a node, or that took effect twice."""
    found = []
    for write in committed:
        seqs = positions.get(write.request_id, [])
        if write.seq not in seqs:
            found.append(f"{write.key} was acknowledged at seq {write.seq}, but is not in that log entry")
        if write.found_version:
            found.append(
                f"{write.key} took effect twice: at seq {write.seq} it already had version {write.found_version}"
            )
        for node_id, state in sorted(states.items()):
            got = state.get(write.key)
            if got != (write.value, write.seq):
                wanted = f"{write.value!r} of version {write.seq}"
                has = f"{got[0]!r} of version {got[1]}" if got else "no such key"
                found.append(f"{write.key} was acknowledged as {wanted}, but node {node_id} has {has}")
    return shortened(found)


def _unexpected(by_outcome: Mapping[WriteOutcome, Iterable[DemoWrite]], states: Mapping[int, State]) -> list[str]:
    """Describe the keys that should not exist, because no client wrote them or their write was reported as failed."""
    failed = {write.key for write in by_outcome[WriteOutcome.FAILED]}
    known = failed.union(*({write.key for write in writes} for writes in by_outcome.values()))
    found = []
    for node_id, state in sorted(states.items()):
        found += [f"{key} was reported as failed, but node {node_id} has it" for key in sorted(failed & set(state))]
        found += [f"node {node_id} has {key}, which no client wrote" for key in sorted(set(state) - known)]
    return shortened(found)


def shortened(found: Sequence[str]) -> list[str]:
    """Truncate a list of error descriptions, and append a line that says how many were omitted."""
    more = len(found) - _LISTED_MAX
    return list(found) if more <= 0 else [*found[:_LISTED_MAX], f"and {more} more like these"]
