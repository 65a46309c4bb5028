"""Copy runs: their checks find wrong copies, each limit excuses only its own case, and random seeds pass."""

from __future__ import annotations

from collections import Counter

import attrs
from click.testing import CliRunner
from twisted.trial import unittest

from tests.sim import mutant_seeds
from tests.sim.copy_mutants import COPY_PROFILES, copies
from tests.sim.mutants import MUTANTS
from tests.tiers import FIRST_SEED, extended, thorough
from txvbcast.core.replication import database_results
from txvbcast.core.replication.database_results import DatabaseResults
from txvbcast.node.databases.source_health import SourceHealth
from txvbcast.sim import __main__ as command
from txvbcast.sim import campaign
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.copies.backups import QUORUM_S, Backups
from txvbcast.sim.copies.hosts import DatabaseHosts
from txvbcast.sim.copies.ledgers import stray_row
from txvbcast.sim.copies.limits import CopyLimit
from txvbcast.sim.copies.options import CopyOptions, Difference, NewDisk, Omission
from txvbcast.sim.copies.restores import read_backup, restored_rows
from txvbcast.sim.copies.run import CopyRun
from txvbcast.sim.machines.databases import INITIAL_ROW, Ledger, SimDatabase
from txvbcast.sim.options import Options
from txvbcast.sim.world import World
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
        self.world = World(1, nodes, config=config, watchers=self.copies.watchers)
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
        self.world.crash(node_id)
        self.world.change_disk(node_id, disk := Disk(f"{NEW_DISK}again"))
        self.hosts.databases[node_id] = SimDatabase(disk, is_flaky=False)
        self.hosts.reports.forget(node_id)
        self.world.restart(node_id)
        self.settle()
        self.hosts.check_members()

    def back_up(self, node_id):
        Backups(self.hosts).begin(self.world.nodes[node_id])
        self.world.run(1.0)

    def assert_excused(self, *limits):
        self.assertEqual(self.world.exemptions, Counter(limit.value for limit in limits))

    def assert_found(self, text, action, *arguments):
        self.assertRegex(str(self.assertRaises(Violation, action, *arguments)), f"^invariant 59: .*{text}")


class TransferTests(ScriptedCase):
    def test_unreported_difference_may_spread(self):
        self.start()
        self.differ(1, 2)
        self.rebuild(3)
        self.assert_excused(CopyLimit.NOT_REPORTED)

    def test_new_disk_that_avoids_the_reported_node_needs_no_excuse(self):
        self.start()
        self.differ(1)
        self.check()
        self.rebuild(3)
        self.assert_excused()
        self.assertEqual(self.world.checks_due["copied rows"], 1)

    def test_regular_snapshot_of_a_reported_node_is_found_if_another_is_healthy(self):
        self.patch(SourceHealth, "healthy_members", lambda *arguments: set())
        self.start(state_bytes=5000)
        self.differ(1)
        self.check()
        self.write(6, size_bytes=1000)
        self.assert_found(r"empty database of node 3 takes the stray rows of node 1.*\[2\] were", self.rebuild, 3)

    def report_two_without_a_majority(self, **config):
        self.start(**config)
        self.differ(1, 2)
        self.world.freeze(3)
        self.world.run(1.0)
        self.check()

    def test_regular_snapshot_may_spread_a_difference_if_no_member_is_healthy(self):
        self.report_two_without_a_majority(state_bytes=5000)
        self.write(6, size_bytes=1000)
        self.rebuild(3)
        self.assert_excused(CopyLimit.NO_HEALTHY_MEMBER)

    def test_requested_dump_of_a_reported_node_is_found_even_if_no_member_is_healthy(self):
        self.patch(SourceHealth, "undumped", lambda health: [])
        self.report_two_without_a_majority()
        self.assert_found("it dumped them on request", self.rebuild, 3)

    def test_requested_dump_may_spread_a_difference_if_all_are_reported_with_three_contents(self):
        for is_missed_later in (False, True):
            self.start()
            self.differ(1, 2, 3)
            self.check()
            if is_missed_later:
                self.world.crash(3)
                self.world.run(1.0)
                self.check()
                self.world.restart(3)
            self.rebuild(3)
            self.assert_excused(CopyLimit.ALL_REPORTED)

    def test_requested_dump_is_found_if_all_are_reported_with_two_contents(self):
        self.patch(database_results, "MANY_CONTENTS_MIN", 2)
        self.start(nodes=4)
        self.differ(1)
        self.world.freeze(4)
        self.world.run(1.0)
        self.check()
        self.assert_found("it dumped them on request", self.rebuild, 4)


