"""Tests of root's commands in the directories of another user, who has put links there."""

import os
import shutil
import sys
import tempfile
from pathlib import Path

from click.testing import CliRunner
from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.cli.atomic_file import atomic_write
from txvbcast.cli.hosts.ownership import hand_over, keeping_owner
from txvbcast.cli.main import root
from txvbcast.deploy import system_service
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import ConfigError
from txvbcast.runtime.links import pinned

USER = 840


@extended
class LinkTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(tempfile.mkdtemp(dir="/tmp"))  # the other user must be able to reach it
        self.addCleanup(shutil.rmtree, self.folder)
        self.folder.chmod(0o755)
        self.home, self.private = self.folder / "home", self.folder / "private"
        self.home.mkdir()
        self.private.mkdir(0o700)
        (self.private / "file").write_text("root's")
        try:
            os.chown(self.home, USER, USER)
        except OSError:
            raise unittest.SkipTest("only root can give files away") from None

    def link(self, name: str, target: Path | str) -> Path:
        (self.home / name).symlink_to(target)
        os.lchown(self.home / name, USER, USER)
        return self.home / name

    def write(self, path: Path | str) -> None:
        with atomic_write(str(path)) as file:
            file.write(b"new")

    def assert_untouched(self) -> None:
        found = [(each.name, each.stat().st_uid, each.read_text()) for each in self.private.iterdir()]
        self.assertEqual(found, [("file", 0, "root's")])

    def error(self, *words: object) -> str:
        return str(CliRunner().invoke(root, list(map(str, words)), standalone_mode=False).exception or "")

    def test_files_that_were_set_aside_are_not_given_to_the_next_node(self) -> None:
        old, new = self.home / "node1.old-20260101-000000", self.home / "states"
        old.mkdir()
        new.mkdir()
        hand_over(self.home, USER, USER)
        self.assertEqual((old.stat().st_uid, new.stat().st_uid), (0, USER))

    def test_link_to_a_place_where_its_user_cannot_write_is_refused(self) -> None:
        (self.private / "file").chmod(0o666)
        (self.folder / "of-root").symlink_to(self.private)
        for path in (
            self.link("file", self.private / "file"),
            self.link("missing", "../private/missing"),
            self.link("directory", self.private) / "file",
            self.link("up", "..") / "private/file",
            self.link("top", "/") / self.private.relative_to("/") / "file",
            self.link("chain", self.folder / "of-root") / "file",
        ):
            self.assertIn("controls the link", str(self.assertRaises(PermissionError, self.write, path)))
        self.assertRaises(OSError, self.write, self.link("loop", "loop"))
        self.assert_untouched()

    def test_link_of_root_is_refused_in_a_directory_where_another_user_can_rename_it(self) -> None:
        (self.home / "moved").symlink_to(self.private / "file")
        self.assertIn("controls the link", str(self.assertRaises(PermissionError, self.write, self.home / "moved")))
        self.assert_untouched()

    def test_link_to_a_file_of_root_in_a_sticky_directory_is_refused(self) -> None:
        self.private.chmod(0o1777)
        (self.private / "file").chmod(0o644)
        link = self.link("file", self.private / "file")
        self.assertIn("controls the link", str(self.assertRaises(PermissionError, self.write, link)))
        self.assert_untouched()

    def test_service_is_refused_if_a_link_leads_its_programs_into_another_users_directory(self) -> None:
        (self.home / "bin").mkdir()
        (self.home / "bin/vbcast").touch()
        (self.home / "bin/twistd").touch()
        (self.folder / "bin").symlink_to(self.home / "bin")
        self.patch(sys, "executable", str(self.folder / "bin/python"))
        self.patch(system_service, "UNIT_DIRECTORY", self.folder)
        error = self.assertRaises(ConfigError, system_service.check, self.private, "nobody")
        self.assertIn(f"{self.home} belongs to another user", str(error))

    def test_links_of_root_and_links_within_a_users_own_files_are_followed(self) -> None:
        (self.folder / "of-root").symlink_to(self.private / "file")
        latest = self.link("latest", "backup")
        for path in (self.folder / "of-root", latest, latest, self.link("here", ".") / "latest"):
            self.write(path)
            self.assertEqual((path.is_symlink(), path.read_text()), (True, "new"))
        reader, writer = os.pipe()
        with open(reader) as pipe:
            self.write(f"/dev/fd/{writer}")
            os.close(writer)
            self.assertEqual(pipe.read(), "new")

    def test_link_that_appears_after_the_check_has_no_effect(self) -> None:
        with pinned(self.home / "certs", 0o755) as certs:
            (self.home / "certs").rename(self.home / "moved")
            self.link("certs", self.private)
            (certs / "file").write_text("new")
        (self.home / "certs").unlink()
        os.link(self.private / "file", self.home / "hard")
        with keeping_owner(self.home):
            self.assertRaises(PermissionError, self.link("lock", self.private / "file").write_text, "new")
        self.assertEqual(os.geteuid(), 0)
        self.assert_untouched()

    def test_owner_that_cannot_reach_its_directory_still_gets_the_files(self) -> None:
        self.folder.chmod(0o700)
        with keeping_owner(self.home / "data"):
            (self.home / "data").mkdir()
        self.assertEqual((self.home / "data").stat().st_uid, USER)

    def test_commands_refuse_links_in_the_data_and_certificate_directories(self) -> None:
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        create = ("create", "--host", "127.0.0.1", "--port", base + 10, "--home", self.home)
        (self.home / "node1/lost+found").mkdir(parents=True)
        for name, target in (("certs", self.private), ("node1/bootstrap-permit", self.private / "file")):
            link = self.link(name, target)
            self.assertIn("controls the link", self.error(*create))
            link.unlink()
        self.assertEqual(self.error(*create), "")
        hand_over(self.home, USER, USER)
        self.link("node1/lock", self.private / "file")
        for words in (
            ("reset", "--yes", "--home", self.home),
            ("new-disk", self.home / "node1"),
            ("members", "force-quorum", self.home / "node1.yaml"),
            ("init", self.link("cluster", self.private) / "new", "--nodes", 1),
        ):
            self.assertIn("controls the link", self.error(*words))
        self.assert_untouched()
