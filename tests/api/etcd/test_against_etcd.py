"""txvbcast beside etcd itself: whatever programs send to both, they are answered alike."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests.api.etcd.compare import LENGTH, WAYS, compare, side_by_side
from tests.api.etcd.requests import Ago, AwaitExpiry, Call, LeaseOf, OpenWatch, Request
from tests.api.etcd.servers import etcd, txvbcast
from tests.sim.test_swarm import say, seeds_of_commit
from tests.tiers import THOROUGH, extended

#: How many requests are sent in each way.
REQUESTS: Final = 50_000 if THOROUGH else 5_000

_ALL: Final = {"key": b"\0", "range_end": b"\0"}
#: A lease runs out while it has four keys; a fifth has left it.
EXPIRY: Final = (
    Call(0, "lease/grant", {"TTL": 1}),
    OpenWatch(1, [{"create_request": _ALL | {"prev_kv": True}}]),
    *(Call(2 + k, "kv/put", {"key": key, "lease": LeaseOf(0)}) for k, key in enumerate((b"d", b"b", b"e", b"a", b"c"))),
    Call(7, "kv/put", {"key": b"c"}),
    Call(8, "lease/keepalive", {"ID": LeaseOf(0)}),
    AwaitExpiry(9, b"a"),
    Call(10, "kv/range", _ALL),
    Call(11, "kv/range", _ALL | {"revision": Ago(1)}),
    Call(12, "lease/timetolive", {"ID": LeaseOf(0), "keys": True}),
    Call(13, "lease/keepalive", {"ID": LeaseOf(0)}),
    Call(14, "lease/leases", {}),
)
#: One transaction changes a key more than once: events tell what it held before all that.
CHANGED_TWICE: Final = (
    Call(0, "kv/put", {"key": b"a", "value": b"1"}),
    OpenWatch(1, [{"create_request": _ALL | {"prev_kv": True}}]),
    Call(
        2, "kv/txn", {"success": [{"request_put": {"key": b"a"}}, {"request_delete_range": _ALL | {"prev_kv": True}}]}
    ),
    Call(3, "kv/put", {"key": b"a", "value": b"2"}),
    Call(4, "kv/txn", {"success": [{"request_delete_range": _ALL}, {"request_put": {"key": b"a", "prev_kv": True}}]}),
    OpenWatch(5, [{"create_request": _ALL | {"prev_kv": True, "start_revision": Ago(3)}}]),
)
#: Neither the key nor the lease is there.
NEITHER: Final = {"key": b"a", "ignore_value": True, "lease": 99}
NOTHING_THERE: Final = (Call(0, "kv/put", NEITHER), Call(1, "kv/txn", {"success": [{"request_put": NEITHER}]}))
#: Together more than an answer may have in other places; one watch takes it in fragments.
LARGE: Final = (
    *(Call(k, "kv/put", {"key": b"%d" % k, "value": b"x" * 1_000_000}) for k in range(5)),
    Call(5, "kv/range", _ALL),
    OpenWatch(
        6, [{"create_request": _ALL | {"start_revision": Ago(4), "fragment": is_cut}} for is_cut in (True, False)]
    ),
)
#: More keys than are read in one go; no two values are the same, so that there is one way to sort them.
KEYS: Final = 20 * 128
MANY: Final = (
    *(
        Call(
            begin,
            "kv/txn",
            {
                "success": [
                    {"request_put": {"key": b"%d" % k, "value": b"%d" % (7919 * k % KEYS)}}
                    for k in range(begin, begin + 128)
                ]
            },
        )
        for begin in range(0, KEYS, 128)
    ),
    *(
        Call(KEYS + k, "kv/range", _ALL | options)
        for k, options in enumerate(
            (
                {},
                {"limit": 1500},
                {"count_only": True, "limit": 5},
                {"keys_only": True, "sort_order": "DESCEND"},
                {"sort_target": "VALUE", "sort_order": "DESCEND", "limit": 1500},
                {"sort_target": "VALUE", "limit": 1500},
                {"revision": Ago(5), "min_mod_revision": Ago(15)},
                {"key": b"2", "range_end": b"3", "max_create_revision": Ago(3), "limit": 300},
            )
        )
    ),
)


@extended
class BesideEtcdTests(unittest.SynchronousTestCase):
    """One etcd, and one cluster of ours."""

    timeout = 3600  # trial's own is two minutes; how fast this machine is decides nothing

    def setUp(self) -> None:
        undo = contextlib.ExitStack()
        self.addCleanup(undo.close)
        self.etcd = undo.enter_context(etcd())
        self.ours = undo.enter_context(txvbcast(Path(self.mktemp()).absolute()))

    def test_json(self) -> None:
        self.compare("json")

    def test_grpc(self) -> None:
        self.compare("grpc")

    def compare(self, way: str) -> None:
        """Send some of the sequences to each node; their seeds follow from the commit."""
        first = seeds_of_commit()[0]
        seeds = range(first, first + REQUESTS // LENGTH)
        say(f"seeds {seeds[0]} to {seeds[-1]}, by the commit")
        for k, address in enumerate(self.ours):
            if difference := compare((self.etcd, address), seeds[k :: len(self.ours)], way):
                self.fail(difference)

    def test_expiry(self) -> None:
        """Its keys go with a lease, all at once and in their order."""
        self.tell(EXPIRY)

    def test_key_that_is_changed_twice(self) -> None:
        self.tell(CHANGED_TWICE)

    def test_nothing_there(self) -> None:
        """A put misses the lease first, a transaction the key."""
        self.tell(NOTHING_THERE)

    def test_large(self) -> None:
        self.tell(LARGE)

    def test_many_keys(self) -> None:
        self.tell(MANY)

    def tell(self, requests: Sequence[Request]) -> None:
        """Send them in each way."""
        for way in WAYS:
            with side_by_side((self.etcd, self.ours[-1]), way) as comparison:
                self.assertIsNone(comparison.run(requests))
