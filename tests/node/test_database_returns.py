"""Tests that a returning member becomes normal only when its database has applied what it missed."""

import attrs
from twisted.internet.task import deferLater

from tests.node.dump_cases import TwoManagersCase
from tests.node.test_database_cluster import DatabaseCase
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.wire.messages import Mode, Standing

#: Shorter than the lag at which a returning node announces another absence.
WHILE_S = 0.7
WITH_FLOOR = ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1))


class ReturnCase(DatabaseCase):
    def standing(self, node=3, according_to=1):
        return self.driver(according_to).view.table[node].standing

    def announce(self, node):
        return self.outcome(self.driver(node).absences.begin("snapshot", 60.0)).change_id

    def miss_writes(self, node=3, through=1):
        """Commit without a member, whose database will hang at the first transaction that it has missed."""
        self.until(lambda: self.standing(node, through) is not Standing.NORMAL)
        self.databases[node].held.add("commit")
        self.write(through, 3)

    def return_from_pause(self, node=3, through=1):
        change_id = self.announce(node)
        self.world.freeze(node)
        self.miss_writes(node, through)
        self.world.thaw(node)
        self.driver(node).absences.end(change_id)

    def assert_confirmed_beside(self, returning, leaving):
        self.return_from_pause(returning)
        self.world.run(WHILE_S / 2)
        self.assertIs(self.standing(returning), Standing.CATCHING_UP)
        absence = self.outcome(self.driver(leaving).absences.begin("snapshot", 60.0, holdable=False))
        self.assertEqual((absence.confirmed, bool(self.databases[returning].waiting)), (True, True))
        self.world.freeze(leaving)
        self.databases[returning].release()
        self.write(returning)

    def assert_waits_for_database(self, master=1):
        self.until(lambda: self.standing(3, master) is Standing.CATCHING_UP and self.databases[3].waiting, 2.0)
        self.world.run(WHILE_S / 2)
        self.assertIs(self.standing(3, master), Standing.CATCHING_UP)
        self.assertEqual(self.driver(3).view.stored, self.driver(master).view.tail)
        self.assertEqual(self.submit(master, timeout_s=0.1).result, b"done")
        self.databases[3].release()
        self.until(lambda: self.driver(3).view.is_normal, WHILE_S / 2)
        self.settle()


class ReturnTests(ReturnCase):
    def test_member_waits_after_an_announced_pause(self):
        self.return_from_pause()
        self.assert_waits_for_database()

    def test_member_waits_after_a_failure(self):
        self.world.freeze(3)
        self.miss_writes()
        self.world.thaw(3)
        self.assert_waits_for_database()

    def test_member_waits_after_a_restart(self):
        self.world.crash(3)
        self.miss_writes()
        self.world.restart(3)
        self.assert_waits_for_database()

    def test_member_waits_under_a_new_master(self):
        self.return_from_pause()
        self.until(lambda: self.standing() is Standing.CATCHING_UP)
        self.outcome(self.driver(1).move_master(2))
        self.assert_waits_for_database(master=2)

    def test_member_that_the_quorum_needs_after_a_crash_does_not_wait(self):
        self.return_from_pause()
        self.until(lambda: self.standing() is Standing.CATCHING_UP)
        self.world.crash(2)
        self.until(lambda: self.standing() is Standing.NORMAL, WHILE_S)
        self.assertTrue(self.databases[3].waiting)

    def test_announcement_that_needs_the_waiting_member_is_confirmed(self):
        for node in (1, 2):
            self.setUp()
            self.assert_confirmed_beside(3, node)

    def test_member_that_keeps_pace_under_steady_writes_becomes_normal(self):
        self.return_from_pause()
        self.databases[3].delay = lambda: deferLater(self.world.nodes[3].clock, 0.02)
        self.databases[3].release()
        for _ in range(100):
            self.driver(1).submit("table", b"load", Mode.BROADCAST)
            self.world.run(0.02)
            self.assertLess(self.driver(3).applied, self.driver(1).view.committed)
        self.assertTrue(self.driver(3).view.is_normal)


class TakenVoteTests(ReturnCase):
    config = WITH_FLOOR

    def test_members_with_lagging_databases_survive_a_crash_of_the_former_sole_voter(self):
        change_ids = {node: self.announce(node) for node in (2, 3)}
        for node in (2, 3):
            self.world.freeze(node)
            self.databases[node].held.add("commit")
        self.assertEqual(self.driver(1).view.table.voters, (1,))
        self.write(1, 3)
        for driver in map(self.driver, (1, 2, 3)):  # with the floor, their databases' absences would take votes again
            driver.reconfigure(attrs.evolve(driver.config, quorum=QuorumConfig()))
        for node, change_id in change_ids.items():
            self.world.thaw(node)
            self.driver(node).absences.end(change_id)
        self.world.run(5.0)
        self.assertEqual(self.driver(1).view.table.voters, (1, 2, 3))
        self.world.crash(1)
        for node in (2, 3):
            self.databases[node].release()
        self.until(lambda: self.driver(2).view.is_normal and self.driver(2).view.master in (2, 3), 10.0)
        self.world.run(2.0)
        self.write(2)


class PairTests(ReturnCase):
    config = WITH_FLOOR
    nodes = 2

    def test_member_waits_although_its_vote_was_taken(self):
        self.return_from_pause(2)
        self.world.run(WHILE_S)
        self.assertEqual((self.standing(2), self.driver(1).view.table.voters), (Standing.CATCHING_UP, (1,)))

    def test_master_hands_over_to_the_waiting_member(self):
        self.assert_confirmed_beside(2, 1)


class DefaultPairTests(ReturnCase):
    nodes = 2

    def test_member_whose_database_is_down_keeps_its_vote_and_writes_continue(self):
        for node in (1, 2):
            self.setUp()
            self.stop_databases(node)
            self.submit(3 - node)
            self.until(lambda node=node: self.standing(node, 3 - node) is Standing.INACTIVE)
            self.write(3 - node, 3)
            self.assertEqual(self.driver(1).view.table.voters, (1, 2))


class WithoutDatabaseTests(ReturnCase, TwoManagersCase):
    has_second, without_table = False, frozenset({3})

    def settle(self):
        self.until(self.world.quiet)

    def test_member_without_a_database_does_not_wait_for_a_heartbeat(self):
        change_id = self.announce(3)
        self.patch(self.world.nodes[3], "send_datagram", lambda to, message: None)
        self.driver(3).absences.end(change_id)
        self.until(lambda: self.driver(3).view.is_normal, self.world.config.heartbeat.interval_s)
