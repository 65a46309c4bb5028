"""Differing votes abort their transaction in a simulated cluster, and start a comparison of the databases."""

from tests.node.database import StreamingTable
from tests.node.test_database_cluster import DatabaseCase
from txvbcast.config import ProtocolConfig
from txvbcast.errors import Aborted, Committed
from txvbcast.node.corruption_check import SUSPICION_INTERVAL_S
from txvbcast.wire.levels import COMPARED_VOTES_LEVEL
from txvbcast.wire.messages import Mode


class WritingTable(StreamingTable):
    """Reports a value of its own database for the payload ``odd``."""

    def txvbcast_write_sums(self, tx):
        return 1, id(self.database) if tx.payload == b"odd" else 0


class DifferingCase(DatabaseCase):
    table = WritingTable

    def send_odd(self, node=2):
        return self.outcome(self.driver(node).submit("table", b"odd", Mode.TWO_PHASE, 5.0))

    def scans(self):
        return [database.calls.count("checksum") for database in self.databases.values()]

    def events(self):
        return [(node, event["rm"]) for _, node, event in self.world.events if event["kind"] == "votes_differ"]


class DifferenceTests(DifferingCase):
    def test_difference_aborts_only_its_transaction_and_compares_the_databases(self):
        self.assertIs(type(self.send_odd()), Aborted)
        self.write(2)
        self.until(lambda: self.scans() == [1] * self.nodes, 5.0)
        self.settle()
        self.assertEqual((self.events(), self.databases[1].rows), ([(2, "table")], [b"0"]))


class PairTests(DifferenceTests):
    nodes = 2


class FiveNodeTests(DifferenceTests):
    nodes = 5


class LimitTests(DifferingCase):
    config = ProtocolConfig(1, (), check_interval_s=3600.0)

    def test_comparisons_are_limited_and_a_postponed_one_is_made_up(self):
        times_s = []
        for count in 1, 2:
            for _ in range(3):
                self.assertIs(type(self.send_odd()), Aborted)
            self.until(lambda count=count: self.scans()[0] == count, 2 * SUSPICION_INTERVAL_S)
            times_s.append(self.world.clock.seconds())
            self.world.run(11.0)  # longer than the interval between events
        self.assertApproximates(times_s[1] - times_s[0], SUSPICION_INTERVAL_S, 1.0)

    def test_check_on_demand_replaces_a_postponed_comparison(self):
        self.send_odd()
        self.world.run(11.0)
        self.send_odd()
        self.outcome(self.driver(1).check_corruption(5.0))
        self.world.run(SUSPICION_INTERVAL_S)
        self.assertEqual((len(self.events()), self.scans()), (2, [2, 2, 2]))


class ChecksOffTests(DifferingCase):
    config = ProtocolConfig(1, (), check_interval_s=0.0)

    def test_difference_is_reported_but_starts_no_comparison(self):
        self.assertIs(type(self.send_odd()), Aborted)
        self.world.run(5.0)
        self.assertEqual((self.events(), self.scans()), ([(2, "table")], [0, 0, 0]))


class HeldLevelTests(DifferingCase):
    config = ProtocolConfig(1, (), hold_level=COMPARED_VOTES_LEVEL - 1)

    def test_nothing_is_compared(self):
        self.assertEqual(self.driver(2).view.table.level, COMPARED_VOTES_LEVEL - 1)
        self.assertIsInstance(self.send_odd(), Committed)
        self.assertEqual(self.events(), [])
