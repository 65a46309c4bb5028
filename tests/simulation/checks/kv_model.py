"""A model of the key-value store: a dictionary and a list of events, which share no code with ``txvbcast.kv``."""

from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from operator import eq, gt, lt, ne

import attrs

from txvbcast.wire import kv_operations as ops
from txvbcast.wire.key_names import key_of, name_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv import Delete, Operation, Put
from txvbcast.wire.kv_operations import CommandFailure, Relation, Target
from txvbcast.wire.kv_values import KeyEvent, StoredValue

Rows = list[tuple[str, StoredValue]]

_RELATIONS = {Relation.EQUAL: eq, Relation.NOT_EQUAL: ne, Relation.LESS: lt, Relation.GREATER: gt}
_FIELDS = {
    Target.SEQ: "seq",
    Target.VERSION: "writes",
    Target.CREATED: "create_revision",
    Target.MODIFIED: "mod_revision",
    Target.LEASE: "lease",
    Target.VALUE: "value",
}


@attrs.frozen
class ModelResult:
    """The result of a command.

    :ivar revision: the revision after the command, or 0 if its result has none.
    :ivar steps: for each executed operation, whether its condition held, the number of changed keys, or the rows read.
    :ivar position: for a successful single-key put, the position of its event.
    """

    revision: int = 0
    steps: tuple[int | Rows, ...] = ()
    failure: CommandFailure = CommandFailure.NONE
    position: int | None = attrs.field(default=None, eq=False)


@attrs.define(eq=False)
class ModelLease:
    """One grant of a lease. ``grant`` is its number among all grants, which tells it from others with the same ID.

    :ivar checkpoint: the remaining time that the log records for the next master, if any.
    """

    ttl_s: int
    grant: int = 0
    has_expired: bool = False
    checkpoint: ops.LeaseCheckpoint | None = None


