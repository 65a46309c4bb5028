"""Find the keys that a request may read or change, and the earlier requests with which it conflicts."""

from bisect import bisect_left, insort
from collections.abc import Iterable
from typing import Final

import attrs

from txvbcast.client.query import QueryMessage
from txvbcast.wire import client_messages as wire
from txvbcast.wire.key_names import range_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange, with_prefix
from txvbcast.wire.kv import Delete, Put, decode_operation
from txvbcast.wire.kv_operations import DeleteRangeOp, GrantLease, PutOp, Txn, TxnCommand

#: The index's lists of all requests, and of those that use more than single keys.
_ALL: Final = "all"
_WIDE: Final = "wide"


@attrs.frozen
class Footprint:
    """The keys that a request uses.

    :ivar rm: the key-value store, or None for a query such as ``status``, which depends on all of them.
    :ivar used: the ranges that it may read or change.
    :ivar changed: the ranges that it may change.
    :ivar names_keys: False if the ranges are only assumed, as for the revocation of a lease.
    """

    rm: str | None
    used: tuple[KeyRange, ...]
    changed: tuple[KeyRange, ...] = ()
    names_keys: bool = True

    def conflicts_with(self, other: Footprint) -> bool:
        """Return whether the order of the two requests may matter."""
        is_same_store = self.rm == other.rm or None in (self.rm, other.rm)
        return is_same_store and (_overlap(self.changed, other.used) or _overlap(other.changed, self.used))

    @property
    def single_keys(self) -> set[bytes] | None:
        """The keys that the request uses, or None if it uses a longer range."""
        return {each.key for each in self.used} if all(each.is_single for each in self.used) else None


def _overlap(ranges: Iterable[KeyRange], others: tuple[KeyRange, ...]) -> bool:
    return any(one.has(other.key) or other.has(one.key) for one in ranges for other in others)


def _single(key: bytes) -> KeyRange:
    return KeyRange(*range_of(key))


def of_payload(rm: str, payload: bytes) -> Footprint:
    """Return the footprint of a key-value command. The client does not know a lease's keys, so it assumes all."""
    read: list[KeyRange] = []
    changed: list[KeyRange] = []
    match decode_operation(payload):
        case Put(key=key) | Delete(key=key):
            changed.append(_single(key.encode()))
        case TxnCommand(steps=steps):
            for step in steps:
                if isinstance(step, Txn):
                    read += [KeyRange(each.key, each.end) for each in step.compares]
                elif isinstance(step, PutOp):
                    changed.append(_single(step.key))
                else:
                    (changed if isinstance(step, DeleteRangeOp) else read).append(KeyRange(step.key, step.end))
        case GrantLease():
            pass
        case _:
            return Footprint(rm, (EVERYTHING,), (EVERYTHING,), names_keys=False)
    return Footprint(rm, (*read, *changed), tuple(changed))


def of_submission(rm: str, payload: bytes) -> Footprint:
    """Return a footprint that conflicts with any use of the keys that ``payload`` names. It may be for any manager."""
    footprint = of_payload(rm, payload)
    named = footprint.used if footprint.names_keys else ()
    return Footprint(rm, named, named)


def of_query(message: QueryMessage) -> Footprint:
    """Return the footprint of a call that begins with ``message``."""
    match message:
        case wire.GetKeys():
            return Footprint(message.rm, tuple(_single(key.encode()) for key in message.keys))
        case wire.AskLastSeq():
            return Footprint(message.rm, ())
        case wire.ListKeys():
            return Footprint(message.rm, (with_prefix(message.prefix.encode()),))
        case wire.ReadSpans(transaction=bytes(transaction)):
            return of_payload(message.rm, transaction)
        case wire.AskManager():
            return Footprint(message.rm, (EVERYTHING,))
    return Footprint(None, (EVERYTHING,))


class FootprintIndex:
    """Numbered requests, indexed by key so that a request for single keys is not compared with all others."""

    def __init__(self) -> None:
        self._footprints: dict[int, Footprint] = {}
        self._numbers: dict[bytes | str, list[int]] = {}

    def __bool__(self) -> bool:
        return bool(self._footprints)

    def add(self, number: int, footprint: Footprint) -> None:
        """Add a request."""
        self._footprints[number] = footprint
        for name in _lists_of(footprint):
            insort(self._numbers.setdefault(name, []), number)

    def discard(self, number: int) -> None:
        """Remove a request if it is present."""
        footprint = self._footprints.pop(number, None)
        for name in _lists_of(footprint) if footprint is not None else ():
            numbers = self._numbers[name]
            del numbers[bisect_left(numbers, number)]
            if not numbers:
                del self._numbers[name]

    def conflict_before(self, number: int, footprint: Footprint) -> int:
        """Return a request below ``number`` that conflicts with ``footprint``, preferably the latest, or 0."""
        keys = footprint.single_keys
        names: tuple[bytes | str, ...] = (_ALL,) if keys is None else (*keys, _WIDE)
        for name in names:
            numbers = self._numbers.get(name, ())
            for offset in reversed(range(bisect_left(numbers, number))):
                if footprint.conflicts_with(self._footprints[numbers[offset]]):
                    return numbers[offset]
        return 0

    def take_conflicts(self, number: int, footprint: Footprint) -> list[int]:
        """Remove and return all requests below ``number`` that conflict with ``footprint``."""
        taken = []
        while conflict := self.conflict_before(number, footprint):
            self.discard(conflict)
            taken.append(conflict)
        return taken


def _lists_of(footprint: Footprint) -> tuple[bytes | str, ...]:
    keys = footprint.single_keys
    return (_ALL, _WIDE) if keys is None else (_ALL, *keys)