class MemberTests(ScriptedCase):
    def test_normal_member_that_lacks_a_row_is_found(self):
        for index in (0, 2):
            self.start()
            self.hosts.check_members()
            del self.hosts.databases[2].rows[index]
            self.assert_found("node 2 is normal .* lacks 1 of 3 rows", self.hosts.check_members)

    def test_source_that_omits_the_manager_is_excused_if_no_member_is_healthy(self):
        self.start()
        self.restart(1, 2, omits=True)
        self.rebuild(3)
        self.assert_excused(CopyLimit.SOURCE_OMITS)

    def test_source_that_omits_the_manager_is_found_if_another_is_healthy(self):
        self.patch(SourceHealth, "healthy_members", lambda *arguments: set())
        self.start()
        self.restart(1, omits=True)
        self.world.run_until(lambda: self.world.master() == 1, 60, "the handback", 0.05)
        self.assert_found("node 3 is normal .* b'initial'", self.rebuild, 3)

    def test_comparison_that_blames_nobody_is_found_at_the_end(self):
        self.start()
        self.differ(2)
        self.copies.check_last_report()
        self.patch(DatabaseResults, "compare", lambda *arguments: None)
        self.differ(3)
        self.assert_found(r"the last check blames \[2\], not \[1, 2, 3\]", self.copies.check_last_report)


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

    def test_stray_row_is_excused_only_until_it_is_reported(self):
        self.start()
        self.differ(2)
        self.back_up(2)
        self.assert_excused(CopyLimit.NOT_REPORTED)
        self.check()
        self.patch(SourceHealth, "_differing_on", lambda health, node, names: [])
        self.assert_found("has no warning, but the restored database has the stray row", self.back_up, 2)

    def report_and_restart(self, *node_ids):
        """Let a snapshot cover the check, which a restart would otherwise repeat."""
        self.start(state_bytes=5000)
        self.differ(2)
        self.check()
        self.write(6, size_bytes=1000)
        self.restart(*node_ids)

    def test_report_may_be_forgotten_if_all_nodes_restart_at_once(self):
        self.report_and_restart(1, 2, 3)
        self.back_up(2)
        self.assert_excused(CopyLimit.FORGOTTEN)

    def test_report_may_be_unknown_to_a_node_that_has_had_no_master_since_its_restart(self):
        self.report_and_restart()
        self.write(2)  # a new dump needs entries after the snapshot
        self.world.freeze(1)
        self.world.freeze(3)
        self.world.crash(2)
        self.world.restart(2)
        self.world.run(1.0)
        self.back_up(2)
        self.world.run(QUORUM_S)
        self.assert_excused(CopyLimit.NO_MASTER_YET)

    def test_report_that_one_restarted_node_forgets_is_found(self):
        self.report_and_restart(2)
        self.patch(SourceHealth, "_differing_on", lambda health, node, names: [])
        self.assert_found("has the stray row", self.back_up, 2)

    def test_manager_that_every_node_omits_may_be_missing(self):
        self.start(state_bytes=5000)
        self.restart(1, 2, 3, omits=True)
        for _ in range(6):
            self.world.submit(1, b"%d=" % len(self.world.outcomes) + bytes(1000))
            self.world.run(0.1)
        self.back_up(2)
        self.assert_excused(CopyLimit.OMITTED_EVERYWHERE)


class OptionsTests(unittest.SynchronousTestCase):
    def test_seeds_draw_every_situation(self):
        drawn = [Options.draw_copies(seed).copies for seed in range(100)]
        self.assertEqual({each.difference for each in drawn}, set(Difference))
        self.assertEqual({each.omission for each in drawn}, set(Omission))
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
        faults |= {"backup", "warned_backup", "omitted", "announced", "punctual"}
        self.assertEqual(faults - done.total(lambda result: result.faults).keys(), set())
        made = done.total(lambda result: result.checks_due) - done.total(lambda result: result.checks_skipped)
        self.assertEqual({"copied rows", "restored backup", "group of commits", "last report"} - made.keys(), set())

    def test_few_seeds_pass_and_reach_every_situation(self):
        self.assert_pass_and_reach_everything(campaign.run(FEW_SEEDS, jobs=1, task=campaign.run_copies))

    @thorough
    def test_new_seeds_pass_and_reach_every_situation(self):
        seeds = range(FIRST_SEED, FIRST_SEED + SEEDS)
        self.assert_pass_and_reach_everything(campaign.run(seeds, task=campaign.run_copies))

    def test_recorded_seeds_fail_only_with_their_mutants(self):
        expected = {
            "tie_replaces_a_verdict": "intact database of node . takes the stray rows",
            "two_contents_are_dumped": "intact database of node . takes the stray rows",
            "differing_node_serves_a_new_disk": "intact database of node . takes the stray rows",
            "backup_of_a_differing_node_is_silent": "no warning, but the restored database has the stray row",
            "backup_without_a_manager_is_silent": "no warning, but the restored database (lacks|stays empty)",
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
