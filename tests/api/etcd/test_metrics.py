"""Tests of the metrics under etcd's names that need no port."""

from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.test_auth import Ours, b64
from txvbcast.api.etcd.metrics import ETCD_METRICS, EtcdMetrics
from txvbcast.kv.watches.cursor import REVISION, Cursor
from txvbcast.security.access import OPEN
from txvbcast.wire.key_range import KeyRange


class OperationTests(SynchronousTestCase):
    def test_operations_count_alone_and_in_the_branch_of_a_transaction_that_ran(self) -> None:
        ours = Ours(self)
        a, b, c = ({"key": b64(key)} for key in "abc")
        for path in ("kv/put", "kv/range", "kv/deleterange"):
            ours.call_json(path, a, OPEN)
        nested = {"request_txn": {"success": [{"request_put": b}, {"request_range": b}]}}
        txn = {"success": [{"request_put": a}, nested], "failure": [{"request_delete_range": c}]}
        ours.call_json("kv/txn", txn, OPEN)
        metrics = {each.name: each for each in ETCD_METRICS}
        for name, count in (("mvcc_put", 3), ("mvcc_range", 2), ("mvcc_delete", 1), ("debugging_mvcc_keys", 2)):
            (sample,) = metrics[f"etcd_{name}_total"].family(EtcdMetrics(ours.node, ())).samples
            self.assertEqual((sample.name, sample.value), (f"etcd_{name}_total", count))


class WatcherTests(SynchronousTestCase):
    def test_watch_counts_until_it_is_cancelled(self) -> None:
        source = EtcdMetrics(Ours(self).node, ())
        (metric,) = (each for each in ETCD_METRICS if each.name == "etcd_debugging_mvcc_watcher_total")
        watch = source.node.kv.watches.add(KeyRange(b"a", b"b"), Cursor(REVISION, 2), sink=None)
        self.assertEqual(metric.family(source).samples[0].value, 1)
        watch.cancel()
        self.assertEqual(metric.family(source).samples[0].value, 0)
