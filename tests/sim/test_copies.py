"""Copy runs: their checks find wrong copies, each limit excuses only its own case, and random seeds pass."""

from collections import Counter

import attrs
from click.testing import CliRunner
from twisted.trial import unittest

from tests.sim import mutant_seeds
from tests.sim.copy_mutants import COPY_PROFILES, copies
from tests.sim.mutants import MUTANTS
from tests.simulation import __main__ as command
from tests.simulation import campaign
from tests.simulation.copies import run
from tests.simulation.copies.backups import Backups
from tests.simulation.copies.comparisons import Comparisons
from tests.simulation.copies.hosts import DatabaseHosts
from tests.simulation.copies.ledgers import stray_row
from tests.simulation.copies.limits import CopyLimit
from tests.simulation.copies.options import CopyOptions, Difference, NewDisk, Occasion, Omission
from tests.simulation.copies.restores import read_backup, restored_rows
from tests.simulation.copies.run import CopyRun
from tests.simulation.machines.databases import INITIAL_ROW, Ledger, SimDatabase
from tests.simulation.options import Options
from tests.simulation.world import World
from tests.tiers import FIRST_SEED, extended, thorough
from txvbcast.core.replication.database_results import DatabaseOutvoted, DatabaseResults
from txvbcast.node.databases.copy_checks import CopyChecks
from txvbcast.node.databases.copy_gate import CopyGate
from txvbcast.node.databases.doubts import DatabaseDoubts
from txvbcast.node.databases.dump_waits import DumpWait
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK

#: The seeds of the extended tier, and the number of new ones in the thorough tier.
FEW_SEEDS, SEEDS = range(12), 200


class ScriptedCase(unittest.SynchronousTestCase):
    """A cluster with the databases and checks of a copy run, but without its workload and faults."""

    hosts: DatabaseHosts

    def start(self, nodes=3, **config):
        self.copies = CopyRun(1, CopyOptions())
        self.hosts = self.copies.hosts
        config = attrs.evolve(copies().config(), **config)
        self.world = World(1, nodes, config=config, observers=self.copies.observers)
        self.hosts.stop_faults()
        self.settle()
        self.write(2)

    def settle(self):
        self.world.run_until(self.world.quiet, 60, "an idle cluster", 0.05)

    def write(self, count, size_bytes=1):
        for _ in range(count):
            self.world.nodes[self.world.master()].driver.submit(Ledger.name, bytes(size_bytes))
            self.world.run(0.1)

    def differ(self, *node_ids):
        self.world.note("stray_row")
        for node_id in node_ids:
            self.hosts.databases[node_id].rows.insert(1, stray_row(node_id))

    def check(self):
        self.world.nodes[1].driver.check_corruption(1.0)
        self.world.run(1.5)

    def restart(self, *node_ids, omits=False):
        for node_id in node_ids:
            self.world.crash(node_id)
            if omits:
                self.world.omitted_managers[node_id] = {Ledger.name}
        for node_id in node_ids:
            self.world.restart(node_id)
        self.settle()

    def rebuild(self, node_id):
        if self.world.nodes[node_id].running:
            self.world.crash(node_id)
        self.world.change_disk(node_id, disk := Disk(f"{NEW_DISK}again"))
        self.hosts.databases[node_id] = SimDatabase(disk, is_flaky=False)
        self.world.restart(node_id)
        self.settle()
        self.hosts.check_members()

    def tie(self, **config):
        """Let a check find that nodes 1 and 2 differ, while node 3 is down."""
        self.start(**config)
        self.differ(2)
        self.world.crash(3)
        self.world.run(1.0)
        self.check()

    def back_up(self, node_id):
        Backups(self.hosts).begin(self.world.nodes[node_id])
        self.world.run(1.0)

    def assert_excused(self, *limits):
        self.assertEqual(self.world.exemptions, Counter(limit.value for limit in limits))

    def assert_found(self, text, action, *arguments):
        self.assertRegex(str(self.assertRaises(Violation, action, *arguments)), f"^invariant 59: .*{text}")


