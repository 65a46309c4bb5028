"""Cases for ``clients.md``: the native client protocol."""

from __future__ import annotations

from txvbcast.conformance.case import ConformanceCase, checks
from txvbcast.wire.client_messages import Value
from txvbcast.wire.kv import decode_result


class TransactionTests(ConformanceCase):
    @checks("CLIENT-1", "CLIENT-5", "CLIENT-10")
    def test_welcomed_client_writes_a_key_and_reads_it_back(self) -> None:
        cluster = self.start_follower()
        client = cluster.client()
        welcome = client.welcome
        self.assertEqual((welcome.version, welcome.cluster_id, welcome.node_id), (1, cluster.id, cluster.node_id))
        self.assertEqual(sorted(line.node_id for line in welcome.nodes), [1, 2, 3])
        self.assertTrue(welcome.serving, "a normal node must be serving")

        committed = client.put("greeting", b"hello")

        self.assertEqual((committed.seq, committed.index), (cluster.master.log.last, 0))
        result = decode_result(committed.results[0])
        self.assertEqual((result.ok, result.version, result.found_version), (True, committed.seq, 0))
        self.assertEqual(client.get("greeting"), Value(b"hello", committed.seq))
