"""Tests of whole clusters in which another node ends an absence before the member has resumed."""

from itertools import product

import attrs
from twisted.trial import unittest

from tests.simulation.workloads.lease_holders import TTL_S, Holders
from tests.simulation.world import World
from txvbcast.config import MasterConfig, ProtocolConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence import policy
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK, ChangeMember, MemberChange, Mode, Standing

PAUSE = Notice("suspend", {}, "host", holdable=False, expected_s=60.0, policy=policy.OPERATOR)
GRACE_S = 4.0
#: A step that takes no more than this has not waited for the grace.
PROMPT_S = 1.0


class GraceCase(unittest.SynchronousTestCase):
    def start(self, nodes=3, observers=(), **settings):
        world = self.world = World(1, nodes, config=ProtocolConfig(1, (), **settings), observers=observers)
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master", 0.05)
        return world

    def absences(self, node_id):
        return self.world.nodes[node_id].driver.absences

    def announce(self, member, through=2, **changes):
        return self.absences(through).hold(attrs.evolve(PAUSE, member=member, **changes))

    def pause(self, member=3, seconds=1.0, **changes):
        """Stop a member's machine, and then announce that through node 2, as a hypervisor's watcher does."""
        self.world.freeze(member, loses_packets=True)
        absence = self.announce(member, **changes)
        self.world.run(seconds)
        return absence

    @property
    def table(self):
        """The membership table of the running node that has applied the most."""
        running = (node.driver for node in self.world.nodes.values() if node.able)
        return max(running, key=lambda driver: driver.applied).view.dispatched_table

    def wait_for(self, standing, within_s, member=3):
        return self.world.run_until(lambda: self.table[member].standing is standing, within_s, standing.value, 0.01)

    def assert_fails_after(self, seconds):
        self.assertApproximates(self.wait_for(Standing.FAILED, 10.0), seconds, 0.1)

    def standings(self, member=3):
        entries = (entry.standing for entry in self.world.applied if entry.standing)
        return [each.standing for each in entries if each.node_id == member]

    def assert_commits(self, node_id, mode=Mode.TWO_PHASE):
        outcome = self.world.submit(node_id, b"k=%d" % len(self.world.outcomes), mode)
        self.world.run_until(lambda: outcome.kind == "committed", PROMPT_S, "a commit", 0.01)


class GraceTests(GraceCase):
    def test_member_that_resumes_after_the_end_is_not_failed_and_keeps_its_lease(self):
        for member in (1, 3):
            holders = Holders()
            world = self.start(observers=[holders])
            world.run(2.0)
            self.pause(member, TTL_S).end("done")
            world.run(3.0)
            world.thaw(member, clock_stood=True)
            self.wait_for(Standing.NORMAL, 2.0, member)
            world.run(TTL_S)
            self.assertNotIn(Standing.FAILED, self.standings(member))
            self.assertEqual(holders.ended, 0)

    def test_dead_member_fails_after_the_grace_however_the_absence_has_ended(self):
        for end in (
            lambda absence: absence.end("cancelled"),
            lambda absence: absence.end("failed"),
            lambda absence: self.absences(2).end_from(3, "host"),
            lambda absence: self.absences(1).end_from(3, "host"),
            lambda absence: self.absences(1).end_by(self.absences(2).key_of(absence), "host", "failed"),
        ):
            self.start()
            end(self.pause())
            self.assert_fails_after(GRACE_S)

    def test_dead_member_fails_at_its_deadline_if_that_comes_first(self):
        self.start()
        self.pause(expected_s=2.0).end("done")
        self.assert_fails_after(2.0 * 1.5 + 0.4 - 1.0)

    def test_member_that_has_returned_gets_no_more_grace(self):
        world = self.start()
        self.pause().end("done")
        world.thaw(3)
        self.wait_for(Standing.NORMAL, 2.0)
        world.freeze(3)
        self.wait_for(Standing.FAILED, PROMPT_S)

    def test_new_master_grants_the_rest_of_the_grace(self):
        world = self.start(5)
        self.pause().end("done")
        world.run(1.0)
        world.crash(1)
        self.assert_fails_after(GRACE_S - 1.0)

    def test_end_that_overtakes_the_commit_of_the_absence_starts_the_grace(self):
        self.start()
        self.pause(seconds=0.0).end("done")
        self.assert_fails_after(GRACE_S)

    def test_adopted_absence_lasts_until_its_deadline(self):
        world = self.start()
        absence = self.announce(3, expected_s=5.0)
        world.run(0.5)
        world.freeze(3, loses_packets=True)
        absence.end("done")
        self.assert_fails_after(5.0 * 1.5 + 0.4 - 0.5)

    def test_last_man_standing_takes_the_vote_after_the_grace(self):
        self.start(quorum=QuorumConfig(last_man_standing=True))
        self.pause().end("done")
        self.assert_fails_after(GRACE_S)
        self.assertEqual(self.table.voters, (1, 2))