class TransferTests(ScriptedCase):
    def test_difference_may_spread_if_no_other_database_can_be_scanned(self):
        self.start()
        self.differ(1)
        self.hosts.set_fault(2, "outage")
        self.world.clock.post(5.0, self.hosts.set_fault, 2, "")
        self.world.run(1.0)
        self.rebuild(3)
        self.assert_excused(CopyLimit.NOT_REPORTED)

    def test_copy_without_a_comparison_is_found(self):
        self.start()
        self.differ(1, 2)
        self.patch(CopyChecks, "is_possible", False)
        self.assert_found("gives a copy to a new disk, although its database has differed", self.rebuild, 3)

    def test_outvoted_node_stops_and_its_new_disk_needs_no_excuse(self):
        self.start()
        self.differ(1)
        self.check()
        self.assertFalse(self.world.nodes[1].running)
        self.rebuild(1)
        self.assert_excused()
        self.assertEqual([self.world.checks_due[name] for name in ("outvoted database", "copied rows")], [1, 1])

    def test_snapshot_of_a_node_in_doubt_is_found(self):
        self.patch(CopyGate, "doubt", lambda gate: "")
        self.patch(Comparisons, "end", lambda *arguments: None)  # it would object first
        self.tie()
        self.assert_found(r"sends its snapshot, although the check .* has blamed nodes \[1, 2\]", self.rebuild, 3)


class RefusalTests(ScriptedCase):
    def test_refusal_without_a_planted_fault_is_found(self):
        self.start()
        self.patch(DatabaseDoubts, "doubt", lambda doubts, name: "the database of resource manager ledger differs")
        self.assert_found("refuses a copy without a planted fault", self.back_up, 2)
        self.assert_found("refuses a copy without a planted fault", self.rebuild, 3)

    def test_stop_of_an_intact_node_is_found(self):
        self.start()
        self.differ(1)
        self.world.nodes[2].on_halt(DatabaseOutvoted(Ledger.name, 2))
        self.assert_found("node 2 stops, although its database is intact", self.world.run, 0.1)


class MemberTests(ScriptedCase):
    def test_normal_member_that_lacks_a_row_is_found(self):
        for index in (0, 2):
            self.start()
            self.hosts.check_members()
            del self.hosts.databases[2].rows[index]
            self.assert_found("node 2 is normal .* lacks 1 of 3 rows", self.hosts.check_members)

    def test_source_that_has_removed_the_manager_leaves_the_copy_to_another(self):
        self.start()
        self.restart(1, omits=True)
        self.world.run_until(lambda: self.world.master() == 1, 60, "the handback", 0.05)
        self.rebuild(3)
        self.assertGreater(self.world.checks_due["refused copy"], 0)

    def test_comparison_that_blames_nobody_is_found_at_the_end(self):
        self.start()
        self.patch(DatabaseResults, "compare", lambda *arguments: None)
        self.patch(run, "REPAIR_S", 5.0)
        self.differ(3)
        self.assert_found(r"the last check leads to no repair of .*3: \[3\]", self.copies.check_last_report)


class BackupTests(ScriptedCase):
    def test_restored_cluster_has_the_rows_of_the_snapshot_and_of_the_log(self):
        self.start()
        self.back_up(2)
        self.write(2)
        rows = restored_rows(read_backup(self.world.nodes[2])[1])
        self.assertEqual((rows[0], len(rows), rows), (INITIAL_ROW, 5, self.hosts.databases[2].rows))
        self.assertEqual((self.world.checks_due["restored backup"], self.world.exemptions), (1, {}))

    def test_backup_may_have_a_row_that_no_database_has_yet_but_only_once(self):
        self.start()
        self.write(2)
        rows = list(self.hosts.databases[2].rows)
        seq = rows[-1][0] + 1
        later = (seq, *rows[-1][1:])
        self.assertEqual(self.hosts.mismatch([*rows, later], seq, may_be_ahead=True), "")
        self.assertIn("twice", self.hosts.mismatch([*rows, later, later], seq, may_be_ahead=True))
        self.assertIn("twice", self.hosts.mismatch([*rows, later], seq))

    def test_stray_row_is_excused_only_if_no_other_database_can_be_compared(self):
        self.start()
        self.differ(2)
        for node_id in (1, 3):
            self.world.crash(node_id)
        self.world.run(2.0)
        self.back_up(2)
        self.world.run(1.0)
        self.assert_excused(CopyLimit.NOT_REPORTED)

    def test_backup_of_a_changed_database_stops_its_node(self):
        self.start()
        self.differ(2)
        self.back_up(2)
        self.assertEqual((self.world.nodes[2].running, self.world.checks_due["restored backup"]), (False, 0))

    def test_backup_without_a_comparison_is_found(self):
        self.start()
        self.differ(2)
        self.patch(CopyChecks, "is_possible", False)
        self.assert_found("node 2 gives a backup, although its database has differed", self.back_up, 2)

    def test_backup_of_a_node_in_doubt_without_a_warning_is_found(self):
        self.tie()
        self.back_up(2)
        self.patch(DatabaseDoubts, "doubt", lambda doubts, name: "")
        self.patch(DumpWait, "shortfall", lambda wait: "")
        self.patch(Comparisons, "end", lambda *arguments: None)  # it would object first
        self.assert_found("node 2 has no warning, although the check", self.back_up, 2)

    def test_manager_that_is_listed_as_removed_may_be_missing(self):
        self.start(state_bytes=5000)
        self.restart(1, 2, 3, omits=True)
        for _ in range(6):
            self.world.submit(1, b"%d=" % len(self.world.outcomes) + bytes(1000))
            self.world.run(0.1)
        self.back_up(2)
        self.assert_excused(CopyLimit.REMOVED)


