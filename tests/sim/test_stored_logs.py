"""Nodes that start on a log of an earlier release take no transaction until its feature level has risen."""

import hashlib

import attrs
from twisted.trial.unittest import SynchronousTestCase

from tests.sim.mutants import MUTANTS, PROFILES
from tests.simulation.checks.levels import LevelCheck
from tests.simulation.faults.injection import UPGRADE_FAULTS
from tests.simulation.machines.stored_logs import LEASE, LEASE_TTL_S, MIXED_LEVEL, STORED_LEVELS, stored_log
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.core.disks import bootstrap
from txvbcast.errors import NoQuorum
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.levels import GAP_LEVEL
from txvbcast.wire.messages import LEVEL, NEW_DISK, ChangeMember, MemberChange, Mode

#: By feature level, the digest of the log that the release's own simulator wrote for the same transactions. It had
#: three nodes, of which the last was a witness, and its random numbers were all 1.
RELEASED_LOGS = {
    7: "f89ec45fc9fb4fe5",
    10: "6bd0495f15be0532",
    11: "8c0e2a14897174b8",
    12: "6922208ae1ae4dc2",
    13: "b0a8fc681a6a1278",
    14: "f16dc363d8a23ef8",
    15: "3650d0301d2571f9",
}
#: Stored levels with the size and the witnesses of their cluster. The last member starts late.
CLUSTERS = ((7, 3, ()), (15, 3, ()), (10, 5, ()), (15, 5, (4,)), (12, 3, (2,)), (13, 3, (3,)), (MIXED_LEVEL, 3, ()))
LONG_S = 60.0


class StoredLogCase(SynchronousTestCase):
    def start(self, level, nodes=3, witnesses=()):
        """Start all nodes but the last one on a stored log, and wait until they have a master."""
        world = self.world = World(1, nodes, upgraded=level, witnesses=frozenset(witnesses), strict=True)
        self.stored_level, self.missing = level, nodes
        world.crash(nodes)
        self.until(lambda: all(node.driver.replica.own.is_normal for node in world.alive) and world.master())
        world.run(2.0)
        return world

    def until(self, condition):
        self.world.run_until(condition, 30.0, "the test's condition", 0.005)

    def result(self, deferred):
        self.until(lambda: deferred.called)
        return self.successResultOf(deferred)

    def submit_everywhere(self, timeout_s):
        """Submit a transaction in each mode on each running full member."""
        world = self.world
        running = [node_id for node_id, node in world.serving.items() if node.able]
        return [world.submit(k, b"%d" % len(world.outcomes), mode, timeout_s) for k in running for mode in Mode]

    def levels(self):
        return {node.driver.view.dispatched_table.level for node in self.world.alive}

    def assert_waiting(self, outcomes, seconds=5.0):
        self.world.run(seconds)
        self.assertEqual({outcome.kind for outcome in outcomes}, {"waiting"})
        self.assertEqual(self.levels(), {self.stored_level})

    def assert_committed(self, outcomes):
        """Require the level to rise, and the transactions to commit after the stored ones."""
        self.until(self.world.quiet)
        self.assertEqual({outcome.kind for outcome in outcomes}, {"committed"})
        self.assertEqual(self.levels(), {LEVEL})
        self.world.check()


class StoredLogTests(StoredLogCase):
    def test_logs_are_those_that_the_releases_wrote(self):
        members = World().config.members
        encoded = {level: b"".join(map(encode_entry, stored_log(level, members, {3}))) for level in STORED_LEVELS[1:]}
        self.assertEqual({k: hashlib.sha256(log).hexdigest()[:16] for k, log in encoded.items()}, RELEASED_LOGS)

    def test_each_log_rises_and_keeps_its_data_if_all_nodes_start(self):
        for level in RELEASED_LOGS:
            world = self.world = World(1, 3, upgraded=level, strict=True)
            self.assert_committed(self.submit_everywhere(LONG_S))
            for node in world.alive:
                self.assertEqual(node.recorder.registers, {b"k0": b"stored", b"k1": b"stored 2pc"})
                self.assertEqual([each.lease for each in node.kv_managers[0].store.values.values()], [LEASE])

    def test_seeds_draw_every_level_and_every_fault_of_an_upgrade(self):
        drawn = [Options.draw(seed) for seed in range(1000)]
        self.assertEqual({each.upgraded for each in drawn}, {0, MIXED_LEVEL, *STORED_LEVELS})
        self.assertEqual({each.upgrade_fault for each in drawn}, {"", *UPGRADE_FAULTS})

    @extended
    def test_random_runs_pass_with_each_fault_of_an_upgrade(self):
        for seed, fault in enumerate(UPGRADE_FAULTS):
            options = attrs.evolve(PROFILES["delayed upgrade"], faults=("flapping",), upgrade_fault=fault)
            world = Swarm(seed, options).run()
            self.assertIn("NoQuorum", {outcome.kind for outcome in world.outcomes})
            self.assertEqual((len(world.lost_disks), len(world.removed)), (fault == "wiped", fault == "removed"))


