"""A real cluster in which one node watches a QEMU guest that migrates repeatedly."""

from typing import Any

import yaml
from twisted.internet.task import deferLater
from twisted.logger import Logger

from tests.adapters.qemu import QemuCase, Wanderer, reactor
from tests.cluster.load import Load
from tests.cluster.running import ClusterCase
from tests.tiers import THOROUGH, extended, sensitive

log = Logger()

MIGRATIONS = 20 if THOROUGH else 4


@sensitive
@extended
class MigrationTests(ClusterCase, QemuCase):
    """An end-to-end test of QEMU, the QMP adapter, the node and the cluster."""

    timeout = 300

    def setUp(self) -> None:
        ClusterCase.setUp(self)
        QemuCase.setUp(self)

    def adapter(self) -> dict[str, Any]:
        """Return the status of node 3's adapter."""
        status = self.cluster[3].status()
        assert status is not None
        return dict(status["adapters"][0])

    async def wait_ready(self) -> None:
        """Wait until the cluster is normal and the adapter is connected to the guest's current QEMU process."""
        while not (self.adapter()["state"] == "connected" and self._is_home(1)):
            await deferLater(reactor, 0.05)

    async def until_back(self, _: int) -> None:
        """Wait until the master sees node 3 as normal again."""
        while not self.events(1, "node_normal"):
            await deferLater(reactor, 0.05)

    async def move(self, wanderer: Wanderer) -> float:
        """Migrate the guest once, and check that the master knew before the guest stopped.

        :return: the seconds from QEMU's first MIGRATION event to the master's ``node_inactive`` event.
        """
        self.mark_events()
        source = wanderer.machine
        known = len(source.events)
        await wanderer.move(self.until_back)
        first, stop = (
            next(each for each in source.events[known:] if each.name == name) for name in ("MIGRATION", "STOP")
        )
        await self.wait_ready()
        (gone,) = self.events(1, "node_inactive")
        self.assertEqual((gone["node_id"], gone["change_kind"]), (3, "migrate_out"))
        self.assertEqual(self.events(1, "node_failed", "quorum_lost"), [])
        self.assertLess(gone["time_s"], stop.at_us / 1e6)
        return float(gone["time_s"]) - first.at_us / 1e6

    async def migrate(self, wanderer: Wanderer, load: Load) -> list[float]:
        """Run all migrations under load, and return the announcement delay of each."""
        delays_s = []
        for _ in range(MIGRATIONS):
            delays_s.append(await self.move(wanderer))
            load.wait_committed(20)
        return delays_s

    async def test_every_migration_is_announced_in_time_and_no_transaction_fails(self) -> None:
        wanderer = await self.wanderer(guest=self.guest(), fill_mib=16)
        cluster = self.make()
        document = yaml.safe_load(cluster[3].config.read_text())
        document["adapters"] = [{"plugin": "qmp", "options": {"socket": wanderer.address}}]
        cluster[3].config.write_text(yaml.safe_dump(document))
        self.run_cluster()
        await self.wait_ready()
        with self.load(1, 2, 3) as load:
            delays_s = await self.migrate(wanderer, load)
        self.assert_all_committed(load)
        log.info("announcement delays: {delays} ms", delays=", ".join(f"{1000 * s:.1f}" for s in sorted(delays_s)))
        self.check_history()

    def check_history(self) -> None:
        """Check that the absence history has the announced and actual duration of every migration."""
        past = self.cluster[3].api.get("/v1/inactive/history").field("absences", list)
        self.assertEqual(len(past), MIGRATIONS)
        for record in past:
            self.assertEqual((record["source"], record["kind"], record["outcome"]), ("qmp", "migrate_out", "done"))
            self.assertGreater(record["announced_ms"], 0)
            self.assertGreater(record["actual_ms"], 0)
