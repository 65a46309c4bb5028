"""The command of the last release backs up a cluster of this version."""

from twisted.internet.threads import deferToThread

from tests.cluster.embedded import stop
from tests.cluster.test_round_trip import RoundTripCase
from tests.released.trees import LAST_RELEASE, run_vbcast, tree_of
from tests.tiers import extended, thorough


@extended
class ReleasedCommandTests(RoundTripCase):
    """The released command takes and verifies a complete backup, which this version restores."""

    timeout = 600

    async def check(self, with_snapshot: bool) -> None:
        code, backup = tree_of(LAST_RELEASE), self.folder / "backup"
        nodes = await self.run_workload(2, with_snapshot)
        for command in "backup", "verify":
            result = await deferToThread(run_vbcast, code, "--node", nodes[1].address, command, backup)
            self.assertEqual(result.returncode, 0, result.stderr)
        paths = self.configure("new", 2)
        await self.vbcast("restore", backup, paths[0].parent)
        (restored,) = await self.start(paths[0])
        self.assertEqual((self.data_of(restored), self.history_of(restored)), (self.data, self.history))
        await stop([restored])

    @thorough
    async def test_backup_without_a_snapshot(self) -> None:
        await self.check(with_snapshot=False)

    async def test_backup_with_a_snapshot(self) -> None:
        await self.check(with_snapshot=True)
