"""The filters of the Ansible role, compared with the node's own reading of a configuration."""

import json
import runpy
from pathlib import Path
from typing import Final

import attrs
import yaml
from twisted.trial import unittest

from tests import ROOT
from txvbcast.cli.platform.adapter_list import with_adapters, without_added
from txvbcast.config import Config
from txvbcast.config.file import parse
from txvbcast.config.generation import with_generation
from txvbcast.config.schema import COPIED
from txvbcast.config.settings import CONFIG
from txvbcast.config.units import parse_duration
from txvbcast.deploy.init_files import ClusterSpec, NodeSpec, config_text

FILTERS: Final = runpy.run_path(str(ROOT / "examples/ansible/roles/txvbcast/filter_plugins/txvbcast.py"))
NODE: Final = NodeSpec(1, "127.0.0.1", 8400, False)
COPIES: Final = {"heartbeat": {"timeout": "5s"}, "snapshot_every": "8MiB"}
JOINED: Final = config_text(NODE, ClusterSpec("a", "id", [NODE.member], "tls", settings=COPIES), None)
QUOTA: Final = {"kv": {"quota": "1GiB"}}


def read(text: str) -> Config:
    return parse(text, "node1.yaml")


class SettingsTests(unittest.SynchronousTestCase):
    def edit(self, text: str, settings: dict[str, object]) -> str:
        """Apply the settings, and check that a second run would change nothing."""
        edited = FILTERS["with_settings"](text, json.dumps(settings))
        self.assertEqual(FILTERS["with_settings"](edited, json.dumps(settings)), edited)
        return edited

    def assert_only_quota_changes(self, text: str) -> None:
        before, after = read(text), read(self.edit(text, QUOTA))
        self.assertEqual(after.kv.quota_bytes, 1 << 30)
        self.assertEqual(repr(attrs.evolve(after, kv=before.kv)), repr(before))

    def test_constants_agree_with_the_node(self) -> None:
        renamed = {alias: each.key for each in CONFIG.entries() for alias in each.setting.aliases}
        self.assertEqual((FILTERS["COPIED"], FILTERS["RENAMED"]), (COPIED, renamed))

    def test_other_settings_stay_in_effect_in_every_layout(self) -> None:
        plain = yaml.safe_load(JOINED)
        for text in (
            JOINED,
            JOINED.rstrip("\n"),
            JOINED.replace("\n", "\r\n"),
            f"\ufeff{JOINED}",
            f"---\n{JOINED}...\n",
            f"heartbeat: {{timeout: 8s}}\n{JOINED}",
            f"{JOINED}heartbeat: {{timeout: 8s}}\nstate_every: 2MiB\n",
            f"{JOINED}adapters:\n- plugin: command\n  options: {{version: 1.10}}  # as written\n",
            f"{JOINED}master: {{handback: false}}\n{COPIED}\nmaster: {{handback: true}}\n",
            json.dumps(plain),
            "".join(f"  {line}\n" for line in yaml.safe_dump(plain).splitlines()),
        ):
            self.assert_only_quota_changes(text)

    def test_setting_goes_into_the_key_that_the_node_uses(self) -> None:
        own = "heartbeat: {timeout: 8s}\nstate_every: 2MiB\n"
        for text in (own + JOINED, JOINED + own):
            config = read(self.edit(text, {"heartbeat": {"interval": "1s"}, "snapshot_every": "4MiB"}))
            self.assertEqual(config, read(JOINED + "heartbeat: {timeout: 8s, interval: 1s}\nstate_every: 4MiB\n"))

    def test_null_removes_a_key_in_every_layout(self) -> None:
        held = self.edit(JOINED, {"hold_level": 17})
        self.assertEqual(read(held).protocol.hold_level, 17)
        self.assertEqual(self.edit(held, {"hold_level": None}), JOINED)
        for text in (JOINED, f"hold_level: 17\n{JOINED}", json.dumps(yaml.safe_load(held))):
            self.assertEqual(repr(read(self.edit(text, {"hold_level": None}))), repr(read(JOINED)))

    def test_null_also_removes_a_copied_key_and_its_comment(self) -> None:
        self.assertEqual(self.edit(f"a: 1\n{COPIED}\na: 2\nb: 3\n", {"a": None}), "b: 3\n")

    def test_other_values_of_a_changed_section_keep_their_spelling(self) -> None:
        self.assertEqual(
            self.edit("a: {b: 1.10, c: off}\n", {"a": {"d": "no"}}), "a:\n  b: 1.10\n  c: off\n  d: 'no'\n"
        )

    def test_added_adapters_are_kept_and_can_be_undone(self) -> None:
        edited = self.edit(with_adapters(Path(), JOINED, ["logind"]), QUOTA)
        self.assertEqual([each.plugin for each in read(edited).adapters], ["logind"])
        self.assertEqual(without_added(Path(), edited), self.edit(JOINED, QUOTA))

    def test_adapters_in_the_settings_are_the_complete_list(self) -> None:
        edited = self.edit(with_adapters(Path(), JOINED, ["logind"]), {"adapters": [{"plugin": "gce"}]})
        self.assertEqual([each.plugin for each in read(edited).adapters], ["gce"])


class OtherFilterTests(unittest.SynchronousTestCase):
    def test_cluster_is_told_by_id_and_generation(self) -> None:
        found = [
            FILTERS["cluster_of"](each) for each in (JOINED, with_generation(JOINED, 0), with_generation(JOINED, 7))
        ]
        self.assertEqual(found, ["cluster id, generation 0"] * 2 + ["cluster id, generation 7"])

    def test_durations_are_read_as_vbcast_reads_them(self) -> None:
        for text in ("5m", "1h2m3s", "1.5m", "2000ms", "20 s"):
            self.assertEqual(FILTERS["seconds"](text), parse_duration(text))
        self.assertRaises(ValueError, FILTERS["seconds"], 300)
