"""The rule for the revision jump follows the data's feature level, unless the operator chooses one."""

from pathlib import Path

import msgspec

from tests.cluster.embedded import EmbeddedClusterCase, settle, stop
from tests.node.test_backup_format import title
from tests.tiers import extended
from txvbcast.node.formats.backup_format import pack
from txvbcast.wire.codec import encode_entry
from txvbcast.wire.messages import Entry, MembersEntry


@extended
class RuleTests(EmbeddedClusterCase):
    async def restore(self, level: int, *options: str) -> Path:
        """Restore a backup of the given feature level, and return the configuration of the only node."""
        header = msgspec.structs.replace(title(1), level=level)
        entry = Entry(1, 65537, members=MembersEntry((), level=level))
        backup = self.folder / "backup"
        backup.write_bytes(b"".join(pack(header, (), [(encode_entry(entry),)])))
        (path,) = self.configure(f"cluster{len(self._started)}", 1)
        await self.vbcast("restore", backup, path.parent, *options)
        return path

    async def rule(self, path: Path) -> str:
        """Run the node, and name the rule that its revision shows."""
        (node,) = await self.start(path)
        await settle([node])
        await node.service.driver.read_barrier(30.0)
        await stop([node])
        self.assertGreater(node.kv.store.revision, 10**9)
        return "small" if node.kv.store.revision < 10**14 else "large"

    async def test_default_depends_on_the_level_of_the_backup(self) -> None:
        self.assertEqual([await self.rule(await self.restore(level)) for level in (10, 11)], ["large", "small"])

    async def test_option_of_restore_selects_either_rule(self) -> None:
        for level, rule in ((10, "small"), (11, "large")):
            self.assertEqual(await self.rule(await self.restore(level, "--revision-jump", rule)), rule)

    async def test_force_quorum_before_the_first_start_keeps_the_rule_of_the_restore_or_takes_its_own(self) -> None:
        for level, options, rule in ((10, (), "large"), (11, (), "small"), (11, ("--revision-jump=large",), "large")):
            path = await self.restore(level)
            await self.vbcast("members", "force-quorum", path, "--yes", *options)
            self.assertEqual(await self.rule(path), rule)