class OptionsTests(unittest.SynchronousTestCase):
    def test_seeds_draw_every_situation(self):
        drawn = [Options.draw_copies(seed).copies for seed in range(100)]
        self.assertEqual({each.difference for each in drawn}, set(Difference))
        self.assertEqual({each.omission for each in drawn}, set(Omission))
        self.assertEqual({each.occasion for each in drawn}, set(Occasion))
        self.assertEqual({disk for each in drawn for disk in each.new_disks}, set(NewDisk))
        self.assertEqual({each.group_commit for each in drawn}, {False, True})

    def test_seeds_draw_a_difference_during_an_outage_for_four_and_five_members(self):
        drawn = [Options.draw_copies(seed) for seed in range(100)]
        self.assertLessEqual({4, 5}, {each.nodes for each in drawn if each.copies.during_outage and not each.witness})


@extended
class RandomRunTests(unittest.SynchronousTestCase):
    timeout = 3600

    def assert_pass_and_reach_everything(self, done):
        self.assertEqual([f"{command.command(each)}: {each.violation}" for each in done.failing], [])
        faults = {"stray_row", "check", "reported", "outage", "hang", "kept_database", "emptied_database", "joined"}
        faults |= {"backup", "warned_backup", "omitted", "announced", "punctual", "outvoted", "rebuilt"}
        self.assertEqual(faults - done.total(lambda result: result.faults).keys(), set())
        made = done.total(lambda result: result.checks_due) - done.total(lambda result: result.checks_skipped)
        checks = {"copied rows", "restored backup", "group of commits", "refused copy", "outvoted database"}
        checks.add("last report")
        self.assertEqual(checks - made.keys(), set())

    def test_few_seeds_pass_and_reach_every_situation(self):
        self.assert_pass_and_reach_everything(campaign.run(FEW_SEEDS, jobs=1, task=campaign.run_copies))

    @thorough
    def test_new_seeds_pass_and_reach_every_situation(self):
        seeds = range(FIRST_SEED, FIRST_SEED + SEEDS)
        self.assert_pass_and_reach_everything(campaign.run(seeds, task=campaign.run_copies))

    def test_recorded_seeds_fail_only_with_their_mutants(self):
        expected = {
            "differing_node_serves_a_new_disk": "sends its snapshot, although the check|gives a copy to a new disk",
            "doubtful_snapshot_is_not_withheld": "sends its snapshot, although the check",
            "backup_of_a_differing_node_is_silent": "has no warning, although the check|gives a backup, although",
            "backup_is_not_compared": "gives a backup, although its database has differed",
            "new_disk_is_not_compared": "gives a copy to a new disk, although its database has differed",
            "copy_does_not_await_the_verdict": "gives a backup, although its database has differed",
            "backup_without_a_manager_is_silent": "has no warning, (although it ignores|but the restored database)",
        }
        for name, mutant in MUTANTS.items():
            if mutant.profile in COPY_PROFILES:
                find = mutant_seeds.replay(name)
                self.assertEqual(mutant_seeds.problems([find]), "")
                self.assertRegex(find.text, expected[name])
                self.assertEqual(mutant_seeds.baseline_violation(mutant.profile, find.seed), "")

    def test_command_repeats_a_run_and_counts_its_exemptions(self):
        output = CliRunner().invoke(command.main, ["--seed", "2", "--copies", "--events", "1"]).output
        self.assertRegex(output, r"^\nseed 2 --copies\n(.*\n)*  difference +one\n(.*\n)*  exemptions +\w")
        self.assertIn("restored backup", output)
        self.assertIn("All invariants held", output)
        self.assertNotIn("not deterministic", output)
