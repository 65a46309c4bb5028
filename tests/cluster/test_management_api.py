"""A cluster with an adapter for a management API, which is a mock that the test starts."""

import json

from tests.adapters.fake_proxmox import TOKEN, FakeProxmox
from tests.adapters.management import HttpsServer
from tests.cluster.test_adapters import AdaptersCase
from tests.security.certified import directory
from tests.tiers import extended


@extended
class ProxmoxTests(AdaptersCase):
    def test_node_is_inactive_while_its_vm_is_locked_for_a_migration(self) -> None:
        self.make()
        certs, token_file = directory(self.cluster.directory / "pve", "f" * 32), self.cluster.directory / "token"
        token_file.write_text(TOKEN)
        proxmox = FakeProxmox()
        url = HttpsServer(self, certs, proxmox.respond).url
        options = {"url": url, "token_file": str(token_file), "ca_file": str(certs.ca), "vm": 103, "interval": "200ms"}
        self.configure(self.cluster[3], plugin="proxmox", options=options)
        self.run_cluster()

        proxmox.vm["lock"] = "migrate"
        self.wait_until("node 3 is inactive", lambda: self.standing(3) == "inactive")
        self.assertEqual(self.adapter(3)["under_way"], ["migrate"])
        del proxmox.vm["lock"]
        self.wait_home()
        (past,) = self.cluster[3].api.get("/v1/inactive/history").field("absences", list)
        self.assertEqual((past["source"], past["outcome"], past["kind"]), ("proxmox", "done", "migrate_out"))
        self.assertNotIn(TOKEN, json.dumps(self.cluster[3].status()))
