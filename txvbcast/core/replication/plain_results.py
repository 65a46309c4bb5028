"""Compare the checksums of plain resource managers, which provide only ``snapshot()``.

Equal states can give different bytes, so a difference is only reported: it stops no node and withholds no copy. Each
manager is compared separately, among the members that have sent its checksum, because any member may skip it.

The master compares. Every node repeats the results in its heartbeats or replies, so that they outlast a change of
master and a rolling restart. No node stores them, so a restart of all nodes ends a report until the next check.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

import attrs
from msgspec import UNSET, UnsetType
from msgspec.structs import replace
from zlib_ng.zlib_ng import crc32

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import PlainChecksummed
from txvbcast.core.base.journal import Journal
from txvbcast.core.replication.check_report import data_members
from txvbcast.core.replication.database_results import SPARE_BYTES
from txvbcast.wire import bodies
from txvbcast.wire.limits import DATAGRAM_FILL_BYTES
from txvbcast.wire.messages import Heartbeat, HeartbeatReply, PlainDifference, PlainResult

#: The results of at most this many managers are kept. Further ones are reported as not compared.
MANAGERS_MAX: Final = 256
#: A heartbeat or reply carries at most this many results. More could leave no room for those of the databases.
RESULTS_PER_BEAT: Final = 4

#: A member's part in a check: the seq, and its checksum or None if it has opted out or lacks the manager.
_Response = tuple[int, int | None]


def manager_id(name: str) -> int:
    """Return the number by which heartbeats refer to a plain resource manager."""
    return crc32(name.encode())


@attrs.define(eq=False)
class PlainResults:
    """The results of comparing each plain resource manager in corruption checks.

    :ivar own_seq: the latest check in which this node has taken part, or 0.
    :ivar own: its checksums by manager ID, with None for a manager that it has skipped.
    :ivar results: the latest result for each manager ID, without a member's response.
    :ivar responses: the latest response of each other member to this master, by manager ID and then by member.
    """

    context: ReplicaContext
    journal: Journal
    own_seq: int = 0
    own: dict[int, int | None] = attrs.field(factory=dict)
    results: dict[int, PlainResult] = attrs.field(factory=dict)
    responses: dict[int, dict[int, _Response]] = attrs.field(factory=dict)

    def on_own(self, event: PlainChecksummed) -> None:
        """Record this node's checksums."""
        self.own_seq, self.own = event.seq, {manager_id(name): checksum for name, checksum in event.sums}
        for key, checksum in self.own.items():
            if checksum is not None:
                self._learn(PlainResult(key))

    def _own_response(self, key: int) -> _Response | None:
        is_skipped = key in self.own and self.own[key] is None
        return None if is_skipped or not self.own_seq else (self.own_seq, self.own.get(key))

    # --- heartbeats ---

    def add_to[M: (Heartbeat, HeartbeatReply)](self, message: M) -> M:
        """Add a few results, as far as they fit in a datagram. The next beat continues with the following ones."""
        if not self.results:
            return message
        results, first = list(self.results.values()), message.beat * RESULTS_PER_BEAT % len(self.results)
        for result in (results[first:] + results[:first])[:RESULTS_PER_BEAT]:
            if isinstance(message, HeartbeatReply) and (response := self._own_response(result.manager)):
                result = replace(result, own_seq=response[0], checksum=UNSET if response[1] is None else response[1])
            longer = replace(message, plain=(*(message.plain or ()), result))
            if len(bodies.encode(longer)) + SPARE_BYTES > DATAGRAM_FILL_BYTES:
                break
            message = longer
        return message

    def on_message(self, peer: int, message: Heartbeat | HeartbeatReply) -> None:
        """Record the results that another node knows, and its responses."""
        for result in message.plain or ():
            self._learn(result)
            if result.own_seq and result.own_seq <= self.journal.dispatched and result.manager in self.results:
                checksum = None if result.checksum is UNSET else result.checksum
                self.responses.setdefault(result.manager, {})[peer] = result.own_seq, checksum

    def _learn(self, result: PlainResult) -> None:
        """Keep a newer result, unless this node has not reached its entry, whose seq a recovery could then reuse."""
        key = result.manager
        if key not in self.results and len(self.results) >= MANAGERS_MAX:
            return
        known = self.results.setdefault(key, PlainResult(key))
        if (known.seq, known.responses) < (result.seq, result.responses) and result.seq <= self.journal.dispatched:
            self.results[key] = replace(result, own_seq=UNSET, checksum=UNSET)

    # --- comparing ---

    def compare(self) -> None:
        """Compare the responses to each manager's latest check, as the master."""
        if not self.results:
            return
        members = data_members(self.journal)
        for key, known in tuple(self.results.items()):
            latest = self.responses.get(key, {})
            if own := self._own_response(key):
                latest[self.context.me] = own
            self.responses[key] = latest = {node: each for node, each in latest.items() if node in members}
            if latest:
                self._learn(_compared(known, latest, members))

    def differences(self, names: Collection[str]) -> dict[str, PlainDifference]:
        """Return the differences of these managers that no later check has ended, by name."""
        found = {name: result.difference for name in sorted(names) if (result := self.results.get(manager_id(name)))}
        members = data_members(self.journal) if found else ()
        return {name: left for name, each in found.items() if (left := _among(each, members))}

    def compared(self, name: str, seq: int) -> tuple[int, ...]:
        """Return the members on which the check at ``seq``, or a later one, has compared a manager."""
        result = self.results.get(manager_id(name))
        return result.compared if result and result.seq >= seq else ()


def _compared(known: PlainResult, latest: Mapping[int, _Response], members: Collection[int]) -> PlainResult:
    """Return the result of the newest check in ``latest``."""
    seq = max(at for at, _ in latest.values())
    responses = {node: checksum for node, (at, checksum) in latest.items() if at == seq}
    sums = {node: checksum for node, checksum in responses.items() if checksum is not None}
    difference = _among(known.difference, [node for node in members if node in sums or node not in responses])
    if len(sums) > 1:
        difference = _updated(difference, seq, sums, len(members))
    return PlainResult(known.manager, seq, len(responses), tuple(sorted(sums)), difference)


def _updated(
    earlier: PlainDifference | UnsetType, seq: int, sums: Mapping[int, int], members: int
) -> PlainDifference | UnsetType:
    """Return the difference after a check. The members that the check has left out keep their part in it."""
    differing, others = (set(earlier.differing), set(earlier.others)) if earlier else (set(), set())
    usual, count = Counter(sums.values()).most_common(1)[0]
    if count < len(sums):
        found = {node for node, checksum in sums.items() if checksum != usual or 2 * count <= members}
    elif not earlier or (others and differing.issuperset(sums)):  # agreement among those that differed proves nothing
        return earlier
    else:
        found, seq = set(), earlier.seq
    differing = differing.difference(sums) | found
    others = others.union(sums) - differing
    return PlainDifference(seq, tuple(sorted(differing)), tuple(sorted(others))) if differing else UNSET


def _among(found: PlainDifference | UnsetType, nodes: Collection[int]) -> PlainDifference | UnsetType:
    """Return what remains of a difference if only ``nodes`` take part."""
    if not found:
        return UNSET
    differing, others = (tuple(node for node in each if node in nodes) for each in (found.differing, found.others))
    return PlainDifference(found.seq, differing, others) if differing and len(differing + others) > 1 else UNSET
