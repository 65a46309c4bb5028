"""The reference model: a dictionary and a list of events, computed from the committed log without the real store."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import attrs

from txvbcast.wire.key_names import range_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import Delete, Put, decode_operation
from txvbcast.wire.kv_operations import (
    Compact,
    DeleteRangeOp,
    GrantLease,
    PutOp,
    RangeOp,
    RevokeLease,
    Txn,
    TxnCommand,
    UpdateLeases,
)
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry


class Mismatch(AssertionError):
    """The service has broken a guarantee."""


class KeyState(NamedTuple):
    """A key after a change, as every port reports it. A deleted key has only a revision."""

    key: bytes
    revision: int
    value: bytes = b""
    created: int = 0
    writes: int = 0
    lease: int = 0


class Event(NamedTuple):
    """A change of one key by the log entry ``seq``."""

    seq: int
    revision: int
    after: KeyState
    before: KeyState | None


class Outcome(NamedTuple):
    """A command that took effect. ``succeeded`` is false if a transaction's comparison failed.

    :ivar reads: the keys that each of its reads has found.
    """

    parts: Sequence[Any]
    seq: int
    revision: int
    succeeded: bool
    reads: list[list[KeyState]]


def parts_of(command: Any) -> Sequence[Any]:
    """Return a command's comparisons and writes, which do not depend on how a port wraps them."""
    if isinstance(command, Put):
        return [PutOp(command.key.encode(), command.value)]
    if isinstance(command, Delete):
        return [DeleteRangeOp(*range_of(command.key.encode()))]
    if isinstance(command, TxnCommand):
        return [part for step in command.steps for part in parts_of(step)]
    if isinstance(command, Txn):
        return command.compares
    return [] if isinstance(command, RangeOp) else [command]


@attrs.define
class Reference:
    """A key-value store that never discards an event.

    :ivar history_changes: the number of events that a real store must keep, unless a client compacts them.
    :ivar seq: the last log entry that was applied.
    :ivar expired: the number of leases that have expired.
    """

    history_changes: int
    seq: int = 0
    revision: int = 0
    compacted: int = 0
    expired: int = 0
    events: list[Event] = attrs.field(factory=list)
    outcomes: list[Outcome] = attrs.field(factory=list)
    leases: set[int] = attrs.field(factory=set)
    _keys: dict[bytes, KeyState] = attrs.field(factory=dict)
    _lease_updates: int = 0
    _reads: list[list[KeyState]] = attrs.field(factory=list)  # of the latest command

    def apply(self, entry: Entry, is_skipped: bool) -> None:
        """Apply a committed log entry, unless it has been applied before."""
        if entry.seq <= self.seq:
            return
        self.seq = entry.seq
        if entry.flight is None or is_skipped:
            return
        names = [label.rm for label in labels_of(entry.flight) for _ in range(label.count)]
        for name, payload in zip(names, entry.flight.items, strict=True):
            if name == "kv":
                self._execute(decode_operation(payload), entry.epoch)

    def _execute(self, command: Any, epoch: int) -> None:
        succeeded, self._reads = True, []
        if isinstance(command, UpdateLeases):
            if (command.epoch, command.updates) == (epoch, self._lease_updates):
                self._lease_updates += 1
                self.expired += sum(map(self._revoke, command.expired))
            return
        if isinstance(command, GrantLease):
            self.leases.add(command.lease)  # no ID is used twice
            is_accepted = True
        elif isinstance(command, RevokeLease):
            is_accepted = self._revoke(command.lease)
        elif isinstance(command, Compact):
            is_accepted = self.compacted < command.revision <= self.revision
            self.compacted = command.revision if is_accepted else self.compacted
        elif isinstance(command, TxnCommand) and isinstance(choice := command.steps[0], Txn):
            # The only comparison in use is "the key has been written more than N times".
            succeeded = all(self._keys.get(c.key, KeyState(c.key, 0)).writes > c.operand for c in choice.compares)
            branch = command.steps[1 : 1 + choice.then] if succeeded else command.steps[1 + choice.then :]
            is_accepted = self._write(branch)
        else:
            is_accepted = self._write(parts_of(command))
        if is_accepted:
            self.outcomes.append(Outcome(parts_of(command), self.seq, self.revision, succeeded, self._reads))

    def _revoke(self, lease: int) -> bool:
        if lease not in self.leases:
            return False
        self.leases.remove(lease)
        return self._write(
            [DeleteRangeOp(*range_of(key)) for key in sorted(self._keys) if self._keys[key].lease == lease]
        )

    def _write(self, steps: Sequence[Any]) -> bool:
        """Run operations as one revision. Return False, and change nothing, if a lease does not exist."""
        if any(isinstance(step, PutOp) and step.lease and step.lease not in self.leases for step in steps):
            return False
        revision = self.revision + 1
        for step in steps:
            if isinstance(step, PutOp):
                old = self._keys.get(step.key, KeyState(step.key, 0, created=revision))
                self._change(KeyState(step.key, revision, step.value, old.created, old.writes + 1, step.lease))
            elif isinstance(step, RangeOp):
                self._reads.append(
                    [self._keys[key] for key in filter(KeyRange(step.key, step.end).has, sorted(self._keys))]
                )
            else:
                for key in filter(KeyRange(step.key, step.end).has, sorted(self._keys)):
                    self._change(KeyState(key, revision))
        return True

    def _change(self, after: KeyState) -> None:
        self.revision = after.revision
        self.events.append(Event(self.seq, after.revision, after, self._keys.pop(after.key, None)))
        if after.writes:
            self._keys[after.key] = after

    def kept_from(self, unit: str) -> int:
        """Return the ``revision`` or ``seq`` from which every node must still have all events."""
        dropped = [getattr(event, unit) + 1 for event in self.events[: -self.history_changes + 1][-1:]]
        if unit == "revision":
            return max([self.compacted, *dropped])
        return max([0, *dropped, *(event.seq + 1 for event in self.events if event.revision < self.compacted)])

    def check_acknowledged(self, command: Any, since: int, **reported: object) -> None:
        """Check that a command took effect after the first ``since`` outcomes, with the reported outcome fields."""
        parts = list(parts_of(command))
        found = [outcome for outcome in self.outcomes[since:] if list(outcome.parts) == parts]
        if not any(all(getattr(outcome, name) == value for name, value in reported.items()) for outcome in found):
            raise Mismatch(f"wrong response: {command} was acknowledged with {reported}, but the log has {found}")