class NoOtherWaitTests(GraceCase):
    """Node 3 never resumes."""

    def begin_grace(self, **changes):
        self.pause(**changes).end("done")
        self.world.run(0.05)

    def test_absence_that_ends_before_the_master_records_it_delays_no_write(self):
        world = self.start(5)
        world.freeze(1)
        self.pause(seconds=0.05).end("done")
        self.wait_for(Standing.FAILED, 2 * PROMPT_S)
        self.assert_commits(2)
        self.assertEqual((self.standings(), self.table.voters), ([Standing.FAILED], (1, 2, 3, 4, 5)))

    def test_writes_commit(self):
        self.start()
        self.begin_grace()
        for mode in Mode:
            self.assert_commits(2, mode)
        self.assertIs(self.table[3].standing, Standing.INACTIVE)

    def test_master_does_not_count_the_member_towards_its_quorum(self):
        world = self.start()
        self.begin_grace()
        world.freeze(2)
        world.run_until(lambda: not world.nodes[1].driver.replica.mastership.is_leading, PROMPT_S, "its resignation")

    def test_successor_of_a_paused_master_is_elected(self):
        world = self.start()
        self.pause(1, seconds=0.0).end("done")
        self.assert_commits(3, Mode.BROADCAST)
        self.assertEqual(world.master(), 2)

    def test_successor_of_a_crashed_master_is_elected(self):
        world = self.start(5)
        self.begin_grace()
        world.crash(1)
        self.assert_commits(4, Mode.BROADCAST)
        self.assertIs(self.table[3].standing, Standing.INACTIVE)

    def test_absent_master_stands_in(self):
        world = self.start()
        self.begin_grace()
        for node_id in (2, 1):
            self.announce(node_id, through=node_id, kind="snapshot")  # a stand-in records an absence with traits
            world.run(0.1)
        self.assert_commits(1)
        self.assertEqual((self.table.normal, self.table[3].standing), (frozenset(), Standing.INACTIVE))

    def test_taken_votes_return(self):
        world = self.start(quorum=QuorumConfig(planned_floor=1))
        absence = self.pause(policy=policy.OPERATOR)
        other = self.announce(2, policy=policy.OPERATOR)
        world.run(0.5)
        self.assertEqual(self.table.voters, (1,))
        absence.end("done")
        other.end("done")
        world.run_until(lambda: self.table.voters == (1, 2, 3), PROMPT_S, "the return of the votes")

    def test_member_can_be_removed(self):
        world = self.start()
        self.begin_grace()
        removed = world.change_member(2, ChangeMember(MemberChange.REMOVE, 3))
        world.run(PROMPT_S)
        self.successResultOf(removed)

    def test_member_is_readmitted_with_a_new_disk(self):
        world = self.start()
        self.begin_grace()
        world.crash(3)
        world.change_disk(3, Disk(f"{NEW_DISK}replacement"))
        world.restart(3)
        self.wait_for(Standing.NORMAL, 2 * PROMPT_S)

    def test_members_disk_can_be_declared_lost(self):
        world = self.start()
        self.begin_grace()
        for node_id in (1, 3):
            world.crash(node_id)
            world.change_disk(node_id, Disk(f"{NEW_DISK}replacement-{node_id}"))
            world.restart(node_id)
        world.run(PROMPT_S)
        world.given_up.update((1, 3))
        replaced = [world.nodes[2].driver.replace_member(node_id) for node_id in (3, 1)]
        world.run(PROMPT_S)
        for each in replaced:
            self.successResultOf(each)
        self.assertEqual(world.master(), 2)

    def test_hook_does_not_count_on_a_member_whose_copy_has_ended(self):
        world = self.start()
        absence = self.pause(seconds=0.1, policy=policy.COPY)
        self.assertTrue(self.table[3].is_copying)
        absence.end("done")
        world.run(0.6)
        hook = self.announce(2, holdable=True, hold_s=100.0, policy=policy.HOOK)
        self.assert_fails_after(GRACE_S - 0.6)
        self.assertNoResult(hook.go)


