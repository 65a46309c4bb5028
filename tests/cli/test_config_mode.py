"""Tests of the mode of a configuration file that a command replaces."""

import os
from pathlib import Path

from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.cli.hosts.generation import begin_generation
from txvbcast.deploy.init_files import write_cluster

WITH_URL = "resource_managers: [{name: db, plugin: seats, options: {url: 'postgresql://app:secret@db/app'}}]\n"
WITH_URL_FILE = "resource_managers: [{name: db, plugin: seats, options: {url_file: /etc/url}}]\n"


class ReplacedConfigTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        (self.path,) = write_cluster(Path(self.mktemp()), 1, ["127.0.0.1"], 20_000, "rack", insecure=True)
        self.text = self.path.read_text()

    def mode_after(self, mode: int, settings: str) -> int:
        self.path.write_text(self.text + settings)
        self.path.chmod(mode)
        begin_generation(self.path)
        return self.path.stat().st_mode & 0o777

    def test_mode_changes_only_if_everybody_can_read_a_possible_password(self) -> None:
        cases = ((0o644, ""), (0o644, WITH_URL_FILE), (0o640, WITH_URL), (0o644, WITH_URL))
        self.assertEqual([self.mode_after(*each) for each in cases], [0o644, 0o644, 0o640, 0o600])

    @extended
    def test_owner_of_the_data_directory_keeps_access_through_the_group(self) -> None:
        try:
            os.chown(self.path.with_name("node1"), 4711, 4712)
        except OSError:
            raise unittest.SkipTest("only root can give files away") from None
        self.assertEqual((self.mode_after(0o644, WITH_URL), self.path.stat().st_gid), (0o640, 4712))
