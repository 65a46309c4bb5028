"""Tests of the settings that a joining node takes over."""

import yaml
from twisted.trial import unittest

from tests.config.test_reloading import LEAST
from txvbcast.config.file import parse
from txvbcast.config.reloading import differences
from txvbcast.config.shared import compared_settings, shared_settings

SHARED = """\
heartbeat: {interval: 100ms, timeout: 2s}
snapshot_every: 8MiB
kv: {quota: 1GiB, history_changes: 500, history_bytes: 4MiB}
quorum: {planned_floor: 2, last_man_standing: true}
inactivity: {margin: 2.5, max: 2h, at_once: 2}
master: {handback: false, handback_delay: 3s, leave_when_starved: false}
queue: {max_bytes: 2GiB, max_age: 1h}
leases: {hold_max: 5m}
corruption_check_interval: off
limits: {payload: 1MiB}
resource_managers:
  - {name: kv, plugin: kv, required_mode: 2pc}
  - {name: other, plugin: program}
"""


class SharedSettingsTests(unittest.TestCase):
    def test_defaults_are_left_out(self) -> None:
        self.assertEqual(shared_settings(parse(LEAST, "node1.yaml")), {})

    def test_joining_node_reads_back_the_same_configuration(self) -> None:
        config = parse(LEAST + SHARED, "node1.yaml")
        self.assertEqual(parse(LEAST + yaml.safe_dump(shared_settings(config)), "node1.yaml"), config)

    def test_handback_delay_is_copied_if_it_is_stated_with_its_default_value(self) -> None:
        self.assertFalse(parse(LEAST + "master: {handback: true}", "node1.yaml").protocol.master.has_handback_delay)
        shared = shared_settings(parse(LEAST + "master: {handback_delay: 1s}", "node1.yaml"))
        self.assertTrue(parse(LEAST + yaml.safe_dump(shared), "node1.yaml").protocol.master.has_handback_delay)

    def test_changed_section_is_copied_with_the_defaults_that_have_no_effect(self) -> None:
        shared = shared_settings(parse(LEAST + "master: {handback: false}", "node1.yaml"))
        self.assertEqual(shared, {"master": {"handback": False, "leave_when_starved": True}})

    def test_unset_floor_differs_from_one_after_a_join(self) -> None:
        for section, is_set in (("{planned_floor: 1}", True), ("{last_man_standing: true}", False)):
            shared = shared_settings(parse(f"{LEAST}quorum: {section}", "node1.yaml"))
            self.assertIs(parse(LEAST + yaml.safe_dump(shared), "node1.yaml").protocol.quorum.has_planned_floor, is_set)

    def test_stating_a_default_counts_in_a_reload_and_between_members(self) -> None:
        unset = parse(LEAST, "node1.yaml")
        stated = parse(LEAST + "quorum: {planned_floor: 1}\nmaster: {handback_delay: 1s}", "node1.yaml")
        self.assertEqual(sorted(differences(unset, stated)), ["master", "quorum"])
        self.assertNotEqual(compared_settings(unset, []), compared_settings(stated, []))
