"""Choosing a cluster generation, and writing it into a configuration file."""

import json
import os
from pathlib import Path

import attrs
import yaml
from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.cli.hosts.generation import begin_generation
from txvbcast.config.file import load
from txvbcast.config.generation import new_generation
from txvbcast.config.settings import GENERATION_MAX
from txvbcast.deploy.init_files import write_cluster
from txvbcast.errors import ConfigError


class GenerationTests(unittest.TestCase):
    def setUp(self) -> None:
        (self.path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 8400, "test", insecure=True)
        self.text = self.path.read_text()

    def test_restores_in_the_same_second_get_different_generations(self) -> None:
        self.assertGreater(len({new_generation() for _ in range(10)}), 5)

    def test_generation_rises_although_the_clock_is_behind(self) -> None:
        self.assertGreater(new_generation(2**52), 2**52)

    def test_only_the_generation_changes_in_any_style_and_encoding(self) -> None:
        values, before = yaml.safe_load(self.text), load(self.path)
        for content in (
            self.text.encode(),
            self.text.encode("utf-8-sig"),
            self.text.replace("\n", "\r\n").encode("utf-16"),
            yaml.safe_dump(values, default_flow_style=True).encode(),
            json.dumps(values).encode(),
        ):
            self.path.write_bytes(content)
            first, second = begin_generation(self.path), begin_generation(self.path)
            self.assertTrue(0 < first.generation < second.generation)
            self.assertEqual(attrs.evolve(second, generation=0), before)
        self.assertEqual(json.loads(self.path.read_text())["cluster"]["generation"], second.generation)

    def test_comments_are_kept(self) -> None:
        generation = begin_generation(self.path).generation
        self.assertEqual(self.path.read_text().replace(f"  generation: {generation}\n", ""), self.text)

    @extended
    def test_owner_and_mode_are_kept(self) -> None:
        """Root changes the file, and the node's account must still be able to read it."""
        if os.geteuid() == 0:
            os.chown(self.path, 1, 2)
        self.path.chmod(0o640)
        before = self.path.stat()
        begin_generation(self.path)
        after = self.path.stat()
        self.assertEqual((after.st_uid, after.st_gid, after.st_mode), (before.st_uid, before.st_gid, before.st_mode))

    def test_file_is_unchanged_if_no_higher_generation_exists(self) -> None:
        error = self.assertRaises(ConfigError, begin_generation, self.path, GENERATION_MAX)
        self.assertIn("cluster.generation: expected 0 to", str(error))
        self.assertEqual(self.path.read_text(), self.text)
