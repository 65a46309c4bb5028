"""Restores that keep the cluster ID, with real nodes."""

import shutil

from tests.cluster.embedded import EmbeddedClusterCase, settle, stop
from tests.tiers import extended
from txvbcast.cli.hosts.generation import begin_generation
from txvbcast.client import connect
from txvbcast.config.file import load
from txvbcast.errors import StoreError, SubmissionError
from txvbcast.service import Service
from txvbcast.store.restore import restore


@extended
class GenerationTests(EmbeddedClusterCase):
    async def test_new_generation_rejects_old_data_old_clients_and_its_own_backups(self) -> None:
        (path,) = self.configure("cluster", 1)
        (old,) = await self.start(path)
        await settle([old])
        endpoint, backup = f"tcp:{old.service.config.listen.client}", self.folder / "backup"
        running = await connect(endpoint)
        self.addCleanup(running.close)
        await running.put("key", b"value")
        await self.vbcast("--node", old.address, "backup", backup)
        await stop([old])

        original, config = load(path), begin_generation(path)
        error = self.assertRaises(StoreError, Service(config).startService)
        self.assertIn(f"is configured as cluster {original.cluster_id}/{config.generation}", str(error))
        shutil.rmtree(config.data_dir)
        restore([backup.read_bytes()], config)
        (new,) = await self.start(path)
        await settle([new])
        fresh = await connect(endpoint)
        self.addCleanup(fresh.close)
        self.assertEqual(((await fresh.get("key")).value, fresh.cluster_id), (b"value", config.qualified_cluster_id))
        with self.assertRaises(SubmissionError):  # its versions and watch positions belong to the old history
            await running.get("key", timeout=1.5)

        await self.vbcast("--node", new.address, "backup", backup)
        await stop([new])
        shutil.rmtree(config.data_dir)
        for earlier in (original, config):
            self.assertRaises(StoreError, restore, [backup.read_bytes()], earlier)
