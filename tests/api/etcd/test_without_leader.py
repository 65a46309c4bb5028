"""txvbcast beside etcd when most of either cluster is lost: who is left answers alike."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.api.etcd.compare import WAYS
from tests.api.etcd.servers import etcd, txvbcast
from tests.tiers import extended

KEY: Final = {"key": "YQ=="}
READ: Final = {"request_range": KEY}
LOCAL_READ: Final = {"request_range": KEY | {"serializable": True}}
LEADER: Final = {"leader": {"name": "YQ==", "key": "YQ==", "rev": "3", "lease": "4"}}
#: Keepalives are missing: here they wait for a master, which may still come.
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
    ("lock/lock", {"name": "YQ=="}),
    ("lock/unlock", KEY),
    ("election/campaign", {"name": "YQ=="}),
    ("election/leader", {"name": "YQ=="}),
    ("election/resign", LEADER),
    ("election/proclaim", LEADER),
)


def answer(address: str, way: str, path: str, body: Mapping[str, Any]) -> tuple[Any, Any]:
    """What a server says, without the header."""
    with contextlib.closing(WAYS[way](address)) as connection:
        connection.send(path, body)
        found = connection.receive()
        return found.status, {name: value for name, value in found.document.items() if name != "header"}


@extended
class WithoutLeaderTests(unittest.SynchronousTestCase):
    """Of three members one is left, on either side."""

    timeout = 600

    def test_all(self) -> None:
        with (
            etcd(lost=2) as theirs,
            txvbcast(Path(self.mktemp()).absolute(), lost=2) as (ours,),
            ThreadPoolExecutor(4 * len(CALLS)) as pool,
        ):
            asked = [
                (way, call, [pool.submit(answer, address, way, *call) for address in (theirs, ours)])
                for way in WAYS
                for call in CALLS
            ]
            for way, call, answers in asked:
                one, other = (each.result() for each in answers)
                self.assertEqual(one, other, (way, call))
