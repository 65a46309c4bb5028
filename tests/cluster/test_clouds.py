"""A cluster with a cloud adapter, whose metadata service is a fake that the test starts."""

import subprocess
import sys
import time

from tests.cluster.test_adapters import AdaptersCase
from tests.tiers import extended


@extended
class GceTests(AdaptersCase):
    def begin(self) -> None:
        """Start the fake metadata service and the cluster."""
        words = [sys.executable, "-m", "tests.adapters.metadata_child"]
        self.service = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self.addCleanup(self.service.wait)
        self.addCleanup(self.service.communicate)
        assert self.service.stdout is not None
        times = {"wait": "1s", "termination_notice": "1ms", "termination_length": "3s"}
        options = {"endpoint": self.service.stdout.readline().strip(), **times}
        self.make()
        self.configure(self.cluster[3], plugin="gce", options=options)
        self.run_cluster()

    def set_event(self, value: str) -> None:
        """Change the maintenance event that the metadata service reports."""
        assert self.service.stdin is not None
        self.service.stdin.write(f"{value}\n")
        self.service.stdin.flush()

    def test_node_stays_inactive_until_the_termination_notice_is_withdrawn(self) -> None:
        self.begin()
        self.set_event("TERMINATE_ON_HOST_MAINTENANCE")
        self.wait_until("node 3 is inactive", lambda: self.standing(3) == "inactive")
        began_s = time.monotonic()
        while time.monotonic() - began_s < 9.0:  # twice the time after which an absence of 3 s is overdue
            self.assertEqual(self.standing(3), "inactive")
            time.sleep(0.1)
        self.set_event("NONE")
        self.wait_home()
        self.assertEqual(len(self.events(1, "node_inactive")), 1)
        (past,) = self.cluster[3].api.get("/v1/inactive/history").field("absences", list)
        self.assertEqual((past["source"], past["outcome"], past["kind"]), ("gce", "done", "redeploy"))
        self.assertGreater(past["actual_ms"], 9000)