class WaitTests(StoredLogCase):
    def test_waiting_requests_commit_when_the_last_member_starts(self):
        for cluster in (1, 3), *CLUSTERS:
            world = self.start(*cluster)
            outcomes = self.submit_everywhere(LONG_S)
            self.assert_waiting(outcomes)
            world.restart(self.missing)
            self.assert_committed(outcomes)

    def test_waiting_requests_commit_when_the_last_member_starts_with_an_empty_disk(self):
        for cluster in (1, 3), *CLUSTERS:
            world = self.start(*cluster)
            outcomes = self.submit_everywhere(LONG_S)
            world.change_disk(self.missing, Disk(f"{NEW_DISK}second"))
            self.assert_waiting(outcomes)
            world.restart(self.missing)
            self.assert_committed(outcomes)

    def test_waiting_requests_commit_when_the_missing_member_is_removed(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            outcomes = self.submit_everywhere(LONG_S)
            self.assert_waiting(outcomes)
            self.result(world.change_member(1, ChangeMember(MemberChange.REMOVE, self.missing)))
            world.removed.add(self.missing)
            self.assert_committed(outcomes)

    def test_requests_that_time_out_name_the_missing_member_and_are_never_applied(self):
        for cluster in (1, 3), *CLUSTERS:
            world = self.start(*cluster)
            outcomes = self.submit_everywhere(1.0)
            world.run(2.0)
            for outcome in outcomes:
                self.assertIsInstance(outcome.answer, NoQuorum)
                self.assertRegex(str(outcome.answer), rf"feature level {self.stored_level}\b.* node {self.missing}\b")
            world.restart(self.missing)
            self.assert_committed(self.submit_everywhere(LONG_S))
            applied = {payload for _, payload in world.nodes[1].recorder.applied}
            self.assertEqual(applied & {outcome.payload for outcome in outcomes}, set())

    def test_reads_return_the_stored_data_during_the_wait(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            reads = [world.read(node_id, b"k0") for node_id, node in world.serving.items() if node.able]
            world.run(1.0)
            self.assertEqual(({read.value for read in reads}, self.levels()), ({b"stored"}, {self.stored_level}))

    def test_stored_request_id_is_not_applied_again(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            [first] = (outcome for outcome in world.outcomes if outcome.request_id)
            retry = world.submit(1, b"k1=again", first.mode, LONG_S, first.request_id)
            world.restart(self.missing)
            self.assert_committed([retry])
            self.assertEqual(retry.answer.seq, first.answer.seq)

    def test_wait_outlasts_a_change_of_master(self):
        world = self.start(7, 5)
        world.crash(1)
        outcomes = self.submit_everywhere(LONG_S)
        self.assert_waiting(outcomes)
        self.assertNotIn(world.master(), (0, 1))
        world.restart(5)
        self.assert_waiting(outcomes)
        world.restart(1)
        self.assert_committed(outcomes)

    def test_commit_during_the_wait_is_a_violation(self):
        self.patch(LevelCheck, "_on_sent", lambda check, node, effect: None)
        world = self.start(15)
        with MUTANTS["proposed_below_the_minimum_level"].patch():
            world.submit(1, b"early")
            self.assertRaisesRegex(Violation, "invariant 64: the log is at feature level 15 after", world.run, 1.0)
        self.flushLoggedErrors(Violation)


class AbsenceTests(StoredLogCase):
    def announce(self, node_id):
        absence = self.result(self.world.nodes[node_id].driver.absences.begin("migrate_out", LONG_S))
        self.assertTrue(absence.confirmed)
        return lambda: self.world.nodes[node_id].driver.absences.end(absence.change_id)

    def test_absent_node_forwards_its_requests_only_after_the_level_has_risen(self):
        for level, absent in (7, 1), (7, 2), (15, 1), (15, 2):
            world = self.start(level, 5)
            end = self.announce(absent)
            outcomes = self.submit_everywhere(LONG_S)
            self.assert_waiting(outcomes)
            world.restart(5)
            self.until(lambda outcomes=outcomes: all(outcome.answer for outcome in outcomes))
            end()
            self.assert_committed(outcomes)

    def test_paused_node_catches_up_with_a_level_that_has_risen_meanwhile(self):
        for level, absent in (7, 1), (7, 2), (15, 1), (15, 2):
            world = self.start(level, 5)
            end = self.announce(absent)
            outcomes = self.submit_everywhere(LONG_S)
            world.freeze(absent)
            self.assert_waiting(outcomes, 1.0)
            world.restart(5)
            world.run(3.0)
            world.thaw(absent)
            end()
            self.assert_committed(outcomes)

    def test_handover_does_no_harm_although_a_log_of_level_1_does_not_name_the_witness(self):
        world = self.start(1, 5, (2,))
        end = self.announce(1)
        self.assertNotIn(world.master(), (0, 1))
        outcomes = self.submit_everywhere(LONG_S)
        world.restart(5)
        end()
        self.assert_committed(outcomes)

    def test_forward_during_the_wait_is_a_violation(self):
        world = self.start(15, 5)
        self.announce(2)
        with MUTANTS["forwarded_below_the_minimum_level"].patch():
            world.submit(2, b"early")
            self.assertRaisesRegex(Violation, "invariant 64: node 2 sends a Forward", world.run, 1.0)
        self.flushLoggedErrors(Violation)


class LeaseTests(StoredLogCase):
    def has_lease(self):
        """Return the set of the nodes' answers to whether the stored lease and its key exist."""
        stores = (node.kv_managers[0].store for node in self.world.alive if node.kv_managers)
        return {answer for store in stores for answer in (LEASE in store.held, bool(store.values))}

    def test_abandoned_lease_outlives_its_ttl_and_expires_after_the_wait(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            world.run(10 * LEASE_TTL_S)
            self.assertEqual(self.has_lease(), {True})
            world.restart(self.missing)
            world.run(LEASE_TTL_S)
            self.assertEqual(self.has_lease(), {False})

    def test_lease_that_is_renewed_during_the_wait_lasts_for_its_ttl_afterwards(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            for _ in range(3 * LEASE_TTL_S):
                world.run(1.0)
                self.assertEqual(self.result(world.nodes[1].assembled.leases.keep(LEASE)).full_s, LEASE_TTL_S)
            world.restart(self.missing)
            world.run(LEASE_TTL_S - 0.1)
            self.assertEqual((self.has_lease(), self.levels()), ({True}, {LEVEL}))
            world.run(LEASE_TTL_S)
            self.assertEqual(self.has_lease(), {False})

    def test_overdue_lease_is_not_renewed_while_its_expiry_waits(self):
        for cluster in CLUSTERS:
            world = self.start(*cluster)
            world.run(3 * LEASE_TTL_S)
            renewal = world.nodes[1].assembled.leases.keep(LEASE)
            world.run(1.0)
            self.assertNoResult(renewal)
            world.restart(self.missing)
            self.assertEqual(self.result(renewal).full_s, 0)


class LostMemberTests(StoredLogCase):
    def recover(self, level):
        """Start two of three nodes on copies of their disks, and declare the third disk lost."""
        world = self.world = World(1, 3, upgraded=level, strict=True)
        for node_id in world.nodes:
            world.crash(node_id)
        for node_id in 1, 2:
            world.change_disk(node_id, world.disks[node_id].copy(f"{NEW_DISK}copy-{node_id}"))
            world.restart(node_id)
        world.run(3.0)
        self.assertEqual(world.master(), 0)
        world.given_up.add(3)
        self.result(world.nodes[1].driver.replace_member(3))
        self.until(world.master)
        world.run(2.0)

    def test_bootstrap_without_a_lost_member_raises_the_level(self):
        for level in 1, 7, 15, MIXED_LEVEL:
            self.recover(level)
            outcomes = self.submit_everywhere(LONG_S)
            self.world.run(2.0)
            self.assertEqual(({outcome.kind for outcome in outcomes}, self.levels()), ({"committed"}, {GAP_LEVEL}))

    def test_lost_member_that_keeps_its_level_is_a_violation(self):
        self.patch(bootstrap, "HOLD_MIN", 1)
        self.patch(bootstrap, "_at_gap_level", lambda entry: entry)
        self.assertRaisesRegex(Violation, "invariant 64: the log is at feature level 7 after", self.recover, 7)
        self.flushLoggedErrors(Violation)
