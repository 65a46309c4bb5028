"""A member's ``hold_level`` keeps the cluster's feature level from rising, and never keeps a node out.

A simulated node starts with any hold, as one of 0.14.0 does. ``tests.store.test_held_log`` covers the refusal.
"""

from collections.abc import Mapping

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.sim.mutants import QUIET
from tests.simulation.checks import levels
from tests.simulation.faults.level_holds import set_hold
from tests.simulation.machines.stored_logs import MIXED_LEVEL
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from txvbcast.core.base import journal, level_rules
from txvbcast.core.base.level_rules import HOLD_MIN
from txvbcast.core.disks import bootstrap, member_entries
from txvbcast.core.master import reconfiguration
from txvbcast.core.status import status
from txvbcast.core.transactions import routing
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import Disk
from txvbcast.wire.levels import GAP_LEVEL
from txvbcast.wire.messages import LEVEL, LEVEL_MIN, NEW_DISK, ChangeMember, MemberChange, Mode, Role

HELD = MIXED_LEVEL


@attrs.define(eq=False)
class Holds(SimObserver):
    levels: Mapping[int, int]

    def on_world(self, world):
        world.hold_levels.update(self.levels)


class HoldCase(SynchronousTestCase):
    level_min = LEVEL_MIN

    def start(self, holds, nodes=3, upgraded=HELD, witnesses=()):
        self.world = World(
            1, nodes, observers=[Holds(holds)], upgraded=upgraded, witnesses=frozenset(witnesses), strict=True
        )
        return self.world

    def until(self, condition):
        self.world.run_until(condition, 30.0, "the test's condition", 0.005)

    def result(self, deferred):
        self.until(lambda: deferred.called)
        return self.successResultOf(deferred)

    def change(self, *args, **fields):
        changed = self.world.nodes[2].driver.change_member(ChangeMember(*args, **fields))
        changed.addErrback(lambda failure: failure.value)  # a violation leaves it unanswered until the node stops
        self.assertNotIsInstance(self.result(changed), Exception)

    def assert_level(self, level):
        """Require that all running nodes take part, that their logs are at ``level``, and that it decides on writes."""
        world = self.world
        world.run(2.0)
        self.until(lambda: world.master() and all(node.driver.replica.own.is_normal for node in world.alive))
        outcome = world.submit(world.master(), b"%d" % len(world.outcomes), Mode.TWO_PHASE, 1.0)
        world.run(1.5)
        self.assertEqual(outcome.kind, "committed" if level >= self.level_min else "NoQuorum")
        self.assertEqual({node.driver.view.table.level for node in world.alive}, {level})
        return outcome

    def wipe(self, node_id):
        self.world.crash(node_id)
        self.world.change_disk(node_id, Disk(f"{NEW_DISK}empty-{node_id}"))
        self.world.restart(node_id)

    def copy_disks(self):
        """Restart all nodes on copies of their disks, so that they bootstrap automatically."""
        world = self.world
        for node_id in (running := [node.node_id for node in world.alive]):
            world.crash(node_id)
            world.change_disk(node_id, world.disks[node_id].copy(f"{NEW_DISK}copy-{node_id}"))
        for node_id in running:
            world.restart(node_id)

    def last_bootstrap(self):
        return [entry.members for entry in self.world.applied if entry.members and entry.members.founding][-1]


class HoldTests(HoldCase):
    def test_level_rises_without_a_hold(self):
        self.start({})
        self.assert_level(LEVEL)

    def test_master_follower_or_witness_holds_the_level_until_a_reload_removes_the_hold(self):
        for holder in 1, 2, 3:
            world = self.start({holder: HELD}, witnesses=[3])
            self.assert_level(HELD)
            set_hold(world, holder, None)
            self.assert_level(LEVEL)
            world.check()

    def test_level_rises_only_after_the_last_of_several_holds(self):
        world = self.start({2: HELD, 5: HELD}, nodes=5)
        self.assert_level(HELD)
        set_hold(world, 2, None)
        self.assert_level(HELD)
        set_hold(world, 5, None)
        self.assert_level(LEVEL)

    def test_hold_that_a_reload_adds_takes_over_from_another(self):
        world = self.start({3: HELD})
        self.assert_level(HELD)
        set_hold(world, 2, HELD)
        self.assert_level(HELD)
        set_hold(world, 3, None)
        self.assert_level(HELD)

    def test_level_stays_while_the_holder_is_down_and_the_others_restart(self):
        world = self.start({3: HELD})
        self.assert_level(HELD)
        for node_id in 3, 1, 2:
            world.crash(node_id)
        for node_id in 1, 2:
            world.restart(node_id)
        self.assert_level(HELD)
        world.restart(3)
        self.assert_level(HELD)

    def test_level_stays_while_each_member_is_readmitted(self):
        self.start({3: HELD})
        for node_id in 3, 2, 1:
            self.assert_level(HELD)
            self.wipe(node_id)
        self.assert_level(HELD)

    def test_learner_holds_the_level_until_it_is_removed(self):
        world = self.start({3: HELD, 4: HELD})
        self.assert_level(HELD)
        self.change(MemberChange.ADD, 4, name="node4", peer="127.0.0.1:8404", role=Role.LEARNER)
        world.begin_member(2, 4)
        set_hold(world, 3, None)
        self.assert_level(HELD)
        world.crash(4)
        self.change(MemberChange.REMOVE, 4)
        self.assert_level(LEVEL)

    def test_removal_of_the_only_member_with_a_low_row_keeps_the_level(self):
        world = self.start({3: HELD})
        world.crash(1)
        self.until(lambda: world.master())
        self.change(MemberChange.REMOVE, 1)
        self.assert_level(HELD)

    def test_older_log_and_new_cluster_rise_up_to_the_hold(self):
        for upgraded in 0, 7, 15:
            for hold in HOLD_MIN, HELD:
                self.start({2: hold}, upgraded=upgraded)
                self.assert_level(hold)

    def test_every_node_reports_the_hold(self):
        world = self.start({2: HELD})
        self.assert_level(HELD)
        for node in world.alive:
            self.assertEqual(
                [each["hold_level"] for each in status(node.driver.replica)["members"]], [None, HELD, None]
            )


