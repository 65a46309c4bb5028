"""A member that is slow, but not silent for long enough to be failed: it slows nobody else in mode broadcast."""

from __future__ import annotations

import statistics
import time
from selectors import EVENT_READ, DefaultSelector

from tests.cluster.closed_loop import BusyClient, ClosedLoopCase
from tests.cluster.running import tolerate_stalls
from tests.tiers import exclusive, extended

OUTSTANDING = 64
#: The length of each window, with the slow member and without.
WINDOW_S = 0.75
#: The number of windows with the slow member. The median counts, so a stall of the machine in one does not matter.
ROUNDS = 7
#: The slow member's life, over and over again; far below the heartbeat timeout.
STOPPED_S = 0.05
RUNNING_S = 0.01
#: Of what is committed without a slow member, at least this is committed with one.
SHARE_MIN = 0.5


@exclusive
@extended
class SlowMemberTests(ClosedLoopCase):
    """Three nodes; one follower is stopped again and again."""

    def test_broadcast(self) -> None:
        """64 outstanding via the master, windows with and without the slow member in turn."""
        tolerate_stalls(self.make())
        self.run_cluster()
        client = self.client(1, OUTSTANDING)
        client.run(f"count {20 * OUTSTANDING}")
        before = client.run(f"seconds {WINDOW_S}")
        shares, stops = [], 0
        for _ in range(ROUNDS):
            slowed, stopped = self.run_slowed(client, 3)
            self._wait_everywhere()
            after = client.run(f"seconds {WINDOW_S}")
            shares.append(slowed / min(before, after))
            before, stops = after, stops + stopped
        self.assertGreater(stops, ROUNDS * WINDOW_S / (STOPPED_S + RUNNING_S) / 4, "the follower was not slow")
        self.assertEqual(self.events(1, "node_failed", "node_inactive"), [], "the follower was to stay normal")
        self.assertGreaterEqual(statistics.median(shares), SHARE_MIN, shares)

    def run_slowed(self, client: BusyClient, node_id: int) -> tuple[int, int]:
        """Commit for a window while a node hardly runs; how many were committed, and how often it was stopped."""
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
