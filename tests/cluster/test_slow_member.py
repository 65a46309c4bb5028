"""A member that is slow, but not slow enough to fail, does not slow down broadcast transactions."""

import statistics
import time
from selectors import EVENT_READ, DefaultSelector

from tests.cluster.closed_loop import BusyClient, ClosedLoopCase
from tests.tiers import exclusive, thorough

OUTSTANDING = 64
#: The length of each window, with the slow member and without.
WINDOW_S = 0.75
#: The number of windows with the slow member. The median counts, so a stall of the machine in one does not matter.
ROUNDS = 7
#: The slow member's repeating stop and run times, both far below the heartbeat timeout.
STOPPED_S = 0.05
RUNNING_S = 0.01
#: The minimum throughput with a slow member, as a fraction of the throughput without one.
RATIO_MIN = 0.5


@thorough
@exclusive
class SlowMemberTests(ClosedLoopCase):
    """Three nodes; one follower is stopped again and again."""

    def test_slow_follower_leaves_at_least_half_of_the_throughput(self) -> None:
        """Windows with and without the slow member alternate."""
        self.start()
        client = self.client(1, OUTSTANDING)
        client.run(f"count {20 * OUTSTANDING}")
        before = client.run(f"seconds {WINDOW_S}")
        ratios, stops = [], 0
        for _ in range(ROUNDS):
            slowed, stopped = self.run_slowed(client, 3)
            self._wait_everywhere()
            after = client.run(f"seconds {WINDOW_S}")
            ratios.append(slowed / min(before, after))
            before, stops = after, stops + stopped
        self.assertGreater(stops, ROUNDS * WINDOW_S / (STOPPED_S + RUNNING_S) / 4, "the follower was not slow")
        self.assertEqual(self.events(1, "node_failed", "node_inactive"), [], "the follower must stay normal")
        self.assertGreaterEqual(statistics.median(ratios), RATIO_MIN, ratios)

    def run_slowed(self, client: BusyClient, node_id: int) -> tuple[int, int]:
        """Run one window while a node is mostly frozen, and return the numbers of commits and of freezes."""
        node, stops = self.cluster[node_id], 0
        assert client.process.stdout is not None
        with DefaultSelector() as answers:
            answers.register(client.process.stdout, EVENT_READ)
            client.begin(f"seconds {WINDOW_S}")
            while not answers.select(RUNNING_S):
                node.freeze()
                stops += 1
                time.sleep(STOPPED_S)
                node.thaw()
        committed, failed = client.result()
        self.assertEqual(failed, 0)
        return committed, stops