@attrs.define(eq=False)
class KvModel:
    """The contents of a store without a quota. A **position** is a count of its ``events``.

    :ivar exact_from: the first entry whose overwritten puts return a version that cannot match, or 0 if none does yet.
    """

    values: dict[str, StoredValue] = attrs.field(factory=dict)
    leases: dict[int, ModelLease] = attrs.field(factory=dict)
    revision: int = 1
    compacted: int = -1
    grants: int = 0
    lease_updates: int = 0
    exact_from: int = 0
    events: list[KeyEvent] = attrs.field(factory=list)

    def position_after(self, revision: int) -> int:
        """Return the number of events up to ``revision``."""
        return bisect_right(self.events, revision, key=lambda event: event.after.modified)

    def returned_version(self, position: int) -> int:
        """Return the version that the put at ``position`` returns. Its whole entry must have been applied."""
        put, *later = self.events[position:]
        seq = put.after.seq
        is_overwritten = any(event.name == put.name and event.after.seq == seq for event in later)
        return seq - 1 if is_overwritten and 0 < self.exact_from <= seq else seq

    def values_at(self, position: int) -> Mapping[str, StoredValue]:
        """Return all keys as they were at ``position``."""
        if position == len(self.events):
            return self.values
        values = {**self.values, **{event.name: event.before for event in reversed(self.events[position:])}}
        return {name: value for name, value in values.items() if value is not None}

    def rows(self, keys: KeyRange, position: int | None = None) -> Rows:
        """Return the keys of a range in order, by default the current ones."""
        values = self.values if position is None else self.values_at(position)
        return [(name, values[name]) for name in sorted((k for k in values if keys.has(key_of(k))), key=key_of)]

    def holds(self, compare: ops.Compare, position: int | None = None) -> bool:
        """Return whether a comparison holds, by default for the current keys."""
        rows = self.rows(KeyRange(compare.key, compare.end), position)
        if not rows and compare.target is Target.VALUE:
            return False
        fields = [getattr(value, _FIELDS[compare.target]) for _, value in rows] or [0]
        return all(_RELATIONS[compare.relation](field, compare.operand) for field in fields)

    def apply(self, command: Operation | ops.Command, seq: int, epoch: int) -> ModelResult:
        """Execute a command of the log entry with this seq and epoch."""
        match command:
            case Put() | Delete():
                return self._write_text_key(command, seq)
            case ops.PutOp() | ops.DeleteRangeOp():
                return self._transact((command,), seq)
            case ops.TxnCommand():
                return self._transact(command.steps, seq)
            case ops.Compact(revision) if revision > self.revision:
                return ModelResult(failure=CommandFailure.IN_FUTURE)
            case ops.Compact(revision) if revision <= self.compacted:
                return ModelResult(failure=CommandFailure.COMPACTED)
            case ops.Compact(revision):
                self.compacted = revision
            case ops.GrantLease(lease) if lease in self.leases:
                return ModelResult(failure=CommandFailure.LEASE_EXISTS)
            case ops.GrantLease(lease, ttl_s):
                self.grants += 1
                self.leases[lease] = ModelLease(ttl_s, self.grants)
            case ops.RevokeLease(lease) if lease not in self.leases:
                return ModelResult(failure=CommandFailure.NO_SUCH_LEASE)
            case ops.RevokeLease(lease):
                self._end(lease, seq)
            case ops.ExpireLeases() if command.epoch == epoch:
                self._expire(command.leases, self.grants, seq)
            case ops.UpdateLeases() if (command.epoch, command.updates) == (epoch, self.lease_updates):
                self.lease_updates += 1
                self._expire(command.expired, command.grants, seq)
                for lease, checkpoint in (*((each, None) for each in command.cleared), *command.checkpoints):
                    if lease in self.leases and self.leases[lease].grant <= command.grants:
                        self.leases[lease].checkpoint = checkpoint
        return ModelResult(self.revision)

    def _write_text_key(self, operation: Operation, seq: int) -> ModelResult:
        key = operation.key.encode()
        row = self.values.get(name_of(key))
        version = row.seq if row else 0
        if matches := operation.if_version in (None, version):
            step = ops.PutOp(key, operation.value) if type(operation) is Put else ops.DeleteRangeOp(key, key + b"\0")
            self._transact((step,), seq)
        found = seq - 1 if matches and self.exact_from and version == seq else version
        is_put = matches and type(operation) is Put
        return ModelResult(steps=(matches, found), position=len(self.events) - 1 if is_put else None)

    def _plan(self, steps: Sequence[ops.Step]) -> Iterator[bool | ops.Step]:
        """Yield the operations to execute, with the result of its comparisons in the place of each ``Txn``."""
        offset = 0
        while offset < len(steps):
            step, offset = steps[offset], offset + 1
            if isinstance(step, ops.Txn):
                held, middle = all(map(self.holds, step.compares)), offset + step.then
                yield held
                yield from self._plan(steps[offset:middle] if held else steps[middle : middle + step.otherwise])
                offset = middle + step.otherwise
            else:
                yield step

    def _failure(self, step: bool | ops.Step) -> CommandFailure:
        match step:
            case ops.PutOp(key, value, lease) if None in (value, lease) and name_of(key) not in self.values:
                return CommandFailure.NO_SUCH_KEY
            case ops.PutOp(lease=lease) if lease and lease not in self.leases:
                return CommandFailure.NO_SUCH_LEASE
            case ops.RangeOp(revision=revision) if revision > self.revision:
                return CommandFailure.IN_FUTURE
            case ops.RangeOp(revision=revision) if 0 < revision < self.compacted:
                return CommandFailure.COMPACTED
        return CommandFailure.NONE

    def _transact(self, steps: Sequence[ops.Step], seq: int) -> ModelResult:
        planned, revision = list(self._plan(steps)), self.revision + 1
        for failure in filter(None, map(self._failure, planned)):
            return ModelResult(failure=failure)
        results: list[int | Rows] = []
        for step in planned:
            match step:
                case bool():
                    results.append(step)
                case ops.PutOp():
                    self._put(step, seq, revision)
                    results.append(1)
                case ops.DeleteRangeOp(key, end):
                    results.append(self._delete(self.rows(KeyRange(key, end)), seq, revision))
                case ops.RangeOp(key, end, past):
                    results.append(self.rows(KeyRange(key, end), self.position_after(past) if past else None))
        return ModelResult(self.revision, tuple(results))

    def _put(self, put: ops.PutOp, seq: int, revision: int) -> None:
        name = name_of(put.key)
        before = self.values.get(name)
        old = before or StoredValue(b"", seq, revision, writes=0)
        value, lease = old.value if put.value is None else put.value, old.lease if put.lease is None else put.lease
        self.values[name] = StoredValue(value, seq, old.create_revision, revision, old.writes + 1, lease)
        self.events.append(KeyEvent(name, self.values[name], before))
        self.revision = revision

    def _delete(self, rows: Rows, seq: int, revision: int) -> int:
        for name, _ in rows:
            self.events.append(KeyEvent(name, StoredValue(b"", seq, 0, revision, 0), self.values.pop(name)))
            self.revision = revision
        return len(rows)

    def _expire(self, leases: Sequence[int], grants: int, seq: int) -> None:
        for lease in leases:
            if lease in self.leases and self.leases[lease].grant <= grants:
                self.leases[lease].has_expired = True
                self._end(lease, seq)

    def _end(self, lease: int, seq: int) -> None:
        del self.leases[lease]
        self._delete([row for row in self.rows(KeyRange(b"", None)) if row[1].lease == lease], seq, self.revision + 1)
