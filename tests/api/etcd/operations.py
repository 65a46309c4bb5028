"""Random KV request bodies that are likely to interact: few keys, few values and nearby revisions."""

import random
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tests.api.etcd.requests import Ago, LeaseOf

#: At most 12 keys including the elections' keys, because etcd's sort is unstable for longer lists.
KEYS: Final = (b"a", b"a\0", b"a/" + b"1" * 3000, b"ab", b"b", b"\0", b"\xff", b"caf\xc3\xa9")
VALUES: Final = (b"", b"1", b"2", b"10", b"\0\xff", b"long " * 60)
#: Larger than the initial flow-control window of an HTTP/2 stream.
LARGE_VALUE: Final = b"0123456789" * 7_000
UNKNOWN_LEASE: Final = 99
#: The maximum number of operations, and of compares, in a transaction.
_OPERATIONS_MAX: Final = 128
#: Value sizes that exceed the log's payload limit and the gRPC message limit, respectively.
_TOO_LARGE: Final = (2_200_000, 2_700_000)
_SORTS: Final = ("NONE", "ASCEND", "DESCEND")
_TARGETS: Final = ("KEY", "VERSION", "CREATE", "MOD", "VALUE")
_RESULTS: Final = ("EQUAL", "GREATER", "LESS", "NOT_EQUAL")

Body = dict[str, Any]