class WritableHoldTests(HoldTests):
    """The same for a hold that permits writes, as one at ``LEVEL_MIN`` does once there is a higher level."""

    level_min = HOLD_MIN

    def setUp(self):
        for module in journal, routing, member_entries, levels:
            self.patch(module, "LEVEL_MIN", self.level_min)


class WaitTests(HoldCase):
    def assert_reason(self, ending):
        answer = str(self.assert_level(HELD).answer)
        for reason in answer, *(node.driver.view.level_wait for node in self.world.alive):
            self.assertEndsWith(reason, f"rises from feature level {HELD} to {LEVEL_MIN}{ending}")

    def test_wait_names_the_holders_and_the_missing_members(self):
        world = self.start({1: HELD, 2: HELD - 1, 3: LEVEL_MIN, 4: HELD}, nodes=5)
        remedy = "; remove hold_level on node 1{}, and run 'vbcast reload' there"
        self.assert_reason(remedy.format(" and node 4"))
        world.crash(4)
        missing = ", which needs every member: upgrade and start, or remove, node 4"
        self.assert_reason(missing + remedy.format(""))
        set_hold(world, 1, None)
        self.assert_reason(missing)

    def test_waiting_write_commits_when_the_hold_is_removed(self):
        world = self.start({3: HELD})
        self.assert_level(HELD)
        outcome = world.submit(2, b"waiting", Mode.TWO_PHASE, 20.0)
        world.run(3.0)
        self.assertEqual(outcome.kind, "waiting")
        set_hold(world, 3, None)
        self.assert_level(LEVEL)
        self.assertEqual(outcome.kind, "committed")

    def test_hold_at_the_minimum_level_permits_writes(self):
        self.start({2: LEVEL_MIN})
        self.assert_level(LEVEL_MIN)


class IgnoredHoldTests(HoldCase):
    def test_hold_below_the_level_or_the_minimum_has_no_effect(self):
        for upgraded, hold in (HELD, HELD - 1), (0, 1), (7, 7), (15, HOLD_MIN - 1), (HELD, LEVEL + 1):
            self.start({1: hold, 2: hold}, upgraded=upgraded)
            self.assert_level(LEVEL)

    def test_node_that_is_behind_wiped_or_new_joins_a_cluster_above_its_hold(self):
        world = self.start({3: HELD})
        self.assert_level(HELD)
        world.crash(3)
        log_below = world.disks[3].copy(f"{NEW_DISK}before")
        set_hold(world, 3, None)
        world.restart(3)
        self.assert_level(LEVEL)
        world.crash(3)
        world.hold_levels |= {3: HELD, 4: HELD}
        world.change_disk(3, log_below)
        world.restart(3)
        self.assert_level(LEVEL)
        self.wipe(3)
        self.assert_level(LEVEL)
        self.change(MemberChange.ADD, 4, name="node4", peer="127.0.0.1:8404", role=Role.MEMBER)
        world.begin_member(2, 4)
        self.assert_level(LEVEL)
        self.assertEqual(len(world.alive), 4)


