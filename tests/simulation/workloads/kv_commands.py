"""Random commands for the key-value store, on so few keys and leases that clients get in each other's way."""

from itertools import count
from random import Random
from typing import Final

from tests.simulation.checks.kv_model import KvModel
from txvbcast.kv.watches.cursor import CHANGES_AT_ONCE
from txvbcast.wire.key_names import name_of
from txvbcast.wire.key_range import KeyRange, with_prefix
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Compare, DeleteRangeOp, PutOp, RangeOp, Relation, Step, Target, Txn, TxnCommand
from txvbcast.wire.kv_values import StoredValue

KEYS: Final = (b"c/a", b"c/a/1", b"c/a/2", b"c/b", b"c/b/1")
ALL_KEYS: Final = with_prefix(b"c/")
#: The keys of a revision that is too large for one reactor turn.
BULK_KEYS: Final = with_prefix(b"d/")
#: The IDs of the leases, which are used again after they have ended.
LEASES: Final = range(1 << 35, (1 << 35) + 4)


class RandomCommands:
    """Draws commands. Their conditions come from the model, so they hold unless another command commits first."""

    def __init__(self, random: Random, model: KvModel) -> None:
        self._random = random
        self._model = model
        self._numbers = count()

    def keys(self) -> KeyRange:
        """Draw a key, a prefix, or the range between two keys."""
        key, end = sorted(self._random.sample(KEYS, 2))
        ranges = [KeyRange(key, key + b"\0"), KeyRange(end, end + b"\0"), with_prefix(key), KeyRange(key, end)]
        return self._random.choice([*ranges, ALL_KEYS])

    def lease(self) -> int:
        """Draw a lease, usually one that exists."""
        live = [lease for lease in LEASES if lease in self._model.leases]
        return self._random.choice(live if live and self._random.random() < 0.8 else LEASES)

    def put(self) -> PutOp:
        """Draw a put that attaches, detaches or keeps a lease. A few keep the value."""
        lease = self._random.choice([0, 0, self.lease(), self.lease(), None])
        keeps_value = not lease and self._random.random() < 0.1
        return PutOp(self._random.choice(KEYS), None if keeps_value else self._value(), lease)

    def delete(self) -> DeleteRangeOp:
        """Draw the deletion of a key range."""
        return DeleteRangeOp(*_bounds(self.keys()))

    def compare(self) -> Compare:
        """Draw a comparison of a key range with the current state of its first key."""
        keys = self.keys()
        row = self._row(keys.key)
        operands: dict[Target, int | bytes] = {
            Target.SEQ: row.seq,
            Target.VERSION: row.writes,
            Target.CREATED: row.created,
            Target.MODIFIED: row.modified,
            Target.LEASE: row.lease,
            Target.VALUE: row.value,
        }
        target, relation = self._random.choice(list(operands)), self._random.choice([Relation.EQUAL] * 3 + [*Relation])
        return Compare(*_bounds(keys), target, relation, operands[target])

    def transaction(self) -> TxnCommand:
        """Draw a compare-and-put, with further operations in both branches."""
        random = self._random
        compares = tuple(self.compare() for _ in range(random.choice([0, 1, 1, 2])))
        then, otherwise = [*self._steps(), self.put(), *self._steps()], self._steps()
        return TxnCommand((Txn(compares, len(then), len(otherwise)), *then, *otherwise))

    def bulk_put(self) -> TxnCommand:
        """Return a transaction that a node applies in slices, and that a watch receives in several batches."""
        puts = [PutOp(BULK_KEYS.key + b"%d" % number, b"") for number in range(CHANGES_AT_ONCE + 1)]
        first, last = (PutOp(key, self._value()) for key in self._random.sample(KEYS, 2))
        return TxnCommand((Txn((), len(puts) + 2), first, *puts, last))

    def text_operation(self) -> bytes:
        """Draw the payload of a put or a delete of the native API, with or without a condition on the version."""
        key = self._random.choice(KEYS)
        version = self._random.choice([None, self._row(key).seq])
        if self._random.random() < 0.2:
            return delete_payload(key.decode(), version)
        return put_payload(key.decode(), self._value(), version)

    def _steps(self) -> list[Step]:
        read = RangeOp(*_bounds(self.keys()))
        steps: list[Step] = [self.put(), self.delete(), read, read]
        return self._random.sample(steps, self._random.choice([0, 1, 1, 2]))

    def _row(self, key: bytes) -> StoredValue:
        return self._model.values.get(name_of(key)) or StoredValue(b"", 0, writes=0)

    def _value(self) -> bytes:
        return b"v%d" % next(self._numbers)


def _bounds(keys: KeyRange) -> tuple[bytes, bytes | None]:
    return keys.key, keys.end
