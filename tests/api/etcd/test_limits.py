"""What a request may have, on a cluster of which one node still has the limits of an earlier version."""

from __future__ import annotations

from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.api.etcd.compare import WAYS
from tests.api.etcd.servers import etcd_address
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from txvbcast.cli.local_cluster import LocalCluster
from txvbcast.config import LimitsConfig

#: Above the limits of an earlier version; above ours; and above what is read at all.
LARGE_BYTES: Final = 3 << 19
TOO_LARGE_BYTES: Final = LimitsConfig().payload
ENDLESS_BYTES: Final = TOO_LARGE_BYTES + (1 << 19)


class LimitsTests(unittest.SynchronousTestCase):
    """Three nodes, of which the last takes no more than 1 MiB of its own clients."""

    def setUp(self) -> None:
        self.cluster = LocalCluster(Path(self.mktemp()).absolute())
        self.addCleanup(self.cluster.stop)
        earlier = self.cluster[3].config
        earlier.write_text(f"{earlier.read_text()}\nlimits: {{payload: 1MiB, flight_bytes: 1MiB}}\n")
        tolerate_stalls(self.cluster)
        self.cluster.start()
        wait_for_lowest_master(self.cluster)

    def ask(self, node_id: int, way: str, path: str, body: dict[str, Any]) -> tuple[Any, Any]:
        """The status of the answer, and the answer."""
        connection = WAYS[way](etcd_address(self.cluster[node_id]))
        self.addCleanup(connection.close)
        connection.send(path, body)
        answer = connection.receive()
        return answer.status, answer.document

    def put(self, node_id: int, way: str, size_bytes: int) -> tuple[Any, str]:
        """The status of the answer to a put of more than so many bytes, and what is wrong."""
        status, answer = self.ask(node_id, way, "kv/put", {"key": "YQ==", "value": "AAAA" * (size_bytes // 3 + 1)})
        return status, answer.get("message", "")

    def test_limits(self) -> None:
        for way, ok, too_large, endless in (
            ("json", 200, 400, 429),
            ("grpc", "OK", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"),
        ):
            self.assertEqual(self.put(1, way, LARGE_BYTES), (ok, ""))
            [found] = self.ask(3, way, "kv/range", {"key": "YQ=="})[1]["kvs"]
            self.assertEqual(len(found["value"]), 4 * (LARGE_BYTES // 3 + 1))
            for node_id, size_bytes in ((3, LARGE_BYTES), (1, TOO_LARGE_BYTES)):
                self.assertEqual(self.put(node_id, way, size_bytes), (too_large, "etcdserver: request is too large"))
            status, words = self.put(1, way, ENDLESS_BYTES)
            self.assertEqual((status, words[:40]), (endless, "grpc: received message larger than max ("))
        self.assertTrue(self.cluster.settled())
