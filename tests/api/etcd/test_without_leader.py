"""Differential test against real etcd after both clusters have lost their quorum."""

import contextlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.api.etcd.compare import PROTOCOLS
from tests.api.etcd.servers import etcd, txvbcast
from tests.tiers import extended

KEY: Final = {"key": "YQ=="}
READ: Final = {"request_range": KEY}
LOCAL_READ: Final = {"request_range": KEY | {"serializable": True}}
LEADER: Final = {"leader": {"name": "YQ==", "key": "YQ==", "rev": "3", "lease": "4"}}
#: Keep-alives are left out, because txvbcast lets them wait for a master.
CALLS: Final = (
    ("kv/range", KEY),
    ("kv/range", KEY | {"serializable": True}),
    ("kv/put", KEY),
    ("kv/put", {}),
    ("kv/deleterange", KEY),
    ("kv/txn", {}),
    ("kv/txn", {"success": [READ]}),
    ("kv/txn", {"success": [LOCAL_READ]}),
    ("kv/txn", {"success": [{"request_put": KEY}]}),
    ("kv/compaction", {"revision": "1"}),
    ("lease/grant", {"TTL": "5"}),
    ("lease/revoke", {"ID": "5"}),
    ("lease/timetolive", {"ID": "5"}),
    ("lease/leases", {}),
    ("maintenance/transfer-leadership", {"targetID": "5"}),
    ("maintenance/alarm", {}),
    ("cluster/member/list", {"linearizable": True}),
    ("lock/lock", {"name": "YQ=="}),
    ("lock/unlock", KEY),
    ("election/campaign", {"name": "YQ=="}),
    ("election/leader", {"name": "YQ=="}),
    ("election/resign", LEADER),
    ("election/proclaim", LEADER),
)
#: etcd reports a timeout with one of three codes, depending on the call and the release. txvbcast always uses the one
#: on which clients try another node.
TIMEOUT_MESSAGES: Final = ("context deadline exceeded", "etcdserver: request timed out")
TIMED_OUT: Final = {
    "json": (503, {"code": 14, "message": "etcdserver: request timed out"}),
    "grpc": ("UNAVAILABLE", {"message": "etcdserver: request timed out"}),
}


def response_to(address: str, way: str, path: str, body: Mapping[str, Any]) -> tuple[Any, Any]:
    """Send one request, and return the status and the response without its header."""
    with contextlib.closing(PROTOCOLS[way](address)) as connection:
        connection.send(path, body)
        found = connection.receive()
        return found.status, {name: value for name, value in found.document.items() if name != "header"}


@extended
class WithoutLeaderTests(unittest.SynchronousTestCase):
    """Each cluster has lost two of its three members."""

    timeout = 600

    def test_surviving_member_responds_like_etcd(self) -> None:
        with (
            etcd(lost=2) as theirs,
            txvbcast(Path(self.mktemp()).absolute(), lost=2) as (ours,),
            ThreadPoolExecutor(4 * len(CALLS)) as pool,
        ):
            futures = [
                (way, call, [pool.submit(response_to, address, way, *call) for address in (theirs, ours)])
                for way in PROTOCOLS
                for call in CALLS
            ]
            for way, call, responses in futures:
                one, other = (each.result() for each in responses)
                expected = TIMED_OUT[way] if one[1].get("message") in TIMEOUT_MESSAGES else one
                self.assertEqual(other, expected, (way, call))