class BootstrapTests(HoldCase):
    def test_automatic_bootstrap_keeps_a_held_level_and_only_raises_the_revision(self):
        self.start({3: HELD})
        self.assert_level(HELD)
        self.copy_disks()
        self.assert_level(HELD)
        self.assertEqual((bool(self.last_bootstrap().min_revision), bool(self.last_bootstrap().gap)), (True, False))

    def test_automatic_bootstrap_keeps_the_level_for_a_member_that_has_not_joined(self):
        world = self.start({3: HELD, 4: HELD})
        self.assert_level(HELD)
        self.change(MemberChange.ADD, 4, name="node4", peer="127.0.0.1:8404", role=Role.MEMBER)
        set_hold(world, 3, None)
        self.assert_level(HELD)
        self.copy_disks()
        self.assert_level(HELD)
        self.assertTrue(self.last_bootstrap().min_revision)

    def test_automatic_bootstrap_ignores_a_hold_below_the_level(self):
        world = self.start({})
        self.assert_level(LEVEL)
        world.hold_levels |= dict.fromkeys(world.nodes, HELD)
        self.copy_disks()
        self.assert_level(LEVEL)
        self.assertTrue(self.last_bootstrap().gap)

    def replace_member_under(self, hold):
        world = self.start(dict.fromkeys((1, 2, 3), hold))
        self.assert_level(hold)
        world.crash(3)
        self.copy_disks()
        world.run(3.0)
        world.given_up.add(3)
        self.result(world.nodes[1].driver.replace_member(3))
        self.assert_level(GAP_LEVEL)
        self.assertTrue(self.last_bootstrap().gap)
        world.change_disk(3, Disk(f"{NEW_DISK}second"))
        world.restart(3)

    def test_operators_recovery_leaves_a_gap_despite_holds(self):
        self.replace_member_under(HELD)
        self.assert_level(LEVEL)  # the holds are now below the level

    def test_operators_recovery_obeys_holds_at_the_level_of_gaps(self):
        self.replace_member_under(GAP_LEVEL)
        self.assert_level(GAP_LEVEL)


class RemovedRuleTests(HoldCase):
    """The simulator's check finds each broken rule."""

    def assert_found(self, text, test):
        self.assertRaisesRegex(Violation, f"invariant 64: .*{text}", test, self)
        self.flushLoggedErrors(Violation)

    def test_master_that_ignores_holds_is_a_violation(self):
        self.patch(member_entries, "permitted_level", lambda level, identities: LEVEL)
        self.assert_found("holds", HoldTests.test_every_node_reports_the_hold)

    def test_bootstrap_that_ignores_holds_is_a_violation(self):
        self.patch(bootstrap, "permitted_level", lambda level, identities: LEVEL)
        self.assert_found(
            "holds", BootstrapTests.test_automatic_bootstrap_keeps_a_held_level_and_only_raises_the_revision
        )

    def test_master_that_ignores_holds_below_the_minimum_level_is_a_violation(self):
        self.patch(level_rules, "HOLD_MIN", LEVEL_MIN)
        self.assert_found("holds", HoldTests.test_every_node_reports_the_hold)

    def test_bootstrap_that_reaches_the_minimum_level_without_a_holder_is_a_violation(self):
        self.patch(bootstrap, "HOLD_MIN", LEVEL_MIN)
        self.assert_found(
            "holds", BootstrapTests.test_automatic_bootstrap_keeps_the_level_for_a_member_that_has_not_joined
        )

    def test_bootstrap_that_obeys_a_lower_hold_is_a_violation(self):
        self.patch(level_rules, "is_in_force", lambda hold, level: True)
        self.assert_found("falls", BootstrapTests.test_automatic_bootstrap_ignores_a_hold_below_the_level)

    def test_rows_that_stay_above_the_level_are_a_violation(self):
        for module in member_entries, reconfiguration:
            self.patch(module, "evened_levels", lambda table: None)
        self.assert_found("holds", HoldTests.test_removal_of_the_only_member_with_a_low_row_keeps_the_level)

    def test_removal_waits_until_the_rows_are_even(self):
        self.patch(member_entries, "evened_levels", lambda table: None)
        world = self.start({3: HELD})
        world.crash(1)
        self.until(lambda: world.master())
        removal = world.nodes[2].driver.change_member(ChangeMember(MemberChange.REMOVE, 1))
        self.until(lambda: removal.called)
        self.assertIn("timed out", str(self.failureResultOf(removal).value))


class RandomRunTests(SynchronousTestCase):
    def test_seeds_draw_holds_with_each_feature_that_they_concern(self):
        drawn = [options for seed in range(1000) if (options := Options.draw(seed)).level_holds]
        self.assertLess({0, MIXED_LEVEL}, {each.upgraded for each in drawn})
        for feature in "witness", "comings", "recoveries", "operators", "databases":
            self.assertTrue(any(getattr(each, feature) for each in drawn), feature)

    def test_runs_with_holds_crashes_and_a_recovery_pass(self):
        options = attrs.evolve(QUIET, seconds=4.0, rate=5.0, faults=("crashed",), fault_every_s=1.5, level_holds=True)
        for seed, upgraded in enumerate((0, MIXED_LEVEL)):
            Swarm(seed, attrs.evolve(options, upgraded=upgraded, recoveries=("copied",))).run()
