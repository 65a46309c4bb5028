"""The number of Python function calls per transaction on the node that coordinates and orders it.

Calls are counted instead of timed, so the result hardly depends on the machine or its load. The tests fail if work that
was done once per batch is done once per transaction.
"""

import json
from collections import Counter
from pathlib import Path

from tests.cluster import profiled_node
from tests.cluster.closed_loop import ClosedLoopCase
from tests.tiers import exclusive, extended, thorough
from txvbcast.deploy.local_cluster import LocalNode

OUTSTANDING = 1024
COUNT = 50_000
#: The limit on calls per transaction, counting only functions that run for at least every second transaction.
STEPS_MAX = {"broadcast": 0, "2pc": 3}
#: The limit on all calls per transaction: about 1.5 times the value measured when it was set.
CALLS_MAX = {"broadcast": 1.5, "2pc": 6.5}
SHOWN = 25


@exclusive
@extended
class CallsTests(ClosedLoopCase):
    """Three nodes, 1024 puts of 128 bytes outstanding through the client port of the master."""

    def measure(self, mode: str) -> None:
        """Count the calls on the master's reactor thread, and check them against the limits."""
        self.make()
        found = self.cluster.directory / "calls.json"
        self.run_with(lambda node: self.words(node, found))
        self.run_cluster()
        client = self.client(1, OUTSTANDING, mode)
        client.run(f"count {4 * OUTSTANDING}")  # warm up, to exclude one-time work per connection and key
        self.cluster[1].signal(profiled_node.BEGIN)
        self.assertEqual(client.run(f"count {COUNT}"), COUNT)
        self.cluster[1].signal(profiled_node.END)
        self.wait_until("the calls are counted", found.exists)
        self.check(mode, Counter(json.loads(found.read_text())))

    def check(self, mode: str, calls: Counter[str]) -> None:
        """Check the counts against the limits. Lower the limits when an optimization lowers the counts."""
        self.assertGreaterEqual(sum(calls.values()), COUNT // OUTSTANDING, "nothing was counted")
        steps = {name: count / COUNT for name, count in calls.items() if count >= COUNT / 2}
        names = "".join(f"\n{count / COUNT:8.3f} {name}" for name, count in calls.most_common(SHOWN))
        self.assertLessEqual(round(sum(steps.values())), STEPS_MAX[mode], f"steps per transaction:{names}")
        self.assertLessEqual(sum(calls.values()) / COUNT, CALLS_MAX[mode], f"calls per transaction:{names}")

    def words(self, node: LocalNode, found: Path) -> tuple[str, ...]:
        """Return a node's command line. Only node 1 is profiled."""
        program = (profiled_node.__file__, str(found)) if node.node_id == 1 else ("-m", "twisted")
        return (*program, "--log-format=text", "vbcast", "--config", str(node.config))

    def test_calls_per_broadcast_transaction_are_within_the_limit(self) -> None:
        self.measure("broadcast")

    @thorough
    def test_calls_per_2pc_transaction_are_within_the_limit(self) -> None:
        self.measure("2pc")
