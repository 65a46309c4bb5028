"""With ``hold_level``, a cluster returns to the last release after all its nodes have run this version."""

import re

from tests import ROOT
from tests.released.trees import RELEASED_LEVEL
from tests.released.upgrade_case import BACKUP, EXTERNAL, NODES, SETTINGS, WAIT, UpgradeCase
from tests.tiers import thorough
from txvbcast.admin_client.http_client import Api
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire.messages import LEVEL

HOLD = f"hold_level: {RELEASED_LEVEL}\n"
#: The first node to be upgraded. It is not the preferred master, so the last release leads while it has the hold.
HOLDER = 3
JOINED, RESTORED = 4, 5


@thorough
class RollbackTests(UpgradeCase):
    spare_nodes = 2
    writes_per_s = 8  # four databases on one machine must be able to catch up
    # Snapshots also name a manager without transactions, and backups have this etcd setting.
    settings = SETTINGS.replace("40KiB", "20KiB") + "  - {name: unused, plugin: journal}\netcd: {drain_timeout: 3s}\n"

    def test_four_nodes_and_their_backup_return_to_the_last_release_without_a_lost_write(self):
        with self.busy():
            for k in reversed(NODES):
                self.restart(k, ROOT, has_hold=k == HOLDER)
            for k in NODES:
                self.restart(k, ROOT, has_hold=k == HOLDER)
            self.assertRegex(self.hosts[1].run("vbcast doctor").stdout, f"{HOLD.strip()} on node{HOLDER} withholds")
            backed_up = self.load.committed()
            # The hold also withholds the first snapshots.
            self.assertRegex(self.hosts[1].run(BACKUP).stderr, r"(?m)^Warning: any initial data of external [^;]*$")
            self.join()
            for k in HOLDER, JOINED, 1, 2:
                self.restart(k, self.released, has_hold=False)
        for host in self.hosts.values():
            host.stop_all()
        self.check_restore(backed_up)

    def test_level_rises_under_load_when_a_reload_removes_the_hold(self):
        with self.busy():
            for k in reversed(NODES):
                self.restart(k, ROOT, has_hold=k in (1, HOLDER))
            first = len(self.load.submissions)
            for k in 1, HOLDER:
                self.assertEqual(self.level(), RELEASED_LEVEL)
                self.set_hold(k, False)
                self.assertIn("hold_level", self.hosts[k].run("vbcast reload").stdout)
                self.wait_for_writes()
            self.wait_until("the level has risen", lambda: self.level() == LEVEL)
            self.wait_for_writes()
            self.assertEqual([each for each in self.load.submissions[first:] if each in self.load.failed()], [])

    def set_hold(self, k, has_hold):
        self.config(k).write_text(self.config(k).read_text().replace(HOLD, "") + (HOLD if has_hold else ""))

    def restart(self, k, tree, has_hold):
        """Restart a node with the version in ``tree``, and check that the level has stayed."""
        host = self.hosts[k]
        host.stop("node")
        host.install(tree)
        self.set_hold(k, has_hold)
        self.start_node(k)
        host.run(WAIT)
        self.wait_for_writes()
        self.assertEqual(self.level(), RELEASED_LEVEL)

    def set_up_host(self, k):
        super().set_up_host(k)
        if k == 1:  # the signer
            self.config(k).write_text(self.config(k).read_text().replace("{ca: ", "{ca_key: certs/ca-key.pem, ca: "))

    def add_host(self, k, tree):
        """Return a new host with the plugins, and the options with which a command sets up node ``k`` there."""
        host = self.hosts[k] = self.add_machine(f"host{k}", VBCAST_NODE=self.address(k))
        host.install(tree)
        self.install_managers(k)
        return host, f"--host 127.0.0.1 --port {self.base_port + 10 * k} --home {host.directory / 'home'}"

    def config(self, k):
        return super().config(k) if k in NODES else next((self.hosts[k].directory / "home").glob("*.yaml"))

    def join(self):
        """Add a node whose files this version writes."""
        host, options = self.add_host(JOINED, ROOT)
        host.run(f"vbcast join {self.hosts[1].run('vbcast members invite').stdout.strip()} {options}")
        config = self.config(JOINED)
        config.write_text(re.sub(r"host1(?=/ledger\.db)", f"host{JOINED}", config.read_text()))
        self.apis[JOINED] = Api(f"https://{self.address(JOINED)}", self.credentials)
        self.start_node(JOINED)
        host.run(WAIT)
        self.start_instances(JOINED)
        self.wait_for_writes()

    def check_restore(self, writes):
        """Restore the backup with the last release, and check that each manager has these writes."""
        host, options = self.add_host(RESTORED, self.released)
        host.run(f"vbcast restore {self.hosts[1].directory / 'FILE'} {options}")
        managers = self.settings[self.settings.index("resource_managers") :]
        config = self.config(RESTORED)
        config.write_text(config.read_text() + managers.replace("DATABASE", str(host.directory / "ledger.db")))
        self.start_node(RESTORED)
        host.run(WAIT)
        self.admin = config.parent / "certs/admin.pem"
        for name in EXTERNAL:  # the instances create them only once they have started
            (host.directory / f"{name}.txt").touch()
        self.start_instances(RESTORED, [RESTORED])
        self.apis[RESTORED] = Api(f"https://{self.address(RESTORED)}", ClientCredentials(cert=self.admin))
        for rm in {each.rm for each in writes}:
            wanted = {each.request_id for each in writes if each.rm == rm}
            self.wait_until(
                f"{rm} is restored", lambda rm=rm, wanted=wanted: wanted <= set(self.contents(RESTORED, rm))
            )
        host.run("vbcast kv put restored yes")
