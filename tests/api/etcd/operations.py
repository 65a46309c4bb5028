"""Bodies of requests to the store, drawn so that they meet: few keys, few values, revisions close by."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeVar

from tests.api.etcd.requests import Ago, LeaseOf

#: With those of the elections no more than 12: etcd mixes up equals when it sorts more.
KEYS: Final = (b"a", b"a\0", b"a/" + b"1" * 3000, b"ab", b"b", b"\0", b"\xff", b"caf\xc3\xa9")
VALUES: Final = (b"", b"1", b"2", b"10", b"\0\xff", b"long " * 60)
#: More than a client takes of one stream of HTTP/2 before it has read some.
LARGE_VALUE: Final = b"0123456789" * 7_000
UNKNOWN_LEASE: Final = 99
#: The most operations of a transaction, and the most compares.
_OPERATIONS_MAX: Final = 128
#: Values larger than a request may be: for the log of the cluster, and for the gRPC of its server.
_TOO_LARGE: Final = (2_200_000, 2_700_000)
_SORTS: Final = ("NONE", "ASCEND", "DESCEND")
_TARGETS: Final = ("KEY", "VERSION", "CREATE", "MOD", "VALUE")
_RESULTS: Final = ("EQUAL", "GREATER", "LESS", "NOT_EQUAL")

Body = dict[str, Any]
T = TypeVar("T")


class Operations:
    """Draws puts, reads, deletions and transactions.

    A transaction either deletes all keys from one on, or puts some without their value or lease: etcd 3.4 ends with a
    panic if it finds a key gone of which it keeps the value.

    :ivar leases: those that were granted.
    """

    def __init__(self, rng: random.Random) -> None:
        self.leases: list[int | LeaseOf] = []
        self._rng = rng
        self._deletes_on = False

    # --- drawing ---

    def chance(self, probability: float) -> bool:
        """Whether something happens that does so as often."""
        return self._rng.random() < probability

    def one_of(self, values: Sequence[T]) -> T:
        """One of these, each as often."""
        return self._rng.choice(values)

    def weighted(self, weights: Mapping[T, float]) -> T:
        """One of these, as often as its weight says."""
        return self._rng.choices(list(weights), list(weights.values()))[0]

    def some(self, probability: float, options: Mapping[str, Any]) -> Body:
        """Some of these options, each as often."""
        return {name: value for name, value in options.items() if self.chance(probability)}

    def revision(self) -> Ago | int:
        """Most often one that can be read."""
        ago = self._rng.randrange(12)
        weights: dict[Ago | int, float] = {Ago(ago): 90, Ago(1000): 4, Ago(-1 - ago): 5, -1: 1}
        return self.weighted(weights)

    def lease(self) -> int | LeaseOf:
        """Most often one that was granted."""
        return self.one_of(self.leases) if self.leases and self.chance(0.93) else UNKNOWN_LEASE

    def keys(self) -> Body:
        """One key, or a range of any form."""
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
        """A put, of this key in a transaction, or of any."""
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
        """A put that is refused for its size."""
        return {"key": self.one_of(KEYS), "value": b"x" * self.one_of(_TOO_LARGE)}

    def range(self) -> Body:
        """A read."""
        body = self.keys() | self.some(0.25, {"revision": self.revision(), "limit": self._rng.randrange(-1, 5)})
        body |= self.some(0.2, {"sort_order": self.one_of(_SORTS), "sort_target": self.one_of(_TARGETS)})
        body |= self.some(0.12, {"serializable": True, "keys_only": True, "count_only": True})
        bounds = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
        return body | self.some(0.06, {name: self.revision() for name in bounds})

    def delete_range(self) -> Body:
        """A deletion, seldom of much."""
        body = self.keys() if self.chance(0.2) else {"key": self.one_of(KEYS)}
        return body | self.some(0.4, {"prev_kv": True})

    # --- transactions ---

    def txn(self, depth: int = 0, free: list[bytes] | None = None) -> Body:
        """A transaction.

        :param depth: how many it is inside of.
        :param free: keys that those do not change; any other may be changed once.
        """
        if depth == 0 and self.chance(0.02):
            return self._long_txn()
        if free is None:
            free = self._rng.sample(KEYS, len(KEYS))
            self._deletes_on = self.chance(0.3)
        body: Body = {"compare": [self._compare() for _ in range(self.weighted({0: 3, 1: 5, 2: 2}))]}
        for branch in ("success", "failure"):
            left = free.copy()  # only one of the two is done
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
        has_order = not operand.get("lease")  # ids that a server chose have none to others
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
        """One with as many parts as may be, or one more."""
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
    """The end of the range of keys that begin with it."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1]) if stem else b"\0"