class LostEndTests(GraceCase):
    def adopt_unheard(self):
        """Let node 3 adopt an announcement, and stop its machine before the other nodes learn of that."""
        world = self.start()
        absence = self.announce(3)
        world.network.cut_off([(3, 1), (3, 2)])
        world.run_until(lambda: world.nodes[3].driver.replica.own.is_away, 1.0, "the adoption")
        self.disconnect()
        return absence

    def disconnect(self, member=3):
        self.world.freeze(member, loses_packets=True)
        for other in self.world.nodes.keys() - {member}:
            self.world.network.break_link(member, other, "the guest was saved")

    def resume(self):
        self.assertIs(self.table[3].standing, Standing.FAILED)
        self.world.network.heal()
        self.world.thaw(3, clock_stood=True)
        self.wait_for(Standing.NORMAL, 3.0)

    def test_end_reaches_a_member_that_has_failed_since(self):
        for end in (lambda absence: absence.end("done"), lambda absence: self.absences(1).end_from(3, "host")):
            absence = self.adopt_unheard()
            self.world.run(0.5)
            end(absence)
            self.world.run(GRACE_S + 1.0)
            self.resume()

    def test_end_by_source_reaches_a_member_that_was_already_overdue(self):
        world = self.start()
        self.announce(3, expected_s=5.0)
        world.run(0.2)
        self.disconnect()
        self.wait_for(Standing.FAILED, 10.0)
        self.absences(1).end_from(3, "host")
        self.resume()

    def test_end_reaches_a_member_whose_absence_was_never_recorded(self):
        world = self.start()
        world.network.cut_off([(3, 1), (3, 2), (2, 1)])
        absence = self.announce(3)
        world.run_until(lambda: world.nodes[3].driver.replica.own.is_away, 1.0, "the adoption")
        self.disconnect()
        world.network.break_link(1, 2, "the announcement is lost")
        absence.end("done")
        world.run(0.05)
        self.assertIs(world.nodes[2].driver.view.standing_of(3), Standing.NORMAL)
        world.network.heal()
        world.thaw(3, clock_stood=True)
        world.run_until(world.quiet, 3.0, "the return of node 3", 0.05)
        self.assertTrue(world.nodes[3].driver.replica.own.is_normal)

    def test_failed_member_that_learns_of_the_end_and_is_then_elected_becomes_normal(self):
        """The end raises the member's key, so that it ignores the entries that mark it absent."""
        for recording_s in (0.0, 0.001):  # whether the first announcement reaches the master
            world = self.start(master=MasterConfig(handback=False))
            world.nodes[1].driver.move_master(3)
            world.run_until(lambda: self.world.quiet() and self.world.master() == 3, 5.0, "node 3 is master", 0.05)
            self.disconnect(1)
            world.run(1.0)
            first = self.announce(1)
            world.run(recording_s)
            world.crash(3)
            world.run(1.0)
            first.end("done")
            second = self.announce(1)
            world.run(0.1)
            second.end("done")
            world.thaw(1, clock_stood=True)
            self.wait_for(Standing.NORMAL, 2.0, member=1)
            self.assert_commits(2)
            self.assertEqual(world.master(), 1)
            self.assertNotIn(Standing.CATCHING_UP, self.standings(1), "node 1 must return as the master")


class OverlapTests(GraceCase):
    def kinds(self):
        return {node.driver.view.absence_kind_of(3) for node in self.world.nodes.values()}

    def test_nodes_show_the_remaining_change_whenever_another_one_ends(self):
        for is_overtaken, delay_s in product((False, True), (0.0, 0.001, 0.003, 0.01, 0.1)):
            world = self.start()
            self.announce(3, kind="freeze", source="operator", expected_s=30.0)
            world.run(0.5)
            if is_overtaken:  # the end, from node 1, reaches the member before node 2's announcement
                world.network.clog(2, 3, world.clock.seconds() + 0.3)
            self.announce(3)
            view = world.nodes[1].driver.view
            world.run_until(lambda view=view: view.absence_kind_of(3) == "suspend", 1.0, "the announcement", 0.0001)
            world.run(delay_s)
            self.absences(1).end_from(3, "host")
            world.run(1.0)
            self.assertEqual(self.kinds(), {"freeze"}, (is_overtaken, delay_s))
