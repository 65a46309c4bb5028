"""Differential tests: txvbcast and real etcd must respond identically to the same requests."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from twisted.trial import unittest

from tests.api.etcd.compare import LENGTH, PROTOCOLS, compare, side_by_side
from tests.api.etcd.requests import Ago, AwaitExpiry, Call, LeaseOf, OpenWatch, Request
from tests.api.etcd.servers import etcd, txvbcast
from tests.sim.test_swarm import say
from tests.tiers import FIRST_SEED, THOROUGH, extended, sensitive, thorough

#: The number of requests sent per protocol.
REQUESTS: Final = 50_000 if THOROUGH else 1_000

_ALL: Final = {"key": b"\0", "range_end": b"\0"}
#: A lease expires with four keys attached, after a fifth key was detached from it.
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
#: One transaction changes a key twice. Its events must carry the value from before the transaction.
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
#: A put for which both the key and the lease are missing.
NEITHER: Final = {"key": b"a", "ignore_value": True, "lease": 99}
MISSING_KEY_AND_LEASE: Final = (Call(0, "kv/put", NEITHER), Call(1, "kv/txn", {"success": [{"request_put": NEITHER}]}))
#: A range that exceeds the usual 4 MB gRPC response limit. One watch receives it in fragments.
LARGE: Final = (
    *(Call(k, "kv/put", {"key": b"%d" % k, "value": b"x" * 1_000_000}) for k in range(5)),
    Call(5, "kv/range", _ALL),
    OpenWatch(
        6, [{"create_request": _ALL | {"start_revision": Ago(4), "fragment": is_cut}} for is_cut in (True, False)]
    ),
)
#: More keys than are read in one step. All values differ, so the sort order is unambiguous.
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
class AgainstEtcdTests(unittest.SynchronousTestCase):
    """A comparison of one etcd server with one txvbcast cluster."""

    timeout = 3600  # trial's default of two minutes would make the result depend on machine speed

    def setUp(self) -> None:
        undo = contextlib.ExitStack()
        self.addCleanup(undo.close)
        self.etcd = undo.enter_context(etcd())
        self.ours = undo.enter_context(txvbcast(Path(self.mktemp()).absolute()))

    @thorough
    def test_random_json_requests_get_the_same_responses(self) -> None:
        self.compare("json")

    def test_random_grpc_requests_get_the_same_responses(self) -> None:
        self.compare("grpc")

    def compare(self, way: str) -> None:
        """Spread the sequences over all nodes."""
        seeds = range(FIRST_SEED, FIRST_SEED + REQUESTS // LENGTH)
        say(f"seeds {seeds[0]} to {seeds[-1]}")
        for k, address in enumerate(self.ours):
            if difference := compare((self.etcd, address), seeds[k :: len(self.ours)], way):
                self.fail(difference)

    @sensitive
    def test_lease_expiry_deletes_its_keys_at_once_and_in_order(self) -> None:
        self.assert_same(EXPIRY)

    def test_key_changed_twice_in_a_transaction_gives_the_same_events(self) -> None:
        self.assert_same(CHANGED_TWICE)

    def test_put_with_missing_key_and_lease_gives_the_same_errors(self) -> None:
        """A plain put reports the missing lease first, but a transaction reports the missing key."""
        self.assert_same(MISSING_KEY_AND_LEASE)

    @thorough
    def test_large_range_and_fragmented_watch_match(self) -> None:
        self.assert_same(LARGE)

    @thorough
    def test_ranges_over_many_keys_match(self) -> None:
        self.assert_same(MANY)

    def assert_same(self, requests: Sequence[Request]) -> None:
        """Send the requests to both servers over each protocol, and assert that the responses match."""
        for way in PROTOCOLS:
            with side_by_side((self.etcd, self.ours[-1]), way) as comparison:
                self.assertIsNone(comparison.run(requests))
