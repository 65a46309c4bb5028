"""A cluster of the last release with an SQL, a plain and external managers upgrades node by node under load."""

from tests import ROOT
from tests.patience import WAIT_S
from tests.released.trees import RELEASED_LEVEL
from tests.released.upgrade_case import BACKUP, EXTERNAL, NODES, WAIT, UpgradeCase
from tests.tiers import extended
from txvbcast.wire.messages import LEVEL


@extended
class ManagerUpgradeTests(UpgradeCase):
    def test_every_manager_takes_writes_throughout_and_loses_none(self):
        with self.busy():
            for k, host in self.hosts.items():
                self.assertEqual(self.status(k)["level"], RELEASED_LEVEL)
                host.stop("node")
                self.wait_for_writes()
                host.install(ROOT)
                self.start_node(k)
                host.run(WAIT)
                self.wait_for_writes()
                if k != NODES[-1]:
                    self.check_data(k)
            self.wait_until("the level has risen", lambda: all(self.status(k)["level"] == LEVEL for k in NODES))
            self.wait_for_writes()  # the instances still run the last release
            for k, host in self.hosts.items():
                host.stop("instances")
                self.start_instances(k)
                self.wait_for_writes()
            self.check_data(1)
            self.assertNotIn("Warning", self.hosts[1].run(BACKUP).stderr)

    def status(self, k):
        return self.apis[k].get("/v1/status", wait_s=WAIT_S).to_json()

    def check_data(self, k):
        """Check that all nodes agree, on every manager that they run."""
        report = self.apis[k].send("POST", "/v1/corruption-check", wait_s=WAIT_S).to_json()
        self.assertEqual((report["result"], set(report["not_compared"])), ("ok", set(EXTERNAL)))
