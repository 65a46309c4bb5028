"""Every file that holds values is private, whatever the umask, and belongs to the node's user."""

import os
import stat
from pathlib import Path

from twisted.trial.unittest import SkipTest

from tests.cluster.embedded import EmbeddedClusterCase, settle, stop, until
from tests.tiers import extended
from txvbcast.cli.hosts.ownership import hand_over
from txvbcast.config.file import load
from txvbcast.wire.kv import put_payload


@extended
class FileModeTests(EmbeddedClusterCase):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.umask, os.umask(0))

    def configure_open(self, name: str) -> tuple[Path, Path]:
        """Configure one node whose data directory everybody can enter; return the file and the directory."""
        (path,) = self.configure(name, 1, "40KiB")
        data_dir = load(path).data_dir
        data_dir.mkdir(exist_ok=True)
        data_dir.chmod(0o755)
        return path, data_dir

    def check_private(self, directory: Path, *expected: str) -> None:
        """Check the mode of all files below ``directory``, among which are matches for the ``expected`` patterns."""
        modes = {}
        for path in directory.rglob("*"):
            try:
                mode = path.stat().st_mode
            except FileNotFoundError:  # the running node has deleted it
                continue
            if stat.S_ISREG(mode) and path.name != "bootstrap-permit":  # written by init, and holds no values
                modes[path.relative_to(directory)] = oct(stat.S_IMODE(mode))
        self.assertEqual(modes, dict.fromkeys(modes, "0o600"))
        for pattern in expected:
            self.assertTrue(any(path.match(pattern) for path in modes), f"no {pattern} in {list(modes)}")

    async def test_data_directories_and_output_files_have_mode_0600(self) -> None:
        path, data_dir = self.configure_open("old")
        (node,) = await self.start(path)
        await settle([node])
        for number in range(30):
            await node.service.submit("kv", put_payload(f"key{number}", b"secret"), timeout=30.0)
        await until(lambda: node.has_snapshot)
        self.check_private(data_dir, "log.sqlite", "log.sqlite-wal", "segments/*", "states/*")

        output = self.folder / "output"
        output.mkdir()
        (output / "replaced").write_text("a file that everybody can read")
        for words in (("backup", "backup"), ("backup", "replaced"), ("kv", "export", "keys"), ("support", "bundle")):
            await self.vbcast("--node", node.address, *words[:-1], output / words[-1])
        self.check_private(output, "backup", "replaced", "keys", "bundle")

        await stop([node])
        await self.vbcast("members", "force-quorum", path, "--yes")
        self.check_private(data_dir, "log.sqlite")
        self.assertEqual(stat.S_IMODE(path.stat().st_mode), 0o666, "the configuration must keep its mode")

        path, data_dir = self.configure_open("new")
        await self.vbcast("restore", output / "backup", path.parent)
        self.check_private(data_dir, "log.sqlite", "states/*")
        await settle(await self.start(path))
        self.check_private(data_dir, "log.sqlite", "log.sqlite-wal", "states/*")

    async def test_files_that_root_writes_to_force_a_quorum_get_the_owner_of_the_data_directory(self) -> None:
        path, data_dir = self.configure_open("old")
        nodes = await self.start(path)
        await settle(nodes)
        await stop(nodes)
        try:
            hand_over(data_dir, 840, 841)
        except OSError:
            raise SkipTest("only root can give files away") from None
        await self.vbcast("members", "force-quorum", path, "--yes")
        self.assertEqual({(each.stat().st_uid, each.stat().st_gid) for each in data_dir.rglob("*")}, {(840, 841)})
