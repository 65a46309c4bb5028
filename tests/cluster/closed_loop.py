"""Support for tests that measure a cluster under the load of one closed-loop client."""

import subprocess
import sys
from pathlib import Path

from tests.cluster.running import ClusterCase, endpoint, environment_of_clients
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster

CHILD = Path(__file__).parent / "closed_loop_child.py"


class BusyClient:
    """A client process that keeps transactions outstanding at one node.

    :param outstanding: the number of outstanding transactions while a command runs.
    """

    def __init__(self, cluster: LocalCluster, node_id: int, outstanding: int, mode: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, str(CHILD), str(outstanding), mode, endpoint(cluster[node_id])],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment_of_clients(cluster),
        )

    def begin(self, command: str) -> None:
        """Start a command: ``count N`` submits N transactions, and ``seconds S`` submits for S seconds."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{command}\n")
        self.process.stdin.flush()

    def result(self) -> tuple[int, int]:
        """Wait for the command to finish, and return the numbers of committed and failed transactions."""
        assert self.process.stdout is not None
        committed, failed = self.process.stdout.readline().split()
        return int(committed), int(failed)

    def run(self, command: str) -> int:
        """Run a command in which no transaction may fail, and return the number of commits."""
        self.begin(command)
        committed, failed = self.result()
        assert not failed, f"{failed} of {committed + failed} transactions failed"
        return committed

    def end(self) -> None:
        """Close the client's stdin and wait for it to exit."""
        try:
            self.process.communicate(timeout=TIMEOUT_S)
        finally:
            if self.process.poll() is None:
                self.process.kill()
                self.process.wait()


class ClosedLoopCase(ClusterCase):
    """Base class for tests whose transactions all come from closed-loop clients."""

    def check_cluster(self) -> None:
        """Check that all logs are equal and that no node has logged an unexpected error."""
        self._wait_everywhere()
        self._check_logs_equal(self.cluster.logs())
        self._check_for_defects()

    def client(self, node_id: int, outstanding: int, mode: str = "broadcast") -> BusyClient:
        """Start a client of one node. The client exits when the test ends."""
        client = BusyClient(self.cluster, node_id, outstanding, mode)
        self.addCleanup(client.end)
        return client