class Operations:
    """A generator of random put, range, delete and transaction requests.

    A transaction never combines an open-ended range deletion with ``ignore_value`` or ``ignore_lease``, because etcd
    panics if such a put finds its key deleted.

    :ivar leases: the leases granted so far.
    """

    def __init__(self, rng: random.Random) -> None:
        self.leases: list[int | LeaseOf] = []
        self._rng = rng
        self._deletes_on = False

    # --- drawing ---

    def chance(self, probability: float) -> bool:
        """Return True with the given probability."""
        return self._rng.random() < probability

    def one_of[T](self, values: Sequence[T]) -> T:
        """Choose one of the values uniformly at random."""
        return self._rng.choice(values)

    def weighted[T](self, weights: Mapping[T, float]) -> T:
        """Choose one of the keys at random, according to its weight."""
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def some(self, probability: float, options: Mapping[str, Any]) -> Body:
        """Return a random subset of ``options`` that includes each with the given probability."""
        return {name: value for name, value in options.items() if self.chance(probability)}

    def revision(self) -> Ago | int:
        """Choose a revision, usually a readable one."""
        ago = self._rng.randrange(12)
        weights: dict[Ago | int, float] = {Ago(ago): 90, Ago(1000): 4, Ago(-1 - ago): 5, -1: 1}
        return self.weighted(weights)

    def lease(self) -> int | LeaseOf:
        """Choose a lease, usually one that has been granted."""
        return self.one_of(self.leases) if self.leases and self.chance(0.93) else UNKNOWN_LEASE

    def keys(self) -> Body:
        """Choose a single key, or a key range of any form."""
        key = self.one_of(KEYS)
        forms = {"one": 45, "prefix": 20, "all": 15, "on": 8, "to": 10, "none": 1}
        match self.weighted(forms):
            case "one":
                return {"key": key}
            case "prefix":
                return {"key": key, "range_end": _after_prefix(key)}
            case "all":
                return {"key": b"\0", "range_end": b"\0"}
            case "on":
                return {"key": key, "range_end": b"\0"}
            case "to":
                return {"key": key, "range_end": self.one_of(KEYS)}
            case _:
                return self.some(0.5, {"range_end": b"b"})

    # --- operations ---

    def put(self, key: bytes | None = None) -> Body:
        """Generate a put of ``key`` within a transaction, or of a random key if ``key`` is None."""
        body: Body = {"key": self.one_of(KEYS) if key is None else key, "value": self._value()}
        ignoring = {} if key is not None and self._deletes_on else {"ignore_value": 6, "ignore_lease": 6, "odd": 3}
        match self.weighted({"plain": 60, "lease": 25, **ignoring}):
            case "lease":
                body["lease"] = self.lease()
            case "ignore_value":
                body |= {"value": b"", "ignore_value": True}
            case "ignore_lease":
                body["ignore_lease"] = True
            case "odd":
                body |= self.some(0.5, {"key": b"", "ignore_value": True, "ignore_lease": True, "lease": self.lease()})
        return body | self.some(0.3, {"prev_kv": True})

    def _value(self) -> bytes:
        return LARGE_VALUE if self.chance(0.03) else self.one_of(VALUES)

    def too_large(self) -> Body:
        """Generate a put that exceeds a size limit."""
        return {"key": self.one_of(KEYS), "value": b"x" * self.one_of(_TOO_LARGE)}

    def range(self) -> Body:
        """Generate a range request."""
        body = self.keys() | self.some(0.25, {"revision": self.revision(), "limit": self._rng.randrange(-1, 5)})
        body |= self.some(0.2, {"sort_order": self.one_of(_SORTS), "sort_target": self.one_of(_TARGETS)})
        body |= self.some(0.12, {"serializable": True, "keys_only": True, "count_only": True})
        bounds = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        return body | self.some(0.06, {name: self.revision() for name in bounds})

    def delete_range(self) -> Body:
        """Generate a delete request, usually for a single key."""
        body = self.keys() if self.chance(0.2) else {"key": self.one_of(KEYS)}
        return body | self.some(0.4, {"prev_kv": True})

    # --- transactions ---

    def txn(self, depth: int = 0, free: list[bytes] | None = None) -> Body:
        """Generate a transaction.

        :param depth: the number of enclosing transactions.
        :param free: the keys that the enclosing transactions do not write. A key may be written only once.
        """
        if depth == 0 and self.chance(0.02):
            return self._long_txn()
        if free is None:
            free = self._rng.sample(KEYS, len(KEYS))
            self._deletes_on = self.chance(0.3)
        body: Body = {"compare": [self._compare() for _ in range(self.weighted({0: 3, 1: 5, 2: 2}))]}
        for branch in ("success", "failure"):
            left = free.copy()  # only one of the two branches runs
            body[branch] = [self._operation(depth, left) for _ in range(self._rng.randrange(4))]
        return body

    def _compare(self) -> Body:
        keys = self.keys() if self.chance(0.2) else {"key": self.one_of(KEYS)}
        operands: dict[str, Body] = {
            "VERSION": {"version": self.one_of((0, 1, 2, 3))},
            "CREATE": {"create_revision": self.one_of((0, self.revision()))},
            "MOD": {"mod_revision": self.one_of((0, self.revision()))},
            "VALUE": {"value": self.one_of(VALUES)},
            "LEASE": {"lease": self.one_of((0, self.lease()))},
        }
        target = self.one_of(list(operands))
        operand = self.some(0.97, operands[target])
        has_order = not operand.get("lease")  # server-chosen lease IDs have no comparable order
        result = self.one_of(_RESULTS if has_order else ("EQUAL", "NOT_EQUAL"))
        return {**keys, "target": target, "result": result, **operand}

    def _operation(self, depth: int, free: list[bytes]) -> Body:
        key = free.pop() if free and self.chance(0.97) else self.one_of(KEYS)
        kinds = {"put": 45, "range": 30, "delete": 15, "delete range": 3, "txn": 10 >> depth, "nothing": 0.4}
        match self.weighted(kinds):
            case "put":
                return {"request_put": self.put(key)}
            case "range":
                return {"request_range": self.range()}
            case "delete":
                return {"request_delete_range": {"key": key} | self.some(0.4, {"prev_kv": True})}
            case "delete range":
                return {"request_delete_range": {"key": key, "range_end": b"\0" if self._deletes_on else key + b"~"}}
            case "txn":
                return {"request_txn": self.txn(depth + 1, free)}
            case _:
                return {}

    def _long_txn(self) -> Body:
        """Generate a transaction with the maximum number of operations or compares, or one more."""
        count = _OPERATIONS_MAX + self.one_of((0, 1))
        compare = {"key": b"a", "target": "VERSION", "result": "NOT_EQUAL", "version": 1000}
        operation = {"request_range": {"key": self.one_of(KEYS)}}
        match self.one_of(("compare", "success", "failure", "nested")):
            case "compare":
                return {"compare": [compare] * count}
            case "nested":
                inner = {"request_txn": {"success": [operation] * (count - 1)}}
                return {"success": [inner, operation]}
            case branch:
                return {branch: [operation] * count}


def _after_prefix(prefix: bytes) -> bytes:
    """Return the end of the range of keys that start with ``prefix``."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
