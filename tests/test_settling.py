"""The conditions for which local clusters wait before they are used."""

from twisted.trial import unittest

from tests.cluster.forked import is_settled_on_lowest
from txvbcast.deploy.local_cluster import is_settled


def statuses(master):
    shared = {"master": master, "applied": 3, "committed": 3, "state": "normal", "members": [{"standing": "normal"}]}
    return [{**shared, "node_id": node_id, "quorum": {"ok": True}} for node_id in (1, 2, 3)]


class SettlingTests(unittest.SynchronousTestCase):
    def test_cluster_is_not_settled_until_its_new_master_serves_clients(self):
        documents = statuses(master=1)
        self.assertTrue(is_settled(documents))
        documents[0]["quorum"]["ok"] = False
        self.assertFalse(is_settled(documents))

    def test_test_cluster_is_not_ready_before_the_handback(self):
        self.assertFalse(is_settled_on_lowest(statuses(master=2)))
        self.assertTrue(is_settled_on_lowest(statuses(master=1)))
