"""Tests of unusable input files, and of the mode of output files."""

import gzip
import os
import stat
from pathlib import Path

from twisted.trial import unittest

from tests.cli.cli_case import CliCase
from tests.tiers import extended
from txvbcast.cli.atomic_file import data_file


class OversizedInputTests(CliCase):
    async def test_oversized_file_is_rejected_without_being_sent(self) -> None:
        name = self.mktemp()
        with open(name, "wb") as file:
            file.truncate(64 << 20)
        self.addCleanup(os.unlink, name)
        for words in (("kv", "put", "k", "--file"), ("kv", "txn"), ("submit", "kv", "--file"), ("join", "--file")):
            await self.fails(2, *words, name, says="is larger than any node accepts")

    async def test_oversized_password_is_rejected_without_being_sent(self) -> None:
        await self.fails(
            2, "user", "password", "eve", stdin=bytes(34 << 20), says="the password on stdin is longer than"
        )


class CompressedInputTests(CliCase):
    async def test_import_says_that_a_compressed_file_must_be_unpacked(self) -> None:
        await self.fails(2, "kv", "import", "-", stdin=gzip.compress(b"{}"), says="a gzip file; unpack it")


class DataFileTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.path = Path(self.mktemp())

    def written_mode(self) -> int:
        with data_file(str(self.path)) as file:
            file.write(b"values")
        return stat.S_IMODE(self.path.stat().st_mode)

    def test_new_file_is_private_and_existing_file_keeps_only_the_access_of_its_owner_and_group(self) -> None:
        self.assertEqual(self.written_mode(), 0o600)
        for before, after in ((0o640, 0o640), (0o644, 0o640), (0o400, 0o400), (0o666, 0o600)):
            self.path.chmod(before)
            self.assertEqual(self.written_mode(), after)

    @extended
    def test_group_is_kept_but_another_owner_cannot_choose_the_mode(self) -> None:
        self.path.touch()
        self.path.chmod(0o640)
        try:
            os.chown(self.path, 0, 841)
        except OSError:
            raise unittest.SkipTest("only root can give files away") from None
        self.assertEqual((self.written_mode(), self.path.stat().st_gid), (0o640, 841))
        os.chown(self.path, 840, 841)
        self.assertEqual((self.written_mode(), self.path.stat().st_uid), (0o600, 0))
