"""Performs what concerns several keys of a store at once, and leases; what it answers is the same on every node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from operator import eq, gt, lt, ne
from typing import Any, Final

import attrs

from txvbcast.kv.store import KvStore
from txvbcast.wire.key_names import key_of, name_of
from txvbcast.wire.kv_operations import (
    Command,
    CommandFailure,
    CommandResult,
    Compact,
    Compare,
    DeleteRangeOp,
    ExpireLeases,
    GrantLease,
    OpResponse,
    PutOp,
    RangeOp,
    Relation,
    RevokeLease,
    Step,
    Target,
    Txn,
    TxnCommand,
)
from txvbcast.wire.kv_values import StoredValue

_HOLDS: Final[Mapping[Relation, Callable[[Any, Any], bool]]] = {
    Relation.EQUAL: eq,
    Relation.NOT_EQUAL: ne,
    Relation.LESS: lt,
    Relation.GREATER: gt,
}
_FACTS: Final[Mapping[Target, Callable[[StoredValue], Any]]] = {
    Target.SEQ: lambda value: value.version,
    Target.VERSION: lambda value: value.count,
    Target.CREATED: lambda value: value.created or value.version,
    Target.MODIFIED: lambda value: value.modified or value.version,
    Target.LEASE: lambda value: value.lease,
    Target.VALUE: lambda value: value.value,
}


class CommandRejected(Exception):
    """Nothing of a command is done, since one of its steps cannot be."""

    def __init__(self, failure: CommandFailure) -> None:
        super().__init__(failure.value)
        self.failure = failure


def perform(store: KvStore, command: Command, seq: int, epoch: int) -> CommandResult:
    """Do what a command says.

    :param seq, epoch: of the entry of the log that it is in.
    """
    try:
        done = _PERFORM[type(command)](CommandExecutor(store, seq, epoch), command)
    except CommandRejected as refusal:
        return CommandResult(store.revision, refusal.failure)
    return CommandResult(store.revision, done=done)


class CommandExecutor:
    """One command at work.

    :ivar revision: that of what it changes.
    """

    __slots__ = ("epoch", "revision", "seq", "store")

    def __init__(self, store: KvStore, seq: int, epoch: int) -> None:
        self.store = store
        self.seq = seq
        self.epoch = epoch
        self.revision = store.revision + 1

    # --- keys -----------------------------------------------------------------------------------

    def transact(self, transaction: TxnCommand) -> OpResponse:
        """Choose, look whether all can be done that is chosen, and do it."""
        try:
            transaction.check()
        except ValueError as error:
            raise CommandRejected(CommandFailure.MALFORMED) from error
        steps = transaction.steps
        held = [isinstance(step, Txn) and all(map(self.holds, step.compares)) for step in steps]
        chosen = _Chosen(steps, held)
        planned = [steps[place] for place in chosen.places(0, len(steps))]
        for step in planned:
            self.check_kept(step)
            self.check_lease(step)
        for step in planned:
            self.check_read(step)
        place, done = self.store.history.end, self._do(chosen, 0, len(steps))
        return OpResponse(place, self.store.revision, steps=done)

    def step(self, step: Step) -> OpResponse:
        """A single one; if both its lease and its key are missing, it is refused for the lease, as in etcd."""
        self.check_lease(step)
        self.check_kept(step)
        place = self.store.history.end
        count = self._change(step)
        return OpResponse(place, self.store.revision, count)

    def holds(self, compare: Compare) -> bool:
        """Whether it does for every key of its span."""
        holds, fact = _HOLDS[compare.relation], _FACTS[compare.target]
        found = [value for _, value in self.store.between(compare.key, compare.end)]
        if not found:
            return compare.target is not Target.VALUE and holds(0, compare.operand)
        return all(holds(fact(value), compare.operand) for value in found)

    def check_kept(self, step: Step) -> None:
        """See that a key is there whose value or lease a step keeps.

        :raises CommandRejected: it is not.
        """
        if isinstance(step, PutOp) and None in (step.value, step.lease) and name_of(step.key) not in self.store.values:
            raise CommandRejected(CommandFailure.NO_SUCH_KEY)

    def check_lease(self, step: Step) -> None:
        """See that the lease of what a step writes is there.

        :raises CommandRejected: it is not.
        """
        if isinstance(step, PutOp) and step.lease and step.lease not in self.store.held:
            raise CommandRejected(CommandFailure.NO_SUCH_LEASE)

    def check_read(self, step: Step) -> None:
        """See that what a step looks at is known.

        :raises CommandRejected: it is not, or not yet.
        """
        if isinstance(step, RangeOp) and step.revision > self.store.revision:
            raise CommandRejected(CommandFailure.IN_FUTURE)
        if isinstance(step, RangeOp) and step.revision and step.revision < self.store.compacted:
            raise CommandRejected(CommandFailure.COMPACTED)

    def _do(self, chosen: _Chosen, begin: int, end: int) -> tuple[OpResponse, ...]:
        done, place = [], begin
        while place < end:
            step, before = chosen.steps[place], self.store.history.end
            place += 1
            if isinstance(step, Txn):
                steps = self._do(chosen, *chosen.branch(place - 1))
                count = self.store.history.end - before
                done.append(OpResponse(before, self.store.revision, count, chosen.held[place - 1], steps))
                place += step.then + step.otherwise
            else:
                count = self._change(step)
                done.append(OpResponse(before, self.store.revision, count))
        return tuple(done)

    def _change(self, step: Step) -> int:
        """Do a step that is no choice; how many keys it has changed."""
        if isinstance(step, PutOp):
            self._set(step)
            return 1
        if isinstance(step, DeleteRangeOp):
            return self.remove([name for name, _ in self.store.between(step.key, step.end)])
        return 0

    def _set(self, step: PutOp) -> None:
        name = name_of(step.key)
        row = self.store.values.get(name)
        content = row.value if step.value is None and row is not None else step.value or b""
        lease = row.lease if step.lease is None and row is not None else step.lease or 0
        self.store.write(name, content, lease, self.seq, self.revision)
        self.store.revision = self.revision

    def remove(self, names: Sequence[str]) -> int:
        """Delete keys that are there; how many they are."""
        for name in names:
            self.store.delete(name, self.seq, self.revision)
        if names:
            self.store.revision = self.revision
        return len(names)

    def compact(self, command: Compact) -> None:
        """Have nobody read what was before."""
        if command.revision > self.store.revision:
            raise CommandRejected(CommandFailure.IN_FUTURE)
        if command.revision <= self.store.compacted_at:
            raise CommandRejected(CommandFailure.COMPACTED)
        self.store.compact(command.revision)

    # --- leases -----------------------------------------------------------------------------------

    def grant(self, command: GrantLease) -> None:
        """Begin one."""
        if command.lease in self.store.held:
            raise CommandRejected(CommandFailure.LEASE_EXISTS)
        self.store.held[command.lease] = set()
        self.store.leases.put(str(command.lease), command.ttl_s)

    def revoke(self, command: RevokeLease) -> None:
        """End one, and delete its keys."""
        if command.lease not in self.store.held:
            raise CommandRejected(CommandFailure.NO_SUCH_LEASE)
        self._end(command.lease)

    def expire(self, command: ExpireLeases) -> None:
        """End those that are still there, if the master that says so has ordered it."""
        for lease in command.leases if command.epoch == self.epoch else ():
            if lease in self.store.held:
                self._end(lease)

    def _end(self, lease: int) -> None:
        self.revision = self.store.revision + 1
        self.remove(sorted(self.store.held[lease], key=key_of))
        del self.store.held[lease]
        self.store.leases.remove(str(lease))


@attrs.frozen
class _Chosen:
    """The steps of a transaction, and of which choices all compares hold."""

    steps: Sequence[Step]
    held: Sequence[bool]

    def branch(self, place: int) -> tuple[int, int]:
        """Where the steps begin and end that a choice has led to."""
        step = self.steps[place]
        assert isinstance(step, Txn)
        middle = place + 1 + step.then
        return (place + 1, middle) if self.held[place] else (middle, middle + step.otherwise)

    def places(self, begin: int, end: int) -> Iterable[int]:
        """Those of all steps that are to be done."""
        place = begin
        while place < end:
            step = self.steps[place]
            yield place
            place += 1
            if isinstance(step, Txn):
                yield from self.places(*self.branch(place - 1))
                place += step.then + step.otherwise


_PERFORM: Final[Mapping[type, Callable[[CommandExecutor, Any], OpResponse | None]]] = {
    PutOp: CommandExecutor.step,
    DeleteRangeOp: CommandExecutor.step,
    TxnCommand: CommandExecutor.transact,
    Compact: CommandExecutor.compact,
    GrantLease: CommandExecutor.grant,
    RevokeLease: CommandExecutor.revoke,
    ExpireLeases: CommandExecutor.expire,
}
