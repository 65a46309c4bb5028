"""Tests of request size limits, on a cluster in which one node still has an earlier version's lower limits."""

from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.api.etcd.compare import PROTOCOLS
from tests.api.etcd.servers import etcd_address
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from tests.tiers import extended
from txvbcast.config import LimitsConfig

#: Sizes above the earlier version's limit, above the current limit, and above the gRPC message limit.
LARGE_BYTES: Final = 3 << 19
TOO_LARGE_BYTES: Final = LimitsConfig().payload
ENDLESS_BYTES: Final = TOO_LARGE_BYTES + (1 << 19)


@extended
class LimitsTests(unittest.SynchronousTestCase):
    """Three nodes, of which node 3 accepts at most 1 MiB from its own clients, and node 2 accepts 4 MiB."""

    def setUp(self) -> None:
        self.cluster = ForkedCluster(Path(self.mktemp()).absolute())
        self.addCleanup(self.cluster.stop)
        earlier = self.cluster[3].config
        earlier.write_text(f"{earlier.read_text()}\nlimits: {{payload: 1MiB, flight_bytes: 1MiB}}\n")
        raised = self.cluster[2].config
        raised.write_text(f"{raised.read_text()}\nlimits: {{payload: 4MiB, flight_bytes: 4MiB}}\n")
        tolerate_stalls(self.cluster)
        self.cluster.start()
        wait_for_lowest_master(self.cluster)

    def call(self, node_id: int, way: str, path: str, body: dict[str, Any]) -> tuple[Any, Any]:
        """Send a request to a node, and return the response's status and body."""
        connection = PROTOCOLS[way](etcd_address(self.cluster[node_id]))
        self.addCleanup(connection.close)
        connection.send(path, body)
        response = connection.receive()
        return response.status, response.document

    def put(self, node_id: int, way: str, size_bytes: int) -> tuple[Any, str]:
        """Put a value of slightly more than ``size_bytes``, and return the status and error message."""
        status, response = self.call(node_id, way, "kv/put", {"key": "YQ==", "value": "AAAA" * (size_bytes // 3 + 1)})
        return status, response.get("message", "")

    def test_each_node_enforces_its_own_limit_but_replicates_larger_values(self) -> None:
        for way, ok, too_large, endless in (
            ("json", 200, 400, 429),
            ("grpc", "OK", "INVALID_ARGUMENT", "RESOURCE_EXHAUSTED"),
        ):
            self.assertEqual(self.put(1, way, LARGE_BYTES), (ok, ""))
            [found] = self.call(3, way, "kv/range", {"key": "YQ=="})[1]["kvs"]
            self.assertEqual(len(found["value"]), 4 * (LARGE_BYTES // 3 + 1))
            for node_id, size_bytes in ((3, LARGE_BYTES), (1, TOO_LARGE_BYTES), (2, 4 << 20)):
                self.assertEqual(self.put(node_id, way, size_bytes), (too_large, "etcdserver: request is too large"))
            status, message = self.put(1, way, ENDLESS_BYTES)
            self.assertEqual((status, message[:40]), (endless, "grpc: received message larger than max ("))
            self.assertEqual(self.put(2, way, ENDLESS_BYTES), (ok, ""))
        self.cluster.wait("all nodes have applied the values", self.cluster.settled)
