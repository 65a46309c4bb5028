"""A replicated counter whose nodes vote, by three-phase commit, to keep it between 0 and a limit."""

import re
from collections.abc import Mapping

from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory, Refused, Tx


def amount(tx: Tx) -> int | None:
    return int(tx.payload) if re.fullmatch(rb"[+-]?[0-9]{1,18}", tx.payload) else None


@provider(IPlugin, IResourceManagerFactory)  # the class is its own factory
@implementer(IResourceManager)
class Counter:
    plugin = "counter"
    required_mode = "3pc"  # instead of 2pc

    @classmethod
    def make(cls, name: str, options: Mapping[str, object]) -> Counter:
        if unknown := options.keys() - {"limit"}:
            raise ValueError(f"{unknown.pop()}: unknown option; expected only limit")
        limit = options.get("limit")
        if type(limit) is not int or limit < 1:
            raise ValueError(f"limit: expected a whole number above 0, got {limit!r}")
        return cls(name, limit)

    def __init__(self, name: str, limit: int) -> None:
        self.name, self.limit = name, limit
        self.applied_seq = self.value = 0
        self.prepared: dict[tuple[str, int], int] = {}

    def prepare(self, tx: Tx) -> bool | Refused:
        change = amount(tx)
        if change is None:
            return Refused("expected a whole number, such as +3 or -5")
        changes = [change, *self.prepared.values()]  # each prepared transaction may still commit or abort
        lowest, highest = (self.value + sum(side(0, each) for each in changes) for side in (min, max))
        if lowest < 0 or highest > self.limit:
            fits_alone = 0 <= self.value + change <= self.limit  # then only undecided transactions are in the way
            return Refused(f"the counter is {self.value} and must stay from 0 to {self.limit}", retry=fits_alone)
        self.prepared[tx.flight, tx.index] = change
        return True

    def commit(self, tx: Tx) -> bytes:  # deterministic: the limit is checked only in prepare
        self.abort(tx)
        self.value += amount(tx) or 0
        return b"%d" % self.value

    def abort(self, tx: Tx) -> None:
        self.prepared.pop((tx.flight, tx.index), None)

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, state: bytes, seq: int) -> None:
        self.value, self.applied_seq = int(state), seq
