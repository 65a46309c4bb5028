"""A cluster on machines of a cloud, whose metadata service is a process of the test's own."""

from __future__ import annotations

import subprocess
import sys
import time

from tests.cluster.test_adapters import AdaptersCase


class Google(AdaptersCase):
    """Node 3 hears of its termination."""

    def begin(self) -> None:
        """Start the service, and the cluster."""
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

    def say(self, value: str) -> None:
        """The service has another value."""
        assert self.service.stdin is not None
        self.service.stdin.write(f"{value}\n")
        self.service.stdin.flush()

    def test_as_long_as_the_notice(self) -> None:
        """The node is absent until the platform takes its word back, however long that is."""
        self.begin()
        self.say("TERMINATE_ON_HOST_MAINTENANCE")
        self.wait_until("node 3 is inactive", lambda: self.standing(3) == "inactive")
        began_s = time.monotonic()
        while time.monotonic() - began_s < 9.0:  # twice as long as an absence of 3 s is believed
            self.assertEqual(self.standing(3), "inactive")
            time.sleep(0.1)
        self.say("NONE")
        self.wait_home()
        self.assertEqual(len(self.events(1, "node_inactive")), 1)
        (past,) = self.cluster[3].api.get("/v1/inactive/history").field("absences", list)
        self.assertEqual((past["source"], past["outcome"], past["kind"]), ("gce", "done", "redeploy"))
        self.assertGreater(past["actual_ms"], 9000)
